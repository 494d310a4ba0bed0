"""Actors by key keep each acknowledged change, once and in order, while members join, leave and fail."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest

from clusterkit import ClusterError, Config, Node
from clusterkit.runtime import rng
from clusterkit.services.keyed.placement.handover import KeyHandover
from clusterkit.services.keyed.running.activation import Activation
from clusterkit.services.keyed.sender import Route
from clusterkit.services.keyed.state.storage import SnapshotStore
from clusterkit.testing import Conditions, SimCluster, simulate
from tests.support.journals import Journal, Ledger, hold_journals
from tests.support.plants import Plants

pytestmark = pytest.mark.quick

NAMES = "abcdefg"
GENTLE = ("join", "leave")
ALL = (*GENTLE, "kill", "crash", "pause", "isolate", "cut")
HOT = 6  # keys that all members call at once


@pytest.fixture(autouse=True)
def few_words(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


async def play(faults: Sequence[str] = ALL, key_count: int = HOT, pace: float = 1.0) -> tuple[list[str], Ledger]:
    """Let each fault happen once, while all members call; return the violations."""
    ledger, chance, is_over = Ledger(), rng("faults"), asyncio.Event()
    keys = [f"key-{number}" for number in range(key_count)]
    batches = [keys[start : start + 1_000] for start in range(0, key_count, 1_000)]

    async def append(node: Node, chosen: Sequence[str], apart: float = 0.0) -> None:
        async with asyncio.TaskGroup() as group:
            for key in chosen:
                group.create_task(ledger.append(node.actors(Journal), key, 0.2 * chance.random() ** 8))
                await asyncio.sleep(apart)

    async def call_from(name: str) -> None:
        while not is_over.is_set():
            with suppress(ClusterError):  # it does not run, or has crashed
                chosen = [chance.choice(keys[:HOT])] * 4 + chance.sample(keys, key_count // 1_000)
                await sim.run(name, append(sim[name], chosen, 0.002))
            await asyncio.sleep(pace * chance.random())

    async def read(node: Node, chosen: list[str]) -> dict[str, list[int]]:
        found = await asyncio.gather(*(node.actors(Journal)[key].read() for key in chosen))
        return dict(zip(chosen, found, strict=True))

    conditions = Conditions(0.002, 0.004)
    async with SimCluster(NAMES[:5], app=hold_journals, config=Config(watchdog=None), conditions=conditions) as sim:
        for batch in batches:
            await sim.run("a", append(sim["a"], batch))
        assert len(ledger.answered) == key_count
        async with asyncio.TaskGroup() as group:
            for name in NAMES:
                group.create_task(call_from(name))
            for fault in chance.sample(faults, len(faults)):
                await asyncio.sleep(pace)
                await befall(sim, fault, chance)
            await asyncio.sleep(pace)
            is_over.set()
        await sim.settle(strict=True)
        reader, journals = chance.choice(sim.running), dict[str, list[int]]()
        for batch in batches:
            journals |= await sim.run(reader.id.name, read(reader, batch))
        for node in sim.running:
            sim.crash(node.id.name)  # spares the hand-over of all keys
    return list(ledger.violations(journals)), ledger


async def befall(sim: SimCluster, fault: str, chance: Random) -> None:
    running = [node.id.name for node in sim.running]
    one, other = chance.sample(running, 2)
    lasting = chance.choice((0.2, 2.0, 10.0))
    if fault in ("kill", "crash"):  # copies are in memory: the others must have all of theirs
        async with asyncio.timeout(300):
            while not (await sim.run(other, sim[other].store.status())).can_stop:
                await asyncio.sleep(1)
    match fault:
        case "join":
            await sim.start(next(name for name in NAMES if name not in running))
        case "leave":
            await sim.stop(one)
        case "kill" | "crash":
            sim.crash(one, reset=fault == "kill")
            await asyncio.sleep(lasting)
            await sim.start(one)
        case "pause":
            sim.pause(one)
            await asyncio.sleep(lasting)
            sim.resume(one)
        case _:
            sim.partition(one, other if fault == "cut" else [name for name in running if name != one])
            await asyncio.sleep(lasting)
            sim.heal()


@pytest.mark.slow
@pytest.mark.simulation(seeds=1)
async def test_no_answered_change_is_lost() -> None:
    violations, ledger = await play()
    assert violations == []
    assert len(ledger.answered) > 2 * len(ledger.errors)


@pytest.mark.half_long
@pytest.mark.simulation(seeds=2)
async def test_joining_members_cause_no_caller_errors() -> None:
    violations, ledger = await play(["join", "join"], pace=0.02)
    assert (violations, ledger.errors) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("keys", [500, pytest.param(100_000, marks=[pytest.mark.long, pytest.mark.timeout(3600)])])
def test_no_answered_change_is_lost_with_many_keys(keys: int) -> None:
    assert simulate(partial(play, (*GENTLE, "kill", "isolate"), keys), seed=1)[0] == []


@pytest.mark.long
@pytest.mark.repeats("test_no_answered_change_is_lost")
@pytest.mark.timeout(3600)
def test_no_answered_change_is_lost_for_hundreds_of_seeds() -> None:
    assert {seed: found for seed in range(300) if (found := simulate(play, seed=seed)[0])} == {}


def violations_of_joins(seed: int) -> list[str]:
    return simulate(partial(play, ["join", "join"], pace=0.02), seed=seed)[0]


def test_the_checker_finds_replies_that_leave_before_the_save(plants: Plants) -> None:
    plants.setattr(Activation, "commit", lambda self: [self.state.save()])
    plants.setattr(KeyHandover, "wait_for", lambda *_: asyncio.sleep(0))
    plants.find("lost", violations_of_joins, range(40))


@pytest.mark.slow
def test_version_checks_alone_prevent_lost_changes_when_a_key_runs_twice(plants: Plants) -> None:
    plants.setattr(KeyHandover, "wait_for", lambda *_: asyncio.sleep(0))
    for seed in range(10):
        violations, ledger = simulate(partial(play, ["join", "join"], pace=0.02), seed=seed)
        assert violations == []
        if any("taken over this key" in str(error) for error in ledger.errors):
            break
    else:
        pytest.fail("there never were two copies")
    write: Any = SnapshotStore.write
    plants.setattr(SnapshotStore, "write", lambda self, key, value, _, done: write(self, key, value, None, done))
    plants.find("lost", violations_of_joins, range(40))


def test_the_checker_finds_reordered_messages(plants: Plants) -> None:
    plants.setattr(Route, "wait", lambda *_: asyncio.sleep(0))
    plants.find("out of order", violations_of_joins, range(40))
