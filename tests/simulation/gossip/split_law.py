"""A ring of whole nodes lives through calm times, trouble, and a network split that heals. A seed draws all of it.

The rules, by the names under which `Story.broken` lists them:

- ``lost``: from 10 s after a split on, a side without a majority has no `quorum()`, and is not `ready`.
  With a store, a side is ready if it has a majority of the catalog's replicas instead.
- ``back``: both are true again 2 s after the links have opened, and soon afterwards every member is alive for all.
- ``pace``: no verdict comes before a whole suspicion, a node that hears nobody reaches its verdicts one at a time, and
  the others mark that node down within 8 s.
- ``events``: `quorum()` is always what it was at the last `MemberSuspect`, `MemberDown` or `MemberUp`.
- ``verdict``: no member marks a member of its own side down, during the split or after it, unless its
  connection over a broken link times out just as the split heals.
- ``removal``: only a majority removes members, and only those of other sides.
- ``kept``: no member of a majority loses its quorum, whatever the packet loss, short stalls, or one broken link.
- ``idle``: an idle member sends two probes and two answers in a second, and nothing else.
"""

import asyncio
import random
from dataclasses import dataclass
from itertools import permutations
from math import inf

from clusterkit import Config, MemberDown, MemberRemoved, MemberSuspect, MemberUp
from clusterkit.runtime import now
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.testing import Conditions, SimCluster

STEP = 0.25  # seconds between two checks
FAULTS = ("member", "members", "machines", "bare majority", "half", "three sides", "switch", "power")


@dataclass(frozen=True)
class Plan:
    fault: str
    sides: list[list[str]]  # the largest first
    latency: float
    loss: float  # before the split
    broken_link: tuple[str, ...]  # within the largest side, from before the split until the end
    has_store: bool
    auto_remove_after: float | None
    lasts: float
    blocks: float  # seconds for which a member of the largest side blocks its event loop as the split heals
    returns_after: float | None  # seconds from the heal to a second split
    stalls: bool  # the members of the smaller sides block their event loops regularly

    @property
    def names(self):
        return sorted(name for side in self.sides for name in side)

    def side_of(self, name):
        return next(side for side in self.sides if name in side)

    def is_majority(self, side):
        return 2 * len(side) > len(self.names)


def draw(seed, largest):
    """Return a plan for a ring of up to ``largest`` members. Above 32, the ring has more than half that many."""
    chance = random.Random(seed)
    count = chance.randint(3, 8)
    each = largest // count if largest > 32 else chance.randint(1, max(1, largest // count))
    machines = [[f"m{machine}w{worker}" for worker in range(each)] for machine in range(count)]
    fault = chance.choice(FAULTS)
    sides = sorted(draw_sides(chance, machines, fault), key=len, reverse=True)

    auto_remove_after = chance.choice([None, None, 2.0, 10.0])
    is_final = fault == "power" or (auto_remove_after and 2 * len(sides[0]) > count * each)
    may_return = not is_final and count * each <= 32  # a larger ring is more patient after a heal
    return Plan(
        fault,
        sides,
        latency=chance.choice([0.001, 0.02]),
        loss=chance.choice([0.0, 0.1, 0.4]),
        broken_link=tuple(chance.sample(sides[0], 2)) if len(sides[0]) > 3 and chance.random() < 0.4 else (),
        has_store=not auto_remove_after and chance.random() < 0.3,
        auto_remove_after=auto_remove_after,
        lasts=chance.uniform(12, 30),
        blocks=chance.choice([0.0, chance.uniform(0.8, 2.4)]),
        returns_after=chance.uniform(0.5, 4) if may_return and chance.random() < 0.4 else None,
        stalls=fault == "member" and chance.random() < 0.4,
    )


