"""Children close with `Processes.aclose`, with their parent's node, and when their parent leaves its ring."""

import asyncio
import gc
import weakref
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from clusterkit import GenServer, Node, NodeDown, NotHandedOver, cast
from tests.integration.node.children.child_app import (
    Room,
    Witness,
    Worker,
    close_slowly,
    save_at_close,
    serve,
    serve_rooms,
)
from tests.integration.node.children.family import WAIT, failures, names, started_processes, worker_on
from tests.support.nodes import QUICK, eventually

PATIENT = replace(QUICK, drain_timeout=WAIT)


@pytest.fixture
async def patient():
    """A parent whose close waits long enough for a busy machine."""
    async with Node("shop", config=PATIENT) as parent:
        yield parent


async def hang(node, child, began):
    """Block a child for good, and return the call that does so."""
    calling = asyncio.ensure_future(worker_on(node, child).call(Worker.hang, str(began)))
    await eventually(began.exists)
    return calling


async def test_aclose_stops_the_actors_ends_the_processes_and_can_be_repeated(patient, tmp_path, caplog):
    children = await patient.start_processes(serve, 1)
    await patient.start_on(children.nodes[0], partial(Witness, str(tmp_path / "reason")), name="w", detached=True)
    for _ in range(2):
        await children.aclose()
        assert (children.nodes, started_processes()) == ([], [])
        assert names(patient) == {patient.id.name}
    assert (tmp_path / "reason").read_text() == "shutdown"
    assert not failures(caplog)

    # Neither the node's closing steps nor its callbacks refer to the children.
    closed = weakref.ref(children)
    del children
    await asyncio.sleep(0)
    gc.collect()
    assert closed() is None


@pytest.mark.slow
@pytest.mark.parametrize("first", ["node", "children"])
async def test_aclose_and_the_close_of_the_node_both_wait_for_the_children(patient, tmp_path, caplog, first):
    reason, gate = tmp_path / "reason", tmp_path / "gate"
    children = await patient.start_processes(serve, 1)
    await patient.start_on(children.nodes[0], partial(Witness, str(reason), str(gate)), name="w", detached=True)
    earlier, later = (patient, children) if first == "node" else (children, patient)
    closes = [asyncio.create_task(earlier.aclose())]
    await eventually(reason.exists)
    closes.append(asyncio.create_task(later.aclose()))
    assert not (await asyncio.wait(closes, timeout=2.5))[0]  # longer than a close that does not drain

    gate.touch()
    await asyncio.gather(*closes)
    assert not started_processes()
    assert not failures(caplog)
    await children.aclose()


@pytest.mark.slow
async def test_children_close_before_a_leave_and_do_not_return_with_a_join(start_node, caplog):
    parent = await start_node("a", config=PATIENT)
    other = await start_node("b", seeds=(parent,))
    children = await parent.start_processes(serve, 1)
    remove = parent.ring.before_leave(lambda: 1 / 0)
    with pytest.raises(NotHandedOver):
        await parent.ring.leave(WAIT)
    assert len(children.nodes) == 1
    remove()
    caplog.clear()
    await parent.ring.leave(WAIT)
    assert (children.nodes, started_processes()) == ([], [])
    await eventually(lambda: names(other) == {"b"})

    await parent.ring.join("test", [other.id.address])
    again = await parent.start_processes(serve, 1)
    await eventually(lambda: names(other) == {"a", "b", again.nodes[0].name})
    assert children.nodes == []
    assert not failures(caplog)


class Player(GenServer):
    """An actor of the parent, which works off its mailbox only when the node has begun to close."""

    def __init__(self, done):
        self.done = done

    @cast
    async def play(self) -> None:
        await self.node.wait_closing()
        await asyncio.sleep(0.05)
        self.done.append((await self.node.actors(Room, hold=False)["chess"].move())[0])


@pytest.mark.slow
async def test_the_parents_backlog_and_callbacks_still_reach_the_children_at_a_normal_close(patient):
    done = []
    [child] = (await patient.start_processes(serve_rooms, 1)).nodes

    async def last_call():
        await asyncio.sleep(0.5)
        done.append(await worker_on(patient, child).call(Worker.pid) > 0)

    player = await patient.start(Player(done))
    for _ in range(20):
        await player.cast(Player.play)
    patient.ring.before_leave(last_call)
    await patient.aclose()
    assert done == [*range(1, 21), True]


@pytest.mark.slow
async def test_the_parents_backlog_is_done_without_a_callback_of_the_program(patient):
    done = []
    await patient.start_processes(serve_rooms, 1)
    player = await patient.start(Player(done))
    for _ in range(20):
        await player.cast(Player.play)
    await patient.aclose()
    assert done == list(range(1, 21))


@pytest.mark.slow
async def test_the_parents_store_and_actors_answer_while_the_children_close(patient, caplog):
    await patient.start(Worker(), name="helper")
    await patient.start_processes(save_at_close, 1)
    await patient.aclose()
    assert [record.getMessage() for record in caplog.records if record.name == "shop"] == ["saved"]


@pytest.mark.slow
async def test_a_slow_child_does_not_use_up_the_time_of_the_parents_actors(start_node, caplog):
    timeout, left = 4.0, []

    class Last(GenServer):
        async def terminate(self, reason: object) -> None:
            left.append(self.node.close_plan.deadline - began)

    parent = await start_node("a", config=replace(QUICK, drain_timeout=timeout))
    await parent.start(Last())
    await parent.start_processes(partial(close_slowly, seconds=2 * timeout), 1)
    began = asyncio.get_running_loop().time()
    await parent.aclose(leave=False)
    assert left[0] >= 3 * timeout  # the child's time comes on top, however busy the machine is
    assert not failures(caplog)


@pytest.mark.slow
async def test_a_child_that_stays_blocked_is_killed_after_drain_timeout(node, tmp_path, caplog):
    children = await node.start_processes(serve, 1)
    calling = await hang(node, children.nodes[0], tmp_path / "began")
    await children.aclose()
    assert not started_processes()
    assert names(node) == {node.id.name}
    with pytest.raises(NodeDown):
        await calling
    [failure] = failures(caplog)
    assert "drain_timeout" in failure.getMessage()
    assert "Another" not in failure.getMessage()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["no drain", "cancelled aclose", "cancelled close of the node"])
async def test_a_close_in_a_hurry_does_not_wait_for_a_blocked_child(tmp_path, caplog, how):
    config = replace(QUICK, drain_timeout=3_600, redial_first=30, redial_most=30)  # no refused dial ends the call
    async with Node("shop", config=config) as node:
        children = await node.start_processes(serve, 1, stall_timeout=3_600)
        calling = await hang(node, children.nodes[0], tmp_path / "began")
        if how == "no drain":
            await node.aclose(drain=False)
        else:
            with suppress(TimeoutError):
                await asyncio.wait_for((children if how == "cancelled aclose" else node).aclose(), 1.5)
        assert not started_processes()
        await eventually(calling.done, 15)
        assert calling.exception()
    assert "had not closed in time" in failures(caplog)[0].getMessage()
