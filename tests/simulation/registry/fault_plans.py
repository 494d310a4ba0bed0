"""What the scenarios of the registry and the cache share: which faults a run has, and how they overlap.

An *orderly* run has only planned changes, such as deployments, one at a time and on a network without loss. Stronger
rules hold in it. Other runs have one or two sequences of faults, and may have a long network split as well.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import product
from random import Random

from clusterkit import Config, JoinTimeout
from clusterkit.runtime import now, rng
from clusterkit.testing.sim_cluster import SimCluster
from tests.simulation.actors.actor_faults import Evidence, Fault, all_of

REMOVE_AFTER = 10.0
UNTIL_REMOVED = 30.0  # seconds in which a silent node is marked down and then removed
LONG_SPLIT = (65.0, 130.0)  # seconds
VERY_LONG_SPLIT = 660.0  # seconds: longer than a cache sends an invalidation with its requests
BUSY = 20.0  # seconds at the start of a long split in which the programs work; they resume shortly before its end


@dataclass(slots=True)
class FaultPlan:
    """The randomly chosen shape of one run, and the faults that are in effect."""

    nodes: int
    is_orderly: bool
    sequences: int
    removes: bool
    """Whether members that are down are removed automatically, and rejoin by themselves."""
    has_long_split: bool
    idle_until: float = 0.0
    victims: list[str] = field(default_factory=list)
    cuts: list[tuple[str, str]] = field(default_factory=list)

    @classmethod
    def draw(cls, *, long_split: bool) -> "FaultPlan":
        """Choose the plan from the seed."""
        chance = rng("plan")
        nodes, removes = chance.choice((3, 3, 3, 3, 4, 4, 5)), chance.random() < 0.5
        is_orderly = chance.random() < 0.3 and not long_split
        sequences = 1 if is_orderly else chance.choice((1, 2))
        return cls(nodes, is_orderly, sequences, removes, long_split)

    @property
    def config(self) -> Config | None:
        """The configuration of all nodes."""
        return Config(auto_remove_after=REMOVE_AFTER) if self.removes else None

    async def sleep(self, seconds: float) -> None:
        """Pause a program between two steps, and through the middle of a long split, which would be costly."""
        await asyncio.sleep(max(0.0, self.idle_until - now()) + seconds)

    @contextmanager
    def victim(self, names: list[str], chance: Random) -> Iterator[str]:
        """Choose a node that the other sequence of faults leaves alone meanwhile."""
        name = chance.choice([name for name in names if name not in self.victims])
        self.victims.append(name)
        yield name
        self.victims.remove(name)


@dataclass(slots=True)
class Planned(Evidence):
    """Evidence with the plan of its faults, and the violations that were seen during the run."""

    plan: FaultPlan = field(kw_only=True)
    wrong: list[str] = field(default_factory=list)


class ErrorLog(logging.Handler):
    """Records each logged error as a violation, because faults justify only warnings."""

    def __init__(self, evidence: Planned) -> None:
        super().__init__(logging.ERROR)
        self._evidence = evidence

    def emit(self, record: logging.LogRecord) -> None:
        if not self._evidence.over:
            self._evidence.wrong.append(f"an error was logged: {record.getMessage()}")

    async def __aenter__(self) -> None:
        logging.getLogger().addHandler(self)

    async def __aexit__(self, *_: object) -> None:
        logging.getLogger().removeHandler(self)


async def inject(sim: SimCluster, evidence: Planned, sequence: Callable[[Random], Awaitable[None]]) -> None:
    """Run the plan's sequences of faults, and its long split."""
    faults = [sequence(rng(f"faults {number}")) for number in range(evidence.plan.sequences)]
    if evidence.plan.has_long_split:
        faults.append(split_for_long(sim, evidence))
    await all_of(*faults)


@contextmanager
def blocked(sim: SimCluster, evidence: Planned, paths: list[tuple[str, str]], faults: list[Fault]) -> Iterator[None]:
    """Block some paths. Afterwards, those of other faults remain blocked."""
    evidence.faults += faults
    evidence.plan.cuts += paths
    for path in paths:
        sim.cut(*path)
    yield
    for path in paths:
        evidence.plan.cuts.remove(path)
    sim.heal()
    for path in evidence.plan.cuts:
        sim.cut(*path)
    for fault in faults:
        fault.ended = now()


def between(near: list[str], far: list[str]) -> list[tuple[str, str]]:
    """Return the paths between two sides, in both directions."""
    return [*product(near, far), *product(far, near)]


@contextmanager
def split(sim: SimCluster, evidence: Planned, near: list[str], far: list[str]) -> Iterator[None]:
    """Split the network into two sides."""
    faults = [Fault("cut", frozenset(pair), now()) for pair in product(near, far)]
    with blocked(sim, evidence, between(near, far), faults):
        yield


async def split_for_long(sim: SimCluster, evidence: Planned) -> None:
    """Split the network for minutes."""
    chance = rng("long split")
    names, size = chance.sample(sim.names, len(sim.names)), chance.randint(1, len(sim.names) // 2)
    lasting = VERY_LONG_SPLIT if chance.random() < 0.05 else chance.uniform(*LONG_SPLIT)
    await asyncio.sleep(6 * chance.random())
    with split(sim, evidence, names[:size], names[size:]):
        end = now() + lasting
        await asyncio.sleep(BUSY)
        evidence.plan.idle_until = end - 4 * chance.random()
        await asyncio.sleep(end - now())
    if evidence.plan.removes:  # removed nodes learn of it now, and lose even their own side until they have rejoined
        for name in names:
            if any(node.ring.member(name) is None for node in sim.running):
                evidence.faults.append(Fault("removed", frozenset((name,)), now(), now()))


async def cut(sim: SimCluster, evidence: Planned, one: str, other: str, lasting: float, *, both: bool) -> None:
    """Block all traffic from one node to another, or in both directions."""
    paths = between([one], [other]) if both else [(one, other)]
    with blocked(sim, evidence, paths, [Fault("cut", frozenset((one, other)), now())]):
        await asyncio.sleep(lasting)


async def partition(sim: SimCluster, evidence: Planned, name: str, lasting: float, *, reset: bool) -> None:
    """Cut one node off from all others."""
    others = [other for other in sim.names if other != name]
    with blocked(sim, evidence, between([name], others), [Fault("partition", frozenset((name,)), now())]):
        sim.partition(name, others, reset=reset)
        await asyncio.sleep(lasting)


async def rejoin(sim: SimCluster, evidence: Planned, name: str, lasting: float) -> None:
    """Let a node leave the ring and rejoin as a new incarnation, while its program keeps running."""
    evidence.faults.append(fault := Fault("rejoin", frozenset((name,)), now()))
    await sim.run(name, sim[name].ring.leave())
    await asyncio.sleep(lasting)
    seeds = [sim.address(other) for other in sim.names if other != name]
    with suppress(JoinTimeout):  # another fault hides the seeds, and the node keeps trying
        await sim.run(name, sim[name].ring.join("simulation", seeds))
    fault.ended = now()
