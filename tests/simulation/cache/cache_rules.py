"""Simulation scenario for the cache: all nodes read a changing source through it while faults are injected.

Three to five nodes share a cache of a few keys, and run the program in `cache_programs`. Nodes crash, close, restart
and pause, are isolated from all nodes or from one, and leave and rejoin the ring or the group. They change their weight
and readiness, and network paths are slow. `fault_plans` decides how faults overlap. The rules are in `cache_histories`.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

from clusterkit import ClusterError, Node
from clusterkit.runtime import now, rng
from clusterkit.testing.path import Conditions
from clusterkit.testing.sim_cluster import SimCluster
from tests.simulation.actors.actor_faults import (
    RECOVERY,
    UNNOTICED,
    Fault,
    all_of,
    close,
    come_to_rest,
    crash,
    in_each_life,
    pause,
)
from tests.simulation.cache.cache_histories import ABSENT, DEFAULT_TIMEOUT, SOON
from tests.simulation.cache.cache_programs import NEW_KEYS, WIDE_SCOPES, Caches, get_on, invalidate_on, read, write
from tests.simulation.registry.fault_plans import (
    UNTIL_REMOVED,
    ErrorLog,
    FaultPlan,
    cut,
    inject,
    partition,
    rejoin,
    split,
)

TURNS = 3
"""The number of faults in one sequence."""
LONGEST = 14.0  # seconds that a fault lasts: some are longer than the detector needs
FOR_LONG = 75.0  # a few last longer than invalidations are repeated
QUIET = 6.0  # seconds after the last change until all nodes have it
GETTERS = 2  # on each node


# -- faults -----------------------------------------------------------------------------


ORDERLY = ("close", "close", "regroup", "rejoin", "unready", "weight")
FAULTS = (
    "half open",
    "pause",
    "pause",
    "crash",
    "kill",
    "restart",
    *ORDERLY,
    "cut",
    "cut",
    "one way",
    "partition",
    "partition",
    "hand over",
    "hand over",
    "slow",
    "slow",
    "newcomer",
    "newcomer",
)
NEWCOMER = "x"


async def befall(sim: SimCluster, evidence: Caches, chance: Random) -> None:
    """Inject a sequence of faults."""
    for _ in range(TURNS):
        await asyncio.sleep(3 * chance.random())
        with evidence.plan.victim(sim.names, chance) as name:
            await one_fault(sim, evidence, name, chance)


async def one_fault(sim: SimCluster, evidence: Caches, name: str, chance: Random) -> None:
    """Inject a fault, and wait for its end."""
    other = chance.choice([other for other in sim.names if other != name])
    (lasting,) = chance.choices([LONGEST * chance.random() ** 2, UNTIL_REMOVED, FOR_LONG], [88, 8, 4])
    match chance.choice(ORDERLY if evidence.plan.is_orderly else FAULTS):
        case how if how in ORDERLY:
            await planned_change(sim, evidence, how, name, lasting)
        case "half open":
            sim.world.forget(name, other)
            evidence.faults.append(Fault("half open", frozenset((name, other)), now(), now() + UNNOTICED))
        case "pause":
            await pause(sim, evidence, name, min(lasting, UNTIL_REMOVED))
        case "crash" | "kill" | "restart" as how:
            evidence.end_group(name)
            await crash(sim, evidence, name, 0.0 if how == "restart" else lasting, reset=how != "crash")
        case "cut" | "one way" as how:
            await cut_and_kill(sim, evidence, chance, name, other, lasting, both=how == "cut")
        case "hand over":
            await cut_and_hand_over(sim, evidence, chance, name, other)
        case "partition":
            await partition(sim, evidence, name, lasting, reset=chance.random() < 0.5)
        case "newcomer" if NEWCOMER not in evidence.plan.victims:
            evidence.plan.victims.append(NEWCOMER)
            await begin_on_one_side(sim, evidence, chance, lasting)
        case _:
            await slow(sim, evidence, name, other, chance.choice([0.05, 0.2, 0.4]), lasting)


async def planned_change(sim: SimCluster, evidence: Caches, kind: str, name: str, lasting: float) -> None:
    """Make one of the `ORDERLY` changes."""
    ring = sim[name].ring
    match kind:
        case "close":
            evidence.end_group(name)
            await close(sim, evidence, name, lasting)
        case "rejoin":
            await rejoin(sim, evidence, name, lasting)
        case "regroup":
            await regroup(sim, evidence, name, lasting)
        case "unready":
            evidence.faults.append(Fault("unready", frozenset((name,)), now(), now() + lasting))
            ring.set_ready(False)
            await asyncio.sleep(lasting)
            ring.set_ready(True)
        case "weight" if ring.id:
            evidence.faults.append(Fault("weight", frozenset((name,)), now(), now()))
            await sim.run(name, ring.update(name, weight=rng("weights").choice([1, 5])))


async def cut_and_hand_over(sim: SimCluster, evidence: Caches, chance: Random, name: str, other: str) -> None:
    """Let a node hand its values over while it misses the invalidations of another one."""

    async def write_on_other() -> None:
        if other in evidence.held and evidence.groups[other] not in evidence.group_ended:
            with suppress(ClusterError):  # the other sequence of faults may stop that node
                await sim.run(other, write(sim, evidence, sim[other], chance.choice(WIDE_SCOPES), chance))

    async def hand_over() -> None:
        await asyncio.sleep(chance.choice([0.05, 0.05, 1.5]))  # before a third node relays them
        await regroup(sim, evidence, name, 1.0)

    await all_of(cut(sim, evidence, name, other, 3.0, both=True), write_on_other(), hand_over())


async def cut_and_kill(
    sim: SimCluster, evidence: Caches, chance: Random, one: str, other: str, lasting: float, *, both: bool
) -> None:
    """Cut two nodes off from each other, and sometimes kill one of them meanwhile."""
    cutting = cut(sim, evidence, one, other, lasting, both=both)
    if chance.random() < 0.5:
        await cutting
        return

    async def kill() -> None:
        await asyncio.sleep(lasting * chance.random())
        evidence.end_group(one)
        await crash(sim, evidence, one, lasting, reset=True)

    await all_of(cutting, kill())


async def begin_on_one_side(sim: SimCluster, evidence: Caches, chance: Random, lasting: float) -> None:
    """Split the cluster in two, and start a new node on one side."""
    shuffled = chance.sample(sim.names, len(sim.names))
    near, far = shuffled[: len(shuffled) // 2], shuffled[len(shuffled) // 2 :]
    with split(sim, evidence, [*near, NEWCOMER], far):
        await asyncio.sleep(lasting * chance.random())
        await sim.start(NEWCOMER, seeds=near)
        await asyncio.sleep(lasting * chance.random())


async def regroup(sim: SimCluster, evidence: Caches, name: str, lasting: float) -> None:
    """Close a node's group, and open it again."""
    evidence.faults.append(fault := Fault("regroup", frozenset((name,)), now()))
    evidence.end_group(name)
    if name in evidence.held:
        await sim.run(name, evidence.held[name].aclose())
    await asyncio.sleep(lasting)
    await sim.run(name, evidence.open_group(sim[name]))
    fault.ended = now()


