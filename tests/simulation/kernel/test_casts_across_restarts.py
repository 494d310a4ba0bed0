"""Casts that are accepted while their node restarts reach the new process, in order and at most once."""

import asyncio
from typing import Any

import pytest

from clusterkit import Config, DeadLetter, GenServer, LinkFull, Node, NoSuchServer, call, cast
from clusterkit.core.kernel.starting import GRACE, SET_UP
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Log(GenServer):
    def __init__(self, lines: list[Any]) -> None:
        self.lines = lines

    @cast
    async def write(self, line: int) -> None:
        self.lines.append(line)

    async def handle_info(self, info: object) -> None:
        self.lines.append(info)

    @call
    async def count(self) -> int:
        return len(self.lines)


async def go_down(sim: SimCluster, how: str) -> None:
    if how == "stop":
        await sim.run("b", sim["b"].aclose(leave=False))
    sim.crash("b", reset=True)
    await asyncio.sleep(0.1)


def dead_letters(node: Node) -> list[DeadLetter]:
    letters: list[DeadLetter] = []
    node.on(DeadLetter, letters.append)
    return letters


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.parametrize("delay", [0, GRACE - 1])
async def test_a_backlog_larger_than_the_mailbox_arrives_before_later_messages(how: str, delay: float) -> None:
    lines: list[Any] = []
    async with SimCluster(2) as sim:
        log, dead = sim["a"].ref(Log, "log", on="b"), dead_letters(sim["a"])
        await go_down(sim, how)
        for line in range(3_000):
            await (log.cast(Log.write, line) if line % 2 else log.send(line))
        await asyncio.sleep(20)
        b = await sim.start("b")
        await log.cast(Log.write, 3_000)
        with pytest.raises(NoSuchServer):
            await log.with_(timeout=0.2).call(Log.count)
        await asyncio.sleep(delay)
        await sim.run("b", b.start(Log(lines), name="log"))
        await asyncio.sleep(0.1)
        assert await log.call(Log.count) == 3_001
        await asyncio.sleep(2 * GRACE)
        assert (lines, dead, b.stats()["dead_letters"]) == (list(range(3_001)), [], 0)


@pytest.mark.half_long
@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.parametrize("seed", range(3))
async def test_a_steady_sender_loses_only_what_is_reported(how: str, seed: int) -> None:
    lines: list[int] = []
    dead: list[DeadLetter] = []

    async def app(node: Node) -> None:
        node.on(DeadLetter, dead.append)
        await node.start(Log(lines), name="log")

    async def write() -> None:
        for line in range(1_000):
            await sim["a"].ref(Log, "log", on="b").cast(Log.write, line)
            await asyncio.sleep(0.01)

    async with SimCluster(2, app=app) as sim:
        writer = asyncio.create_task(sim.run("a", write()))
        for _ in range(2):
            await asyncio.sleep(1 + seed / 7)
            await go_down(sim, how)
            await asyncio.sleep(2)
            await sim.start("b")
        await writer
        await asyncio.sleep(1)
        assert lines == sorted(set(lines))
        assert 1_000 - len(lines) <= len(dead) < 20


async def test_casts_for_an_actor_that_does_not_return_are_reported_on_both_nodes() -> None:
    lines: list[int] = []
    async with SimCluster(2) as sim:
        log, here = sim["a"].ref(Log, "log", on="b"), dead_letters(sim["a"])
        await go_down(sim, "kill")
        await log.cast(Log.write, 1)
        there = dead_letters(await sim.start("b"))
        await asyncio.sleep(GRACE + 1)
        await sim.run("b", sim["b"].start(Log(lines), name="log"))
        await asyncio.sleep(1)
        assert [(letter.target, letter.executed) for letter in here + there] == [("log.write", "no")] * 2
        assert not lines


async def test_waiting_casts_are_reported_when_the_new_process_closes() -> None:
    async with SimCluster(2) as sim:
        await go_down(sim, "kill")
        await sim["a"].ref(Log, "log", on="b").cast(Log.write, 1)
        there = dead_letters(await sim.start("b"))
        await asyncio.sleep(1)
        await sim.stop("b")
        assert [letter.target for letter in there] == ["log.write"]


async def test_the_outbox_limits_the_backlog() -> None:
    lines: list[int] = []
    accepted = 0
    async with SimCluster(2, config=Config(outbox_messages=500)) as sim:
        log = sim["a"].ref(Log, "log", on="b")
        await go_down(sim, "kill")
        await asyncio.sleep(10)
        with pytest.raises(LinkFull):
            for accepted in range(501):
                await log.cast(Log.write, accepted)
        b = await sim.start("b")
        await asyncio.sleep(1)
        await sim.run("b", b.start(Log(lines), name="log"))
        await asyncio.sleep(1)
        assert lines == list(range(accepted))
        assert accepted > 490


async def test_the_grace_outlasts_the_set_up_even_if_no_message_waits() -> None:
    lines: list[int] = []
    async with SimCluster(2) as sim:
        await go_down(sim, "kill")
        await sim["a"].ref(Log, "early", on="b").cast(Log.write, 1)
        b = await sim.start("b")
        await sim.run("b", b.start(Log(lines), name="early"))
        await asyncio.sleep((SET_UP + GRACE) / 2)
        await sim["a"].ref(Log, "late", on="b").cast(Log.write, 2)
        await asyncio.sleep(0.1)
        await sim.run("b", b.start(Log(lines), name="late"))
        await asyncio.sleep(GRACE)
        assert lines == [1, 2]
