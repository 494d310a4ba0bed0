"""Scripted scenarios for rare cache situations. Each returns the violations that it found, if any.

A `Stage` is a cluster whose nodes share a cache of a source that the scenario writes. A node's position in the
preference order of a key decides its role for that key, so each scenario chooses its key by that order: "cab" stands
for a key that is owned by c, then a, then b.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any
from unittest.mock import patch

from clusterkit import Node
from clusterkit.base.identity import NodeId
from clusterkit.errors import CallTimeout
from clusterkit.runtime import now, rng
from clusterkit.services.cache import invalidations, peers
from clusterkit.services.cache.group import CacheGroup
from clusterkit.services.cache.results import Invalidated
from clusterkit.testing.path import Conditions
from clusterkit.testing.sim_cluster import SimCluster

SECOND = 1.0
LONG = 100.0  # seconds: longer than anything is repeated without a reason
GONE = 12.0  # seconds after which a dead node is down


class Stage:
    """A cluster, the groups of its nodes, and their source: ``versions`` by key; each load takes ``takes`` seconds."""

    def __init__(self, **options: Any) -> None:
        self.versions = Counter[str]()
        self.loads = Counter[str]()
        self.takes = 0.0
        self.groups: dict[str, CacheGroup] = {}
        self._options = options
        self._numbers = count(1_000)

    async def begin(self, node: Node) -> None:
        """Start what each node needs."""
        self.groups[node.id.name] = CacheGroup(node, "scores", self.load, **self._options)

    async def load(self, key: str) -> int:
        """Read the source at once, and return it later."""
        self.loads[key] += 1
        found = self.versions[key]
        await asyncio.sleep(self.takes)
        return found

    @asynccontextmanager
    async def on(self, names: str, conditions: Conditions | None = None) -> AsyncIterator[SimCluster]:
        """Set up nodes with these names."""
        async with SimCluster(list(names), app=self.begin, conditions=conditions) as self.sim:
            yield self.sim

    def key(self, order: str) -> str:
        """A key whose preference order begins with these nodes, another one each time."""
        ring = self.sim[order[0]].ring
        while True:
            key = f"key {next(self._numbers)}"
            if [node.name for node in ring.range(key, len(order))] == list(order):
                self.versions[key] = 1
                return key

    async def get(self, name: str, key: str) -> int:
        """Get a key on a node."""
        found: int = await self.sim.run(name, self.groups[name].get(key))
        return found

    async def change(self, name: str, key: str, *, timeout: float = 1.0) -> Invalidated:
        """Write another version, and invalidate it on a node."""
        self.versions[key] += 1
        return await self.sim.run(name, self.groups[name].invalidate(key, timeout=timeout))

    async def look(self, name: str, key: str) -> list[str]:
        """Report a violation if a node does not return the latest version."""
        got = await self.get(name, key)
        return (
            [] if got == self.versions[key] else [f"{name} gives v{got}, not v{self.versions[key]}, at {now():.1f} s"]
        )


def expect(outcome: Invalidated, missed: str) -> None:
    """Require that these nodes missed the invalidation, as the scenario intends."""
    assert "".join(node.name for node in outcome.missed) == missed, outcome


# -- in time ------------------------------------------------------------------------------


async def an_owner_that_stands_still() -> list[str]:
    """A get is answered within a second although the key's owner does not respond."""
    stage, wrong = Stage(), []
    async with stage.on("abc") as sim:
        for how in ("pause", "crash", "kill", "cut"):
            key = stage.key("cab")
            match how:
                case "pause":
                    sim.pause("c")
                case "cut":
                    sim.partition("c")
                case _:
                    sim.crash("c", reset=how == "kill")
            began = now()
            wrong += await stage.look("a", key)
            if now() - began > SECOND:
                wrong.append(f"{how}: it took {now() - began:.3f} s")
            sim.heal()
            if how == "pause":
                sim.resume("c")
            elif how != "cut":
                await sim.start("c")
            await sim.settle(strict=True)
            await asyncio.sleep(2 * SECOND)
    return wrong


