"""Simulation scenario for the store: members stay down for minutes, and nobody removes them.

Besides the rules of `store_rules`, these must hold:

- An outage that is as short as a reboot moves no replica.
- After a longer one, the replicas are made again on the running members, so that the store survives another crash.
- No replica moves to and fro while the same members are up, and nothing moves in calm times.
- Members that return get their share back.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from random import Random

import pytest

from clusterkit import ClusterError
from clusterkit.runtime import now, rng
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.services.store.protocol.quorum import name_of, voters_of
from clusterkit.testing import SimCluster
from tests.simulation.store.store_rules import CONFIG, Evidence, disks_for, member_of, play

FILLING = dict.fromkeys((f"key {number}" for number in range(12)), 1)


class Moves:
    """The changes of all replica sets since the last `reset`."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.count = 0
        self.reversed: list[str] = []
        self._changed: defaultdict[int, set[str]] = defaultdict(set)

    def note(self, part: int, before: set[str], after: set[str]) -> None:
        self.count += 1
        self.reversed += [f"{voter} in {part}" for voter in sorted(self._changed[part] & (before ^ after))]
        self._changed[part] |= before ^ after


@contextmanager
def watching_moves() -> Iterator[Moves]:
    moves, reconfigure = Moves(), Leadership.reconfigure

    def noted(leadership, leader, sets, clock):
        moves.note(leader.part, set(voters_of(leader.replica.sets)), set(voters_of(sets)))
        reconfigure(leadership, leader, sets, clock)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Leadership, "reconfigure", noted)
        yield moves


def placement(sim: SimCluster) -> dict[int, set[str]]:
    """Return the names of the voters of each partition that has a leader."""
    leaders = (leader for node in sim.running for leader in member_of(node).leaders.values())
    return {leader.part: set(map(name_of, voters_of(leader.replica.sets))) for leader in leaders}


class Night:
    """One member is down for minutes, and then another one crashes. Members start with different views of the time."""

    def __init__(self, sim: SimCluster, evidence: Evidence, chance: Random, moves: Moves, *, has_disks: bool) -> None:
        self.sim, self.evidence, self.chance, self.moves = sim, evidence, chance, moves
        self.has_disks = has_disks
        self.delay = 300.0 if has_disks else 60.0
        self.problems: list[str] = []

    async def befall(self) -> None:
        sim, chance = self.sim, self.chance
        await sim["a"].store("filling").put_many(FILLING)
        await asyncio.sleep(40)  # the clients begin their partitions
        first, second, third = chance.sample([node.id.name for node in sim.running], 3)
        before = placement(sim)

        self.moves.reset()
        for _ in range(chance.choice((0, 1, 2))):
            how = self.fail(first, "pause", "isolate", *["crash", "kill"] * self.has_disks)
            await asyncio.sleep(chance.uniform(0.5, 0.8) * self.delay)
            await self.recover(first, how)
            await asyncio.sleep(15)
        self.require(not self.moves.count, "a short outage has moved replicas")

        how = self.fail(first, "pause", "isolate", "crash", "kill")
        await self.disturb(second, third)
        await asyncio.sleep(self.delay + 30)
        await self.check_repair(first, third)

        self.fail(second, "crash", "kill")
        await asyncio.sleep(15)
        await self.check_keys(third)

        await self.recover(second, "crash")
        await asyncio.sleep(chance.choice((0, 20)))
        await self.recover(first, how)
        await asyncio.sleep(30)
        after = placement(sim)
        self.require(before.items() <= after.items(), f"{first} has not got its share back")
        await self.check_calm()

    def require(self, condition: object, problem: str) -> None:
        if not condition:
            self.problems.append(f"{problem}, after {self.evidence.faults}")

    def fail(self, name: str, *ways: str) -> str:
        sim, how = self.sim, self.chance.choice(ways)
        self.evidence.faults.append(f"{now():.3f} {how} {name}")
        if how == "pause":
            sim.pause(name)
        elif how == "isolate":
            sim.partition(name)
        else:
            sim.crash(name, reset=how == "kill")
        return how

    async def recover(self, name: str, how: str) -> None:
        if how == "pause":
            self.sim.resume(name)
        elif how == "isolate":
            self.sim.heal()
        else:
            await self.sim.start(name)

    async def disturb(self, one: str, other: str) -> None:
        """Perhaps restart a member with a disk, which then knows less of the outage than the others."""
        await asyncio.sleep(self.chance.uniform(0.1, 1.1) * self.delay)
        if self.has_disks and self.chance.random() < 0.7:
            await self.recover(name := self.chance.choice((one, other)), self.fail(name, "crash", "kill"))

    async def check_repair(self, down: str, asked: str) -> None:
        sim = self.sim
        running = [member_of(node) for node in sim.running if node.id.name != down]
        left = [part for one in running for part, led in one.leaders.items() if down in map(name_of, led.voters)]
        self.require(not left, f"the replicas of {down} are not made again in {left}")
        status = await sim.run(asked, sim[asked].store.status())
        self.require(status.can_stop and not status.under_replicated + status.moving, f"the status is {status}")
        self.require(not self.moves.reversed, f"replicas have moved to and fro: {self.moves.reversed}")
        await self.check_calm()

    async def check_calm(self) -> None:
        self.moves.reset()
        await asyncio.sleep(70)
        self.require(not self.moves.count, "replicas move in calm times")

    async def check_keys(self, name: str) -> None:
        try:
            found = await self.sim.run(name, self.sim[name].store("filling").get_many(FILLING))
        except ClusterError as error:
            found = error
        self.require(found == FILLING, f"a second crash leaves {found!r}")


async def members_that_stay_down() -> Evidence:
    """Keep a member down until its replicas are made again, crash another one, and bring both back."""
    evidence, chance = Evidence(pace=8.0), rng("faults")
    has_disks = chance.random() < 0.5
    # Each member has its own zone, all share one as on one machine, or each zone has a member to spare.
    zones = chance.choice(("1234", "12345", "1111", "112233"))
    names = "abcdef"[: len(zones)]
    with disks_for(names if has_disks else ""), watching_moves() as moves:
        async with SimCluster((), config=CONFIG) as sim:
            place_in_zones(sim, dict(zip(names, zones, strict=True)))
            for name in names:
                await sim.start(name)
            night = Night(sim, evidence, chance, moves, has_disks=has_disks)
            await play(sim, evidence, names, night.befall)
    evidence.stuck += night.problems
    return evidence


def place_in_zones(sim: SimCluster, zones: dict[str, str]) -> None:
    """Give each process that starts from now on the zone of its name."""
    live = sim._live

    async def start(life, *arguments) -> None:
        sim._config = replace(sim._config, zone=zones[life.name])
        await live(life, *arguments)

    sim._live = start
