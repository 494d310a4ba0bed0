"""Senders take turns at a blocking mailbox, an idle actor catches up, and an actor by key takes every cast."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from clusterkit import CallTimeout, Config, GenServer, LinkFull, Mailbox, MailboxFull, NodeDown, call, cast
from clusterkit.core.transport.senders import Senders
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
LARGE = bytes(1_200_000)  # it travels in pieces


class Writer(GenServer):
    def __init__(self, delay=0.0):
        self.rows, self.delay = [], delay

    @cast
    async def write(self, row, data=b""):
        self.rows.append(row)
        if self.delay:
            await asyncio.sleep(self.delay)


class Blocking(Writer):
    mailbox = Mailbox(10, overflow="block")


class WithTasks(Writer):
    @call(concurrent=True)
    async def count(self):
        return len(self.rows)


async def start(sim, actor, sender="b"):
    await sim.run("a", sim["a"].start(actor, name="writer"))
    return sim[sender].ref(Writer, "writer", on="a")


@pytest.mark.parametrize("sender", "ab")
async def test_calls_that_have_timed_out_are_not_counted_as_waiting(sender):
    async with SimCluster(2) as sim:
        await start(sim, WithTasks(delay=60))
        ref = sim[sender].ref(WithTasks, "writer", on="a")
        for row in range(3):
            await ref.cast(Writer.write, row)
        patient = asyncio.create_task(ref.with_(timeout=600).call(WithTasks.count))
        errors = await asyncio.gather(*(ref.call(WithTasks.count) for _ in range(20)), return_exceptions=True)
        assert set(map(type, errors)) == {CallTimeout}
        await asyncio.sleep(1)
        assert [info.depth for info in sim["a"].inspect() if info.name == "writer"] == [3]
        assert await patient == 3


@pytest.mark.parametrize("delay", [0.002, 0.05])
async def test_no_task_starves_beside_endless_loops(delay):
    async def feed(name):
        while True:
            await sim[name[0]].ref(Writer, "writer", on="a").cast(Writer.write, name)

    names = ["a1", "a2", "b1", "b2", "b3", "c1"]
    async with SimCluster(3) as sim:
        await start(sim, writer := Blocking(delay))
        feeding = asyncio.gather(*map(feed, names))
        await asyncio.sleep(4_000 * delay)
        assert not feeding.done()
        feeding.cancel()
        writer.delay, counts = 0, Counter(writer.rows)
        with suppress(asyncio.CancelledError):
            await feeding
    assert min(counts[name] for name in names) >= 10


async def test_a_sender_with_time_to_wait_leaves_no_long_backlog():
    async with SimCluster(2) as sim:
        ref = await start(sim, writer := Blocking(0.02))
        sent = 0
        while len(writer.rows) < 10:  # until a cast has had to wait
            await ref.with_(timeout=60).cast(Writer.write, sent)
            sent += 1
        assert sent > 400
        assert sent - len(writer.rows) < 100  # a call behind these is answered within its default timeout


async def test_gathered_casts_are_not_all_woken_for_each_window(monkeypatch):
    waits = []
    monkeypatch.setattr(Senders, "wait", lambda *args, wait=Senders.wait: waits.append(None) or wait(*args))
    async with SimCluster(2) as sim:
        ref = (await start(sim, writer := Blocking(0.01))).with_(timeout=60)
        await asyncio.gather(*(ref.cast(Writer.write, number, bytes(1_000)) for number in range(1_000)))
        await sim.settle(strict=True)
    assert writer.rows == list(range(1_000))
    assert len(waits) < 3_000


async def test_each_outage_has_the_whole_outbox_if_the_actor_has_caught_up():
    async with SimCluster(2, config=Config(outbox_messages=400)) as sim:
        ref, clock = await start(sim, writer := Blocking()), asyncio.get_running_loop().time
        for _ in range(4):
            sim.partition("a", "b", reset=True)
            await asyncio.sleep(0.1)
            began = clock()
            for _ in range(300):
                await ref.cast(Writer.write, 0, bytes(10_000))
            assert clock() == began
            sim.heal()
            await sim.settle(strict=True)
    assert len(writer.rows) == 1_200


async def test_a_sender_that_is_an_outbox_ahead_waits_until_the_node_is_found_down():
    async with SimCluster(2, config=Config(outbox_messages=200)) as sim:
        ref = (await start(sim, Blocking(1_000))).with_(timeout=60)
        casts = [asyncio.ensure_future(ref.cast(Writer.write, 0, bytes(20_000))) for _ in range(350)]
        await asyncio.sleep(1)
        sim.world.reset("a", "b")
        await asyncio.sleep(1)
        sim.partition("a", "b", reset=True)
        await asyncio.sleep(0.1)
        assert not casts[-1].done()
        async with asyncio.timeout(10):
            await asyncio.gather(*casts)


async def test_large_casts_get_in_behind_the_excess_of_small_ones():
    async with SimCluster(2) as sim:
        ref = await start(sim, writer := Blocking(0.05))
        for number in range(600):
            await ref.cast(Writer.write, number, LARGE if number in (280, 281, 400) else b"")
        await asyncio.sleep(60)
    assert writer.rows == list(range(600))


@pytest.mark.parametrize(("kind", "size"), [(Writer, 500_000), (Blocking, 1_000)])
@pytest.mark.parametrize("resets", [0, 1])
@pytest.mark.half_long
async def test_casts_are_queued_for_the_restart_of_a_node_that_died_overloaded(kind, size, resets):
    async def fill():
        with suppress(MailboxFull):
            for _ in range(400):
                await ref.cast(Writer.write, 0, bytes(size))

    async with SimCluster(2, config=Config(outbox_messages=200)) as sim:
        ref = await start(sim, kind(1))
        await fill()
        for _ in range(resets):
            sim.world.reset("a", "b")
            await fill()
        await asyncio.sleep(1)
        sim.crash("a", reset=True)
        await asyncio.sleep(10)
        began, queued = asyncio.get_running_loop().time(), []
        with pytest.raises(LinkFull, match="cannot be reached"):
            for number in range(1, 400):
                await ref.cast(Writer.write, number)
                queued.append(number)
        assert asyncio.get_running_loop().time() == began
        await sim.start("a")
        await start(sim, writer := kind())
        await sim.settle(strict=True)
    assert len(queued) > 100
    assert writer.rows == queued


async def test_a_waiting_cast_to_one_run_does_not_reach_the_next_incarnation():
    class Teller(GenServer):
        @call
        async def writer(self):
            return await self.node.start(Blocking(1_000))

    async with SimCluster(2, config=Config(outbox_messages=200)) as sim:
        await sim["a"].start(Teller(), name="teller")
        ref = (await sim["b"].ref(Teller, "teller", on="a").call(Teller.writer)).with_(timeout=60)
        casts = [asyncio.ensure_future(ref.cast(Writer.write, 0, bytes(1_000))) for _ in range(800)]
        await asyncio.sleep(1)
        sim.world.reset("a", "b")
        await asyncio.sleep(1)
        waiting = [task for task in casts if not task.done()]
        sim.crash("a", reset=True)
        await sim.start("a")
        results = await asyncio.gather(*waiting, return_exceptions=True)
    assert {type(result) for result in results} == {NodeDown}


@pytest.mark.parametrize("kind", [Writer, WithTasks])
async def test_a_loop_does_not_overflow_an_idle_local_actor(kind):
    async with SimCluster(1) as sim:
        ref = await start(sim, writer := kind(), "a")
        for number in range(3_500):
            await ref.cast(Writer.write, number)
        await sim.settle(strict=True)
    assert writer.rows == list(range(3_500))


@pytest.mark.parametrize("kind", [Writer, WithTasks])
@pytest.mark.parametrize("state", ["slow", "suspended"])
async def test_a_loop_still_fails_without_waiting_if_the_actor_is_not_idle(kind, state):
    async with SimCluster(1) as sim:
        ref = await start(sim, writer := kind(0.01), "a")
        if state == "suspended":
            await sim["a"].suspend("writer")
        began, sent = asyncio.get_running_loop().time(), []
        with pytest.raises(MailboxFull):
            for number in range(3_500):
                await ref.cast(Writer.write, number)
                sent.append(number)
        assert (len(sent), asyncio.get_running_loop().time()) == (1_000 + (state == "slow"), began)  # one is running
        await sim["a"].resume("writer")
        await sim.settle(strict=True)
    assert writer.rows == sent


@pytest.mark.parametrize("kind", [Writer, WithTasks])
async def test_a_cast_that_waits_for_an_idle_actor_is_not_overtaken(kind):
    async def later():
        for _ in range(5):
            await asyncio.sleep(0)
        await ref.cast(Writer.write, 1_001)

    async with SimCluster(1) as sim:
        ref = await start(sim, writer := kind(), "a")
        casts = (ref.cast(Writer.write, number) for number in range(1_001))
        results = await asyncio.gather(*casts, later(), return_exceptions=True)
        await sim.settle(strict=True)
    assert writer.rows == [number for number, result in enumerate(results) if result is None]
    assert writer.rows[-1] == 1_001


@pytest.mark.parametrize(("nodes", "size"), [pytest.param(12, 0, marks=pytest.mark.slow), (3, 400_000)])
async def test_an_actor_by_key_takes_the_casts_of_all_nodes(nodes, size):
    rows, gate = [], asyncio.Event()

    class Log(GenServer):
        @cast
        async def add(self, name: str, number: int, data: bytes) -> None:
            await gate.wait()
            rows.append((name, number))

    async def app(node):
        node.actors(Log)

    async with SimCluster(nodes, app=app) as sim:
        owner = sim["a"].actors(Log).owner("all").name
        for name in sorted(sim.names, key=lambda name: name == owner):
            for number in range(100):
                await sim[name].actors(Log)["all"].add(name, number, bytes(size))
            await asyncio.sleep(1)
        gate.set()
        await asyncio.sleep(10)
    assert sorted(rows, key=lambda row: row[0]) == [(name, number) for name in sim.names for number in range(100)]