async def a_crowd_before_a_silent_owner() -> list[str]:
    """Gets for many keys of a paused owner, in quick succession, are each answered within a second."""
    stage, wrong = Stage(), []

    async def get(after: float, key: str) -> None:
        await asyncio.sleep(after)
        began = now()
        wrong.extend(await stage.look("a", key))
        if now() - began > SECOND:
            wrong.append(f"it took {now() - began:.3f} s")

    async with stage.on("abc") as sim:
        keys = [stage.key("cab") for _ in range(30)]
        sim.pause("c")
        await asyncio.gather(*(get(0.005 * (number // 2), key) for number, key in enumerate(keys)))
        sim.resume("c")
    return wrong


class Next:
    """A picker that always names the next of three nodes, so that no two agree and their choices form a cycle."""

    def __init__(self) -> None:
        self.node: Node | None = None

    def pick(self, key: str) -> NodeId | None:
        """Return the next node, whose name is in the key."""
        assert self.node is not None
        return self.node.ring.get(self.node.id.name.translate(str.maketrans("abc", "bca")))


async def owners_in_a_circle() -> list[str]:
    """Each node believes that the next is the owner, and every get is still answered within a second."""
    stage, wrong, slowest = Stage(), [], 0.0

    async def begin(node: Node) -> None:
        picker = Next()
        picker.node = node
        stage.groups[node.id.name] = CacheGroup(node, "scores", stage.load, picker=picker)

    async def get(name: str, key: str) -> None:
        nonlocal slowest
        began = now()
        try:
            wrong.extend(await stage.look(name, key))
        except CallTimeout as error:
            wrong.append(str(error))
        slowest = max(slowest, now() - began)

    async with SimCluster(list("abc"), app=begin) as stage.sim, asyncio.TaskGroup() as group:
        for number in range(30):
            for name in "abc":
                group.create_task(get(name, f"key {number}"))
    return wrong if slowest < SECOND else [*wrong, f"it took {slowest:.3f} s"]


# -- once -----------------------------------------------------------------------------------


async def cold_keys() -> list[str]:
    """A cold key is loaded once, however many readers ask on any node, and even if some give up."""
    stage, chance, wrong = Stage(), rng("cold"), []
    latency = chance.choice([0.0005, 0.005, 0.02])
    async with stage.on("abc", Conditions(latency, latency)):
        for number in range(4):
            key = f"key {number}"
            stage.versions[key], stage.takes = number + 1, chance.choice([0.0, 0.1, 0.7, 2.5])
            tasks = [asyncio.ensure_future(get_late(stage, key)) for _ in range(chance.choice([2, 10, 100, 300]))]
            await asyncio.sleep(0.05 * chance.random())
            for task in tasks[:: chance.choice([1, 2, 5])][1:]:
                task.cancel()
            found = await asyncio.gather(*tasks, return_exceptions=True)
            odd = {repr(each) for each in found if each != number + 1 and not isinstance(each, asyncio.CancelledError)}
            wrong += [f"{len(tasks)} callers got {each}" for each in sorted(odd)]
            for name in "abc":
                wrong += await stage.look(name, key)
        wrong += [f"{key} was loaded {times} times" for key, times in stage.loads.items() if times != 1]
    return wrong


async def get_late(stage: Stage, key: str) -> int:
    """Get the key on some node after a short delay."""
    chance = rng("callers")
    await asyncio.sleep(0.1 * chance.random())
    return await stage.get(chance.choice("abc"), key)


# -- immediate and delayed invalidations ----------------------------------------------------


async def one_who_knows_asks_one_who_does_not() -> list[str]:
    """b missed an invalidation. a, which received it, asks b and gets the new value."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        sim.partition("b", "c")
        expect(await stage.change("c", key), "b")
        return await stage.look("a", key)


async def a_crowd_and_an_invalidation() -> list[str]:
    """A request is waiting to be batched when a receives an invalidation, and then goes to b, which missed it."""
    stage = Stage(hot_rate=0.01)
    async with stage.on("abc") as sim:
        key, *others = [stage.key("bac") for _ in range(6)]
        for each in (key, *others):
            await stage.get("b", each)
        for _ in range(3):
            await stage.get("c", key)
            await asyncio.sleep(SECOND)
        for way in (("a", "b"), ("b", "a")):
            sim.world.shape(Conditions(0.1, 0.0), *way)
        early = [asyncio.ensure_future(stage.get("a", each)) for each in others[:2]]
        for each in (*others[2:], key):
            await asyncio.sleep(0.005)
            early.append(asyncio.ensure_future(stage.get("a", each)))
        await asyncio.sleep(0.005)
        sim.partition("b", "c")
        expect(await stage.change("c", key, timeout=0.05), "b")
        await asyncio.gather(*early)
        return await stage.look("a", key)


async def two_invalidations_cross() -> list[str]:
    """x receives b's invalidation and then an earlier one from a. c knows only the earlier one."""
    stage = Stage()
    async with stage.on("abcx") as sim:
        key = stage.key("cxab")
        await stage.get("x", key)
        sim.partition("x", ["a", "c"])
        sim.partition("a", "b")
        expect(await stage.change("a", key, timeout=0.2), "bx")
        await stage.get("a", key)
        sim.partition("b", "c")
        expect(await stage.change("b", key, timeout=0.2), "ac")
        sim.heal("x")
        await asyncio.sleep(0.5)
        return await stage.look("x", key)


async def two_ways_that_are_cut() -> list[str]:
    """b is unreachable from c, and also from a, which c first asks to relay the invalidation."""
    stage = Stage()
    async with stage.on("abcd") as sim:
        key = stage.key("bdac")
        await stage.get("b", key)
        sim.partition("b", ["a", "c"])
        expect(await stage.change("c", key), "b")
        await asyncio.sleep(2 * GONE)
        return await stage.look("b", key)


async def a_way_that_is_cut_for_long() -> list[str]:
    """b is unreachable only from c, so other nodes relay the invalidation."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        sim.partition("b", "c")
        expect(await stage.change("c", key), "b")
        await asyncio.sleep(GONE)
        return await stage.look("b", key)


async def an_invalidator_that_dies() -> list[str]:
    """c notifies a, cannot reach b, and dies. a then notifies b."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        sim.partition("b", "c")
        expect(await stage.change("c", key, timeout=0.3), "b")
        sim.crash("c", reset=True)
        await asyncio.sleep(GONE)
        return await stage.look("b", key)


async def an_invalidator_that_begins_anew() -> list[str]:
    """c notifies a, cannot reach b, and is killed and restarted at once."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        sim.partition("b", "c")
        expect(await stage.change("c", key, timeout=0.3), "b")
        await sim.restart("c")
        await asyncio.sleep(GONE)
        return await stage.look("b", key)


async def an_invalidator_whose_clock_is_behind() -> list[str]:
    """c restarts with its wall clock behind, and its new invalidations still take effect."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        await stage.change("c", key)
        await stage.get("b", key)
        sim.crash("c", reset=True)
        await asyncio.sleep(GONE)
        await sim.start("c", skew=-LONG)
        await sim.settle(strict=True)
        expect(await stage.change("c", key), "")
        return [*await stage.look("b", key), *await stage.look("a", key)]


async def a_new_life_takes_what_is_old() -> list[str]:
    """d restarts and takes over the values of b, which missed an invalidation. Both are notified."""
    stage = Stage()
    async with stage.on("abcd") as sim:
        key = stage.key("dbac")
        sim.crash("d", reset=True)
        await asyncio.sleep(GONE)
        await stage.get("b", key)
        await sim.start("d")
        await sim.settle(strict=True)
        sim.partition("b", "c")
        expect(await stage.change("c", key, timeout=0.2), "b")
        await sim.restart("d")
        await stage.get("d", key)
        await asyncio.sleep(GONE)
        return [*await stage.look("d", key), *await stage.look("a", key)]


async def one_that_began_beyond_a_cut(*, orphaned: bool = False) -> list[str]:
    """b and e are cut off from a and c, which invalidate.

    A new node d starts on b's side and takes over b's values. Eventually all of them are notified.
    """
    stage = Stage()
    async with stage.on("abce") as sim:
        keys = [stage.key("bac") for _ in range(60)]
        for key in keys:
            await stage.get("b", key)
        sim.partition(["b", "e"], ["a", "c"])
        sim.partition("d", ["a", "c"])
        await asyncio.sleep(GONE)
        for key in keys:
            expect(await stage.change("c", key), "be")
        await asyncio.sleep(GONE)
        await sim.start("d", seeds="be")
        await asyncio.sleep(GONE)
        for key in keys:
            await stage.get("d", key)
        assert stage.groups["d"].stats.handed_over
        if orphaned:
            sim.crash("c", reset=True)
            await asyncio.sleep(GONE)
        sim.heal()
        await asyncio.sleep(2 * GONE)
        await sim.settle(strict=True)
        return [wrong for name in "deab" for key in keys for wrong in await stage.look(name, key)]


async def one_that_began_beyond_a_cut_and_an_invalidator_that_died() -> list[str]:
    """As above, but the invalidating node is gone when the cut heals, and a has the invalidation."""
    return await one_that_began_beyond_a_cut(orphaned=True)


@patch.object(invalidations, "RECENT", LONG / 2)
@patch.object(peers, "_MEMORY", LONG / 2)
async def one_who_was_out_of_the_ring() -> list[str]:
    """b leaves the ring with its values, and rejoins after all nodes have stopped repeating the invalidation."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        await sim.run("b", sim["b"].ring.leave())
        expect(await stage.change("a", key), "")
        await asyncio.sleep(LONG)
        await sim.run("b", sim["b"].ring.join("simulation", [sim.address("a")]))
        await sim.settle(strict=True)
        return [*await stage.look("b", key), *await stage.look("a", key)]


@patch.object(invalidations, "RECENT", LONG / 2)
@patch.object(peers, "_MEMORY", LONG / 2)
async def one_who_was_removed() -> list[str]:
    """b is cut off and removed, and inserted again when it can be reached."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        before = sim["b"].id
        sim.partition("b")
        await asyncio.sleep(GONE)
        await sim["a"].ring.remove("b")
        expect(await stage.change("a", key), "")
        await asyncio.sleep(LONG)
        await sim["a"].ring.insert(before)
        sim.heal()
        await asyncio.sleep(2 * GONE)
        return [*await stage.look("b", key), *await stage.look("a", key)]


async def more_than_anybody_remembers() -> list[str]:
    """b misses so many invalidations that the earliest are forgotten."""
    stage = Stage()
    async with stage.on("abc") as sim:
        key = stage.key("bac")
        await stage.get("b", key)
        sim.partition("b")
        await asyncio.sleep(GONE)
        for group in stage.groups.values():
            group._store.log._max_count = 10
        expect(await stage.change("a", key), "b")
        for number in range(20):
            await stage.change("c", f"another {number}")
        sim.heal()
        await asyncio.sleep(GONE)
        return await stage.look("b", key)


async def a_load_that_is_overtaken() -> list[str]:
    """The source changes during a load.

    Earlier readers may get the old value, later ones do not, and it is not kept.
    """
    stage, wrong = Stage(), []
    async with stage.on("abc") as sim:
        for stage.takes in (0.2, 2.0):  # before an owner says that it takes long, and after
            key = stage.key("bac")
            early = [asyncio.ensure_future(stage.get(name, key)) for name in "abc"]
            await asyncio.sleep(stage.takes / 2)
            expect(await stage.change("c", key), "")
            late = [asyncio.ensure_future(stage.look(name, key)) for name in "abc"]
            await asyncio.gather(*early)
            for each in await asyncio.gather(*late):
                wrong += each
            await sim.settle(strict=True)
            for name in "abc":
                wrong += await stage.look(name, key)
    return wrong
