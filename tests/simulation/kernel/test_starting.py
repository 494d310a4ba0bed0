"""Messages that reach a node while its program is setting up wait for their actor."""

import asyncio
from typing import Any

import pytest

from clusterkit import Config, DeadLetter, GenServer, Mailbox, NodeDown, NoSuchServer, call, cast
from clusterkit.core.kernel.starting import SET_UP
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Log(GenServer):
    def __init__(self) -> None:
        self.lines: list[Any] = []

    @cast
    async def write(self, line: Any) -> None:
        self.lines.append(line)

    @call
    async def append(self, line: Any) -> int:
        self.lines.append(line)
        return len(self.lines)

    async def handle_info(self, info: object) -> None:
        self.lines.append(info)


class SmallLog(Log):
    mailbox = Mailbox(3)


class BlockingLog(Log):
    mailbox = Mailbox(3, overflow="block")


async def start_later(sim: SimCluster, log: Log, delay: float = 1.0) -> None:
    await asyncio.sleep(delay)
    await sim.run("b", sim["b"].start(log, name="log"))


@pytest.mark.parametrize("how", ["join", "insert", "meet", "join again"])
async def test_calls_casts_and_infos_wait_in_order_however_the_node_has_joined(how: str) -> None:
    async with SimCluster(["a", "c"]) as sim:
        a, log = sim["a"], SmallLog()
        await asyncio.sleep(30)
        b = await sim.start("b", seeds=["a"] if how.startswith("join") else [])
        if how != "join":
            await asyncio.sleep(30)
        if how == "insert":
            await sim.run("a", a.ring.insert(b.id))
        elif how == "meet":
            await sim.run("b", b.ring.meet(a.id))
        elif how == "join again":
            await sim.run("b", b.ring.leave())
            await sim.run("b", b.ring.join(a.ring.id, [a.id.address]))
        starting = asyncio.create_task(start_later(sim, log))
        ref, calls = a.ref(Log, "log", on="b"), []
        for line in range(0, 300, 3):
            await ref.cast(Log.write, line)
            await ref.send(line + 1)
            calls.append(asyncio.create_task(ref.call(Log.append, line + 2)))
            await asyncio.sleep(0.02)
        await starting
        assert await asyncio.gather(*calls) == list(range(3, 301, 3))
        assert log.lines == list(range(300))


@pytest.mark.parametrize("timeout", [0.1, 1.0, 5.0, 60.0])
async def test_a_call_to_a_name_that_never_appears_fails_well_before_its_timeout(timeout: float) -> None:
    async with SimCluster(2) as sim:
        began = now()
        with pytest.raises(NoSuchServer) as caught:
            await sim["a"].ref(Log, "log", on="b").with_(timeout=timeout).call(Log.append, 1)
        assert caught.value.executed == "no"
        assert now() - began < min(timeout / 2, SET_UP) + 0.02
        await start_later(sim, log := Log(), delay=0)
        await asyncio.sleep(1)
        assert log.lines == []


async def test_nothing_waits_on_an_established_node_or_for_an_actor_that_has_stopped() -> None:
    async with SimCluster(2) as sim:
        await asyncio.sleep(10)
        c = await sim.start("c")
        await sim.run("c", c.stop(await sim.run("c", c.start(Log(), name="log"))))
        began = now()
        for sender, receiver in ("ca", "ac"):
            with pytest.raises(NoSuchServer):
                await sim[sender].ref(Log, "log", on=receiver).call(Log.append, 1)
        assert now() - began < 0.1


async def test_a_cancelled_call_does_not_run() -> None:
    async with SimCluster(2) as sim:
        ref = sim["a"].ref(Log, "log", on="b")
        await ref.cast(Log.write, "kept")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ref.call(Log.append, "cancelled"), 0.1)
        await start_later(sim, log := Log(), delay=0.1)
        await asyncio.sleep(1)
        assert log.lines == ["kept"]


async def test_cancelling_one_call_keeps_the_others_waiting() -> None:
    async with SimCluster(2) as sim:
        ref = sim["a"].ref(Log, "log", on="b")
        waiting = asyncio.create_task(ref.call(Log.append, "kept"))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ref.call(Log.append, "cancelled"), 0.1)
        await start_later(sim, log := Log(), delay=0.1)
        await waiting
        assert log.lines == ["kept"]


async def test_a_closing_node_refuses_what_waits() -> None:
    async with SimCluster(2) as sim:
        ref, letters = sim["a"].ref(Log, "log", on="b"), []
        sim["b"].on(DeadLetter, letters.append)
        await ref.cast(Log.write, 1)
        calling = asyncio.create_task(ref.call(Log.append, 2))
        await asyncio.sleep(0.1)
        await sim.stop("b")
        with pytest.raises(NodeDown) as caught:
            await calling
        assert (caught.value.executed, [letter.target for letter in letters]) == ("no", ["log.write"])


async def test_a_flood_waits_at_its_sender() -> None:
    async with SimCluster(2, config=Config(outbox_messages=500)) as sim:
        starting = asyncio.create_task(start_later(sim, log := BlockingLog()))
        for line in range(2_000):
            await sim["a"].ref(Log, "log", on="b").cast(Log.write, line)
        await starting
        await asyncio.sleep(1)
        assert log.lines == list(range(2_000))


async def test_large_messages_wait_too() -> None:
    async with SimCluster(2) as sim:
        starting = asyncio.create_task(start_later(sim, log := Log()))
        ref = sim["a"].ref(Log, "log", on="b")
        await ref.cast(Log.write, bytes(2 << 20))
        assert await ref.call(Log.append, bytes(3 << 20)) == 2
        await starting
        assert [len(line) >> 20 for line in log.lines] == [2, 3]