async def slow(sim: SimCluster, evidence: Caches, one: str, other: str, latency: float, lasting: float) -> None:
    """Add latency in one direction between two nodes."""
    path = sim.world.path(one, other)
    usual = path.conditions
    evidence.faults.append(fault := Fault("slow", frozenset((one, other)), now()))
    sim.world.shape(Conditions(latency, latency), one, other)
    await asyncio.sleep(lasting)
    path.conditions = usual
    fault.ended = now()


# -- the scenario -----------------------------------------------------------------------


async def caches_under_faults(*, long_split: bool = False) -> Caches:
    """Run the scenario in the running simulation."""
    plan = FaultPlan.draw(long_split=long_split)
    evidence, chance = Caches(plan=plan), rng("network")
    latency = chance.choice([0.0005, 0.005, 0.02])
    loss = 0.0 if plan.is_orderly else chance.choice([0.0, 0.0, 0.02])
    evidence.is_unreliable = loss > 0 or evidence.choice.disagree
    evidence.is_distant = latency >= 0.02
    network = Conditions(latency, latency, loss=loss, fragmentation=0.1)
    sim = SimCluster(plan.nodes, app=evidence.begin, config=plan.config, conditions=network)

    async def until_it_is_over() -> None:
        await inject(sim, evidence, partial(befall, sim, evidence))
        await asyncio.sleep(SOON + RECOVERY + 2.0 * chance.random())
        evidence.sending = False

    async def program(node: Node) -> None:
        getters = [get_on(evidence, node, number) for number in range(GETTERS)]
        await all_of(evidence.open_late(node), invalidate_on(sim, evidence, node), *getters)

    async with ErrorLog(evidence), sim:
        programs = [in_each_life(sim, evidence, name, program) for name in (*sim.names, NEWCOMER)]
        await all_of(until_it_is_over(), *programs)
        sim.world.shape(Conditions(latency, latency))  # a lost packet could cause a second load
        await asyncio.sleep(QUIET)
        await look_at_rest(sim, evidence)
        if not evidence.choice.disagree:
            await read_new_keys(sim, evidence)
        await come_to_rest(sim, evidence, lambda node: [])
    return evidence


