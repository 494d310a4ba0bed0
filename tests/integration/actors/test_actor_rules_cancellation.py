"""Cancelled calls: a queued request is removed, and a running handler continues unless it is cancellable."""

import asyncio
import time
from contextlib import suppress
from typing import Any

import pytest

from clusterkit import (
    CallTimeout,
    GenServer,
    Mailbox,
    call,
)
from tests.conftest import NodeFactory, eventually
from tests.integration.actors.actor_locations import everywhere, place_of
from tests.integration.actors.rule_actors import Cancellable, Worker, depth, given_up, timed_out, workers


@everywhere
@workers
async def test_cancelling_takes_a_queued_request_out_of_the_mailbox(
    where: str, cls: type[Worker], start_node: NodeFactory
) -> None:
    place = await place_of(start_node, where)
    worker = cls()
    ref = await place.start(worker, "worker")
    first = asyncio.create_task(ref.call(Worker.work, "first"))
    await worker.gate.reached()
    queued = [asyncio.create_task(ref.call(Worker.work, number)) for number in range(3)]
    await eventually(lambda: depth(place, "worker") == 3)
    await given_up(queued[1])
    await eventually(lambda: depth(place, "worker") == 2)
    worker.gate.open()
    assert [await first, await queued[0], await queued[2]] == ["first", 0, 2]
    assert worker.ran == ["first", 0, 2]


@everywhere
@workers
async def test_cancelling_leaves_a_running_handler_alone(
    where: str, cls: type[Worker], start_node: NodeFactory
) -> None:
    place = await place_of(start_node, where)
    worker = cls()
    ref = await place.start(worker, "worker")
    running = asyncio.create_task(ref.call(Worker.work, 1))
    await worker.gate.reached()
    await given_up(running)
    worker.gate.open()
    assert await ref.call(Worker.work, 2) == 2
    assert (worker.ran, worker.cancelled) == ([1, 2], [])


@everywhere
async def test_cancelling_ends_a_cancellable_handler_and_deferred_work_at_its_next_await(
    where: str, start_node: NodeFactory
) -> None:
    place = await place_of(start_node, where)
    for worker, method in ((Cancellable(), "frail_work"), (Cancellable(), "work_later"), (Worker(), "work_later")):
        ref = await place.start(worker, "worker")
        running = asyncio.create_task(ref.call(method, 1))
        await worker.gate.reached()
        await given_up(running)
        await eventually(lambda worker=worker: worker.cancelled == [1])  # type: ignore[misc]
        worker.gate.open()
        assert await ref.call(Worker.work, 2) == 2, "the actor lives"
        assert place.home.stats()["cancelled"] > 0
        await place.home.stop("worker")


@everywhere
async def test_each_cancelled_request_is_counted_once(where: str, start_node: NodeFactory) -> None:
    place = await place_of(start_node, where)
    worker = Worker()
    ref = await place.start(worker, "worker")
    running = asyncio.create_task(ref.call(Worker.work_later, 1))
    await worker.gate.reached()
    await given_up(running)
    await eventually(lambda: worker.cancelled)
    assert place.home.stats()["cancelled"] == 1
    blocking = asyncio.create_task(ref.call(Worker.work, 2))
    await eventually(lambda: 2 in worker.ran)
    queued = asyncio.create_task(ref.call(Worker.work, 3))
    await eventually(lambda: depth(place, "worker") == 1)
    await given_up(queued)
    await eventually(lambda: depth(place, "worker") == 0)
    worker.gate.open()
    assert (await blocking, worker.ran, place.home.stats()["cancelled"]) == (2, [1, 2], 2)


@everywhere
async def test_cancellation_propagates_to_nested_calls(where: str, start_node: NodeFactory) -> None:
    place = await place_of(start_node, where)
    running, queued = Cancellable(), Cancellable()
    await place.start(running, "running")
    await place.start(queued, "queued")
    blocker = asyncio.create_task(place.ref(Cancellable, "queued").call("work", "blocks"))
    await queued.gate.reached()
    front = await place.asker.start(Cancellable())
    home = place.home.id.name
    asking = asyncio.create_task(front.call(Cancellable.frail_relay, home, "running", "frail_work"))
    await running.gate.reached()
    await given_up(asking)
    await eventually(lambda: running.cancelled == [None])
    asking = asyncio.create_task(front.call(Cancellable.frail_relay, home, "queued", "work"))
    await eventually(lambda: depth(place, "queued") == 1)
    await given_up(asking)
    await eventually(lambda: depth(place, "queued") == 0)
    queued.gate.open()
    assert await blocker == "blocks"
    assert queued.ran == ["blocks"]