def draw_sides(chance, machines, fault):
    chance.shuffle(machines)
    names = [name for machine in machines for name in machine]
    if fault == "switch":
        return machines
    if fault == "three sides":
        return [[name for machine in machines[at::3] for name in machine] for at in range(3)]
    if fault == "members":
        chance.shuffle(names)

    sizes = {
        "member": 1,
        "members": chance.randint(1, len(names) // 2),
        "bare majority": (len(names) - 1) // 2,
        "half": len(names) // 2,
    }
    size = sizes.get(fault, len(machines[0]) * chance.randint(1, len(machines) // 2))
    return [names[size:], names[:size]]


class Story:
    """Runs a plan. ``broken`` has the first violation of each rule."""

    def __init__(self, plan):
        self.plan = plan
        self.broken = {}
        self.watched = plan.names
        self.last_read = dict.fromkeys(plan.names, True)
        self.split_at = None  # of the first split
        self.verdicts = {name: set() for name in plan.names}  # of each member, since then
        self.has_healed = False
        self.last_connected = {}  # when each end of the broken link last had its connection

    def expect(self, rule, holds, text):
        if not holds:
            moment = "before the split" if self.split_at is None else f"{now() - self.split_at:.2f} s after the split"
            self.broken.setdefault(rule, f"{text}, {moment}")

    async def run(self):
        plan = self.plan
        first, *others = plan.names
        async with SimCluster([first], config=Config(auto_remove_after=plan.auto_remove_after)) as self.sim:
            await asyncio.gather(*(self.sim.start(name, seeds=[first]) for name in others))
            await self.sim.settle(strict=True)
            if plan.has_store:
                await self.sim[first].store("names").put("ada", 1)
            await self.rest()
            for name in plan.names:
                self.watch(name)

            await self.idle()
            await self.trouble()
            await self.split(plan.lasts)
            if plan.fault != "power" and not (plan.auto_remove_after and plan.is_majority(plan.sides[0])):
                await self.heal()
                if plan.returns_after is not None:
                    await self.check_for(plan.returns_after, self.check_majority)
                    await self.split(12)
                    await self.heal()
                await self.recover()
            for name in self.watched:
                self.sim.crash(name)  # which takes less time than leaving
        return self.broken

    async def rest(self):
        """Wait until the store has placed its replicas, and a large ring has returned to its usual timers."""
        size = len(self.plan.names)
        await asyncio.sleep(max(15 if self.plan.has_store else 3, 0.25 * size if size > 32 else 0))

    # -- what happens

    async def idle(self):
        def count_messages():
            return sum(link.session.written for node in self.sim.running for link in node.kernel.links)

        before = count_messages()
        await self.check_for(3, self.check_all)
        rate = (count_messages() - before) / 3 / len(self.watched)
        self.expect("idle", self.plan.has_store or 3.5 < rate < 4.5, f"a member sent {rate:.1f} messages a second")

    async def trouble(self):
        """Lose packets, break a link, and then let up to half of the members stall, again and again."""
        plan, sim = self.plan, self.sim
        for source, target in permutations(plan.broken_link, 2):
            sim.cut(source, target)
        sim.world.shape(Conditions(latency=plan.latency, loss=plan.loss))
        await self.check_for(8 if plan.loss else 0, self.check_all)
        sim.world.shape(Conditions(latency=plan.latency))

        if plan.blocks:
            for _ in range(3):
                await asyncio.gather(
                    *(self.block(name, plan.blocks) for name in plan.names[1::2]),
                    self.check_for(plan.blocks + 0.5, self.check_all),
                )
        await self.check_for(1, self.check_all)
        if len(plan.names) > 32:
            await self.rest()

    async def block(self, name, seconds):
        self.sim.pause(name)
        await asyncio.sleep(seconds)
        self.sim.resume(name)

    async def stall_regularly(self, name, seconds):
        for _ in range(int(seconds / 5)):
            await asyncio.sleep(3.8)
            await self.block(name, 1.2)

    async def split(self, seconds):
        plan, began = self.plan, now()
        deciders = self.find_deciders()
        self.split_at = self.split_at or began
        if plan.fault == "power":
            self.watched = plan.sides[0]
            for name in plan.sides[1]:
                self.sim.crash(name)
        else:
            self.sim.partition(*plan.sides)

        def check():
            self.check_majority()
            if now() - began >= 10 + (2.4 if plan.stalls else 0):  # the time of its own stalls does not count
                self.check_minorities(deciders)
            if plan.fault == "member" and not self.has_healed:
                self.check_pace(now() - began)

        stalling = [self.stall_regularly(name, seconds) for name in plan.sides[1] if plan.stalls]
        await asyncio.gather(self.check_for(seconds, check), *stalling)

    def find_deciders(self):
        """Return the members of which a side needs a majority to be ready."""
        if not self.plan.has_store:
            return self.plan.names
        service = self.sim[self.plan.sides[0][0]].store.backend.service
        return [service.member.view.member_of(voter) for voter in voters_of(service.locator.config(CATALOG))]

    async def heal(self):
        plan, sim = self.plan, self.sim
        self.has_healed = True
        sim.heal()
        for source, target in permutations(plan.broken_link, 2):
            sim.cut(source, target)
        await asyncio.gather(
            self.block(plan.sides[0][-1], plan.blocks), self.check_for(plan.blocks, self.check_majority)
        )

        # A link that was waiting for its next dial opens up to `Config.redial_most` later.
        deadline = now() + 6
        while not all(map(self.has_links, plan.names)) and now() < deadline:
            await self.check_for(STEP, self.check_majority)
        deadline = now() + 2
        while (late := [name for name in plan.names if not self.is_well(name)]) and now() < deadline:
            await self.check_for(STEP, self.check_majority)
        self.expect("back", not late, f"{late} had no quorum, or were not ready")

    def has_links(self, name):
        links = [link for link in self.sim[name].kernel.links if link.open]
        return self.plan.is_majority([name, *links])

    def is_well(self, name):
        return self.sim[name].ring.quorum() and self.sim[name].ready

    async def recover(self):
        await self.check_for(12, self.check_majority)
        for node in self.sim.running:
            unwell = [member.name for member in node.ring.members if member.state != "alive"]
            self.expect("back", not unwell, f"{node.id.name} did not list {unwell} as alive")

    # -- the checks

    def watch(self, name):
        ring, side = self.sim[name].ring, self.plan.side_of(name)

        def on_down(event):
            other = event.member.name
            is_apart = self.split_at is not None and other not in side
            has_just_lost = {name, other} == set(self.plan.broken_link) and self.has_just_lost_connection(name, other)
            self.expect("verdict", is_apart or (self.has_healed and has_just_lost), f"{name} marked {other} down")
            if is_apart:
                self.expect("pace", now() - self.split_at > 2.5, f"{name} marked {other} down")
                self.verdicts[name].add(other)

        def on_removed(event):
            is_allowed = self.plan.is_majority(side) and event.member.name not in side
            self.expect("removal", is_allowed, f"{event.member.name} was removed on {name}")

        ring.on(MemberDown, on_down)
        ring.on(MemberRemoved, on_removed)
        for kind in (MemberSuspect, MemberDown, MemberUp, MemberRemoved):
            ring.on(kind, lambda _: self.last_read.update({name: ring.quorum()}))

    def is_connected(self, name, other):
        return any(link.open and link.peer.name == other for link in self.sim[name].kernel.links)

    def has_just_lost_connection(self, name, other):
        """Until a helper has reached the other member again, a lost connection may mean that its process has ended."""
        return not self.is_connected(name, other) and now() - self.last_connected.get(name, -inf) < 1

    async def check_for(self, seconds, check):
        end = now() + seconds
        while now() < end:
            await asyncio.sleep(min(STEP, end - now()) + 1e-6)
            check()
            for name, other in permutations(self.plan.broken_link, 2):
                if self.is_connected(name, other):
                    self.last_connected[name] = now()
            for name in self.watched:
                is_told = self.last_read[name] == self.sim[name].ring.quorum()
                self.expect("events", is_told, f"quorum() of {name} had changed without an event")

    def check_all(self):
        for name in self.watched:
            self.expect("kept", self.is_well(name), f"{name} had no quorum, or was not ready")

    def check_majority(self):
        largest = self.plan.sides[0]
        for name in largest if self.plan.is_majority(largest) else ():
            self.expect("kept", self.sim[name].ring.quorum(), f"{name} had no quorum")

    def check_minorities(self, deciders):
        for name in self.watched:
            node, side = self.sim[name], self.plan.side_of(name)
            if not self.plan.is_majority(side):
                self.expect("lost", not node.ring.quorum(), f"{name} had a quorum")
            if 2 * len(set(side).intersection(deciders)) <= len(deciders):
                self.expect("lost", not node.ready, f"{name} was ready")

    def check_pace(self, elapsed):
        majority, [lone] = self.plan.sides
        count = len(self.verdicts[lone])
        self.expect("pace", count <= elapsed / 2, f"{lone} had marked {count} members down")
        if elapsed > 8 and not (self.plan.blocks or self.plan.loss):  # after trouble, all members probe more slowly
            late = [name for name in majority if lone not in self.verdicts[name]]
            self.expect("pace", not late, f"{late} had not marked {lone} down")