def announced_versions(evidence: Caches) -> Counter[str]:
    """Return the latest version of each key, apart from those whose invalidation ended with all groups that knew it."""
    versions = Counter[str]()
    for dropped in evidence.dropped:
        if dropped.is_complete or any(life not in evidence.group_ended for life in dropped.knowing):
            versions |= Counter(dropped.numbers)
    return versions


async def look_at_rest(sim: SimCluster, evidence: Caches) -> None:
    """Check that, once changes have stopped, no node holds a stale value and every get returns the current one."""
    versions = announced_versions(evidence)
    for name, group in evidence.held.items():
        for room in (group._store.own, group._store.copies):
            for key in room:
                entry = room.peek(key)
                assert entry is not None
                number = evidence.found_absent[key] if entry.is_missing else entry.value[1]
                if number < versions[key] and entry.until > now():
                    evidence.wrong.append(f"at rest {name} holds {key} v{number}, not v{versions[key]}")
    for name in evidence.held:
        if evidence.choice.disagree and evidence.groups[name] in evidence.without_loader:
            continue  # its picker may choose the node itself
        for key in evidence.choice.keys:
            (got,) = await sim.run(name, read(evidence, name, "fetch", [key], DEFAULT_TIMEOUT))
            if got.outcome not in ("value", ABSENT) or got.number < versions[key]:
                evidence.wrong.append(f"at rest {got}, not v{versions[key]}")


async def read_new_keys(sim: SimCluster, evidence: Caches) -> None:
    """Check that a new key is loaded once for all nodes, and stays cached."""

    def invalidations() -> int:
        return sum(group._store.log.seq for group in evidence.held.values())

    for key in NEW_KEYS:
        before = invalidations()
        for _ in range(2):
            names = [*evidence.held] * 2
            await all_of(*(sim.run(name, read(evidence, name, "get", [key], DEFAULT_TIMEOUT)) for name in names))
        # A node that was removed has emptied its cache. A request may still bring it an old invalidation.
        late = invalidations() - before if any(fault.kind == "removed" for fault in evidence.faults) else 0
        if not 1 <= (loads := sum(load.key == key for load in evidence.loads)) <= 1 + late:
            evidence.wrong.append(f"at rest {key} was loaded {loads} times")
    evidence.wrong += [f"at rest {got}" for got in evidence.gets if got.key in NEW_KEYS and got.outcome != "value"]