@everywhere
async def test_an_actor_survives_a_handler_that_suppresses_its_cancellation(
    where: str, start_node: NodeFactory
) -> None:
    class Stubborn(Worker):
        @call(cancellable=True)
        async def stubborn(self) -> str:
            with suppress(asyncio.CancelledError):
                await self._work("stubborn")
            return "what?"

    place = await place_of(start_node, where)
    worker = Stubborn()
    ref = await place.start(worker, "worker")
    running = asyncio.create_task(ref.call(Stubborn.stubborn))
    await worker.gate.reached()
    await given_up(running)
    worker.gate.open()
    assert await ref.call(Worker.work, 2) == 2


class Brittle(Cancellable):
    """Converts its cancellation into another exception, as database clients do."""

    async def _work(self, what: Any) -> Any:
        try:
            return await super()._work(what)
        except asyncio.CancelledError:
            raise OSError("the connection was closed in the middle") from None


@everywhere
@pytest.mark.parametrize("method", ["work_later", "frail_work"])
@pytest.mark.simulation
async def test_an_actor_survives_work_that_raises_an_error_when_cancelled(
    where: str, method: str, start_node: NodeFactory
) -> None:
    place = await place_of(start_node, where)
    worker = Brittle()
    ref = await place.start(worker, "worker")
    running = asyncio.create_task(ref.call(method, 1))
    await worker.gate.reached()
    await given_up(running)
    await eventually(lambda: worker.cancelled == [1])
    await timed_out(ref.with_(timeout=0.05).call(method, 2))
    await eventually(lambda: worker.cancelled == [1, 2])
    worker.gate.open()
    assert await ref.call(Worker.work, 3) == 3, "the actor lives"


@everywhere
async def test_a_call_cancelled_while_blocked_on_a_full_mailbox_never_runs(where: str, start_node: NodeFactory) -> None:
    class Narrow(Worker):
        mailbox = Mailbox(1, overflow="block")

    place = await place_of(start_node, where)
    worker = Narrow()
    ref = await place.start(worker, "worker")
    asking = [asyncio.create_task(ref.call(Worker.work, number)) for number in range(3)]
    await worker.gate.reached()
    await eventually(lambda: depth(place, "worker") == (1 if place.is_here else 2))
    await given_up(asking[2])
    await eventually(lambda: depth(place, "worker") == 1)
    worker.gate.open()
    assert await asyncio.gather(*asking[:2]) == [0, 1]
    assert await ref.call(Worker.work, "last") == "last"
    assert worker.ran == [0, 1, "last"]


@pytest.mark.simulation
async def test_many_simultaneous_timeouts_do_not_block_the_event_loop(start_node: NodeFactory) -> None:
    class Wide(Worker):
        mailbox = Mailbox(100_000)

    place = await place_of(start_node, "here")
    worker = Wide()
    ref = await place.start(worker, "worker")
    asking = [asyncio.create_task(ref.with_(timeout=0.5).call(Worker.work)) for _ in range(20_000)]
    await worker.gate.reached()
    longest, last = 0.0, time.thread_time()
    while not all(task.done() for task in asking):
        await asyncio.sleep(0.005)
        longest, last = max(longest, time.thread_time() - last), time.thread_time()
    assert {type(task.exception()) for task in asking} == {CallTimeout}
    assert longest < 5, "each costs the same, however many there are"


async def test_start_names_the_cause_if_the_actor_is_stopped_during_init(start_node: NodeFactory) -> None:
    began = asyncio.Event()

    class Slow(GenServer):
        async def init(self):
            began.set()
            await asyncio.Event().wait()

    node = await start_node("a")
    starting = asyncio.create_task(node.start(Slow(), name="slow"))
    await began.wait()
    await node.stop("slow", timeout=0.05)
    with pytest.raises(RuntimeError, match="init was cancelled: the actor was stopped"):
        await starting
