"""Watches and iterations over a ring's store while its members crash, one after the other, and are cut off.

The members keep their copies in memory only. So each crash must wait until ``status().can_stop``, and then loses nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest

from clusterkit import Config, KeyDeleted, KeyPut, NoQuorum, Resynced, Store, Synced
from clusterkit.runtime import now, rng
from clusterkit.services.store.routing.backlog import WatchBacklog
from clusterkit.services.store.routing.news import Progress, StoreNews
from clusterkit.services.store.routing.pages import Gathering, KeyUpdate, updates_in
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.path import Conditions
from tests.support.marks import long
from tests.support.plants import Plants

SEEDS = 2
KEYS = [f"k{number}" for number in range(12)]
CONFIG = Config(call_timeout=3.0, watchdog=None)
REST = 60.0  # seconds in which all must be quiet again
MISSING = 0


@dataclass(slots=True)
class Evidence:
    """What was written and seen: each write of a key has a greater number than the one before."""

    done: dict[str, int] = field(default_factory=dict)
    """The last acknowledged write of each key; negative for a delete."""
    deletes: dict[str, int] = field(default_factory=dict)
    """The last delete that was begun."""
    wrong: list[str] = field(default_factory=list)
    views: list[tuple[str, dict[str, int]]] = field(default_factory=list)
    """What each watcher has put together of the keys with a prefix."""
    watching: list[asyncio.Future[None]] = field(default_factory=list)
    resyncs: int = 0
    scans: int = 0
    crashes: int = 0
    is_over: bool = False


async def write(evidence: Evidence, store: Store, key: str) -> None:
    """Write a key until all is over, each time until it is acknowledged."""
    chance, number = rng(f"writer {key}"), 0
    while not evidence.is_over:
        await asyncio.sleep(chance.choice((0.001, 0.01, 2.0)) * chance.random())
        number += 1
        is_delete = chance.random() < 0.2
        if is_delete:
            evidence.deletes[key] = number
        retry = None
        while True:
            try:
                await (store.delete(key, retry=retry) if is_delete else store.put(key, number, retry=retry))
                break
            except NoQuorum as error:
                retry = error
        evidence.done[key] = -number if is_delete else number


async def scan(evidence: Evidence, store: Store) -> None:
    """Iterate over all keys until all is over."""
    while not evidence.is_over:
        await asyncio.sleep(rng("scan").random())
        before = dict(evidence.done)
        try:
            found = [each async for each in store.items()]
        except NoQuorum:
            continue
        evidence.scans += 1
        values = dict(found)
        if [key for key, _ in found] != sorted(values):
            evidence.wrong.append(f"items in this order: {found}")
        for key, number in before.items():
            value = values.get(key, MISSING)
            if value == MISSING and evidence.deletes.get(key, 0) >= abs(number):
                continue
            if value < abs(number):
                evidence.wrong.append(f"items had {value} for {key} after {number}")


async def check(evidence: Evidence, store: Store, key: str, seen: int) -> None:
    """Read a value that a watch has reported: it must be there, or a later one."""
    while True:
        try:
            value = await store.get(key, MISSING)
            break
        except NoQuorum:
            pass
    if value < seen and not (value == MISSING and evidence.deletes.get(key, 0) > seen):
        evidence.wrong.append(f"a watch reported {seen} for {key}, which has {value}")


async def watch(
    evidence: Evidence, store: Store, prefix: str, pause: float = 0.0, *, checks: bool = False, is_key: bool = False
) -> None:
    """Build the state of the store from a watch. ``pause`` makes a slow reader."""
    latest: dict[str, int] = {}
    view: dict[str, int] = {}
    evidence.views.append((prefix, view))
    async with AsyncExitStack() as stack:
        changes = None
        while changes is None:
            with suppress(NoQuorum):  # a watch cannot begin while a member that leads partitions is silent
                changes = await stack.enter_async_context(store.watch(key=prefix) if is_key else store.watch(prefix))
        async for change in changes:
            match change:
                case KeyPut(key, value, _):
                    if value < latest.get(key, 0):
                        evidence.wrong.append(f"a watch went back from {latest[key]} to {value} in {key}")
                    latest[key] = view[key] = value
                    if checks:
                        await check(evidence, store, key, value)
                case KeyDeleted(key):
                    view.pop(key, None)
                case Resynced():
                    evidence.resyncs += 1
                    view.clear()
                case Synced():
                    pass
            await asyncio.sleep(pause)


async def visit(evidence: Evidence, store: Store) -> None:
    """Watch one key after the other for a moment, and the last ones to the end."""
    for key in KEYS:
        watching = asyncio.ensure_future(watch(evidence, store, key, is_key=key in KEYS[2::2]))
        await asyncio.sleep(2 * rng("visits").random())
        if not evidence.is_over and key < KEYS[-2]:
            watching.cancel()
            await asyncio.wait([watching])
            evidence.views.pop()
        else:
            evidence.watching.append(watching)


async def crash(evidence: Evidence, sim: SimCluster, store: Store) -> None:
    """Crash members in turn, cut them off and reset their connections."""
    chance = rng("faults")
    for _ in range(4):
        deadline = now() + REST
        while not (state := await store.status()).can_stop:
            await asyncio.sleep(0.1)
            if now() > deadline:
                evidence.wrong.append(f"no member may be stopped for {REST:g} s: {state}")
                return
        name = chance.choice(("b", "c", "d"))
        match chance.choice(("crash", "kill", "cut", "cut", "reset")):
            case "cut":  # from all others, or not from the clients
                sim.partition(name, [each for each in sim.names if each not in (name, chance.choice("ab"))])
                await asyncio.sleep(8 * chance.random())
                sim.heal()
            case "reset":
                sim.world.reset("a", name)
            case how:
                evidence.crashes += 1
                sim.crash(name, reset=how == "kill")
                await asyncio.sleep(4 * chance.random())
                await sim.start(name)


def written(evidence: Evidence, prefix: str) -> dict[str, int]:
    """Return the expected contents."""
    return {key: number for key, number in evidence.done.items() if number > 0 and key.startswith(prefix)}


def different(evidence: Evidence) -> list[str]:
    """Say which watchers see something else."""
    return [
        f"a watch of {prefix} sees {view}, not {written(evidence, prefix)}"
        for prefix, view in evidence.views
        if view != written(evidence, prefix)
    ]


async def a_store_under_faults() -> Evidence:
    """Write, watch and iterate on one member while the others crash."""
    evidence = Evidence()
    latency = rng("network").choice((0.0005, 0.005))
    async with SimCluster(4, config=CONFIG, conditions=Conditions(latency, latency)) as sim:
        store = sim["a"].store("carts")
        await store.put("other", 1)
        writers = [asyncio.ensure_future(write(evidence, store, key)) for key in KEYS]
        scanner = asyncio.ensure_future(scan(evidence, store))
        watchers = (
            watch(evidence, store, "k"),
            watch(evidence, store, "k", checks=True),
            watch(evidence, store, "k1", 0.05),
            watch(evidence, store, "k2", is_key=True),
            watch(evidence, store, "k3", checks=True, is_key=True),
        )
        evidence.watching += map(asyncio.ensure_future, watchers)
        visitor = asyncio.ensure_future(visit(evidence, store))
        await crash(evidence, sim, store)
        evidence.is_over = True
        await asyncio.gather(scanner, visitor, *writers)
        deadline = now() + REST
        while now() < deadline and different(evidence):
            await asyncio.sleep(0.1)
        evidence.wrong += different(evidence)
        evidence.wrong += [repr(each.exception()) for each in evidence.watching if each.done()]
        items = {key: value async for key, value in store.items("k")}
        if items != written(evidence, "k"):
            evidence.wrong.append(f"items are {items}, not {written(evidence, 'k')}")
        for each in evidence.watching:
            each.cancel()
        await asyncio.wait(evidence.watching)
    return evidence


async def a_rolling_restart(*, waits: bool = True) -> int:
    """Restart all members, which keep their copies in memory, and return how many of a hundred keys are left."""
    async with SimCluster(3, config=CONFIG) as sim:
        await asyncio.gather(*(sim["a"].store("carts").put(str(number), number) for number in range(100)))
        for name, other in ("ab", "bc", "ca"):
            store = sim[other].store("carts")
            while waits and not (await store.status()).can_stop:
                await asyncio.sleep(0.1)
            await sim.restart(name)
        return len([key async for key, _ in sim["b"].store("carts").items()])


@pytest.fixture(autouse=True)
def few_words(caplog: pytest.LogCaptureFixture) -> None:
    """Silence the log, because dozens of members fail here."""
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


def broken_under(seeds: Iterable[int]) -> dict[int, list[str]]:
    """The seeds under which something went wrong."""
    return {seed: found for seed in seeds if (found := simulate(a_store_under_faults, seed=seed).wrong)}


@pytest.mark.slow
def test_watchers_and_iterations_see_every_write() -> None:
    assert broken_under(range(SEEDS)) == {}


@pytest.mark.slow
def test_a_rolling_restart_that_waits_for_the_status_loses_nothing() -> None:
    assert simulate(a_rolling_restart) == 100
    assert simulate(partial(a_rolling_restart, waits=False)) < 100


@pytest.mark.long
@pytest.mark.repeats("test_watchers_and_iterations_see_every_write")
@pytest.mark.timeout(3600)
def test_watchers_see_every_write_for_hundreds_of_seeds() -> None:
    assert broken_under(range(500)) == {}


Plant = Callable[[pytest.MonkeyPatch], str]
"""Plants a fault, and returns some words of the violation that it must cause."""


def changes_come_from_each_leader(monkeypatch: pytest.MonkeyPatch) -> str:
    def take(self: Progress, news: StoreNews) -> list[KeyUpdate]:
        self._positions[news.part] = news.position
        return list(updates_in(news.updates or ()))

    monkeypatch.setattr(Progress, "take", take)
    return "a watch went back"


def changes_come_again_after_the_state(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(WatchBacklog, "_is_in", lambda *_: False)
    return "a watch went back"


def partitions_without_a_leader_are_left_out(monkeypatch: pytest.MonkeyPatch) -> str:
    add = Gathering.add
    monkeypatch.setattr(Gathering, "add", lambda self, pages: add(self, pages) and [])
    return "items had"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        long(changes_come_from_each_leader),
        long(changes_come_again_after_the_state),
        partitions_without_a_leader_are_left_out,
    ],
)
def test_a_planted_fault_is_found(plant: Plant, plants: Plants) -> None:
    rule = plant(plants)
    plants.find(rule, lambda seed: simulate(a_store_under_faults, seed=seed).wrong, range(100))
