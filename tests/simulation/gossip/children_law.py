"""A ring of parents and children lives through faults, while some of the children compute. A seed draws all of it.

All members write to a store and call actors by key, which the children hold. A child that computes is paused.

The rules, by the names under which `Story.broken` lists them:

- ``orphan``: a dead machine's children are down or removed for all, also if their parent has returned without them.
- ``ended``: a killed child is down for all within two seconds.
- ``patience``: no member marks a running child down, unless that child's parent is blocked or on another side.
  After a fault, no running child stays down, even if it is still computing.
- ``parent``: no child marks its running parent down.
- ``majority``: from 10 s after a split on, a side without most of the parents has no `quorum()`, however many children
  it has. The side with most of the parents keeps it.
- ``removal``: only a side with most of the parents removes members, and only members that it cannot hear.
- ``lost``: every acknowledged write is in the store or in the actor's state at the end.
- ``health``: no member blames itself for the silence of a computing child, or sweeps the ring because of it.
- ``progress``: between the faults, the store and the actors of idle children answer promptly, while others compute.

At the end, one child gets the work of `children_work`, which has further rules.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from clusterkit import CallTimeout, ClusterError, Config, MemberDown, MemberRemoved
from clusterkit.runtime import now
from tests.simulation.gossip.children_work import WORK
from tests.simulation.gossip.families import Families, is_child, parent_of
from tests.support.journals import Journal, Ledger, hold_journals

STEP = 0.5  # seconds between two checks
PROMPT = 1.0  # seconds for an operation of the store
KEYS = [f"key-{number}" for number in range(6)]
REMOVE_AFTER = 10.0  # seconds


@dataclass(frozen=True)
class Plan:
    children: dict[str, int]  # how many each parent has at first
    faults: list[str]  # names of methods of `Story`
    has_disks: bool
    removes: bool
    busy_share: float  # of the children
    computations: tuple[float, ...]  # the seconds that one may take
    work: str  # a key of `WORK`


def draw(seed):
    """Return a plan for a ring of up to 32 members, with up to eight on a machine."""
    chance = random.Random(seed)
    size = 32 if chance.random() < 0.15 else chance.randint(4, 10)  # large rings take long
    parents = "abcde"[: min(chance.choice([1, 2, 3, 3, 4, 5]), max(1, size - 1))]
    children, room = dict.fromkeys(parents, 0), max(1, size - len(parents))
    for parent in chance.sample(parents, len(parents)):
        children[parent] = min(room, chance.choice([0, 2, 7, 7, 7] if any(children.values()) else [2, 4, 7]))
        room -= children[parent]

    # A store in memory survives the loss of one of three members, and nothing worse.
    has_disks = chance.random() < 0.5
    faults = ["compute", "kill_children", "block_parent"]
    faults += ["split", "split"] if len(parents) > 1 else []
    faults += ["kill_parent", "lose_machine"] if has_disks or len(parents) > 2 else []
    faults += ["restart_everything"] if has_disks else []
    return Plan(
        children,
        chance.choices(faults, k=2),
        has_disks,
        removes=chance.random() < 0.4,
        busy_share=chance.choice([0.3, 0.6, 1.0]),
        computations=chance.choice([(0.3, 1.0, 2.0), (0.3, 5.0, 40.0), (200.0,)]),
        work=chance.choice(list(WORK)),
    )


async def call_journals(node):
    node.actors(Journal, hold=False)


class Story:
    """Runs a plan, with the state directories in ``folder``. ``broken`` has the first violation of each rule."""

    def __init__(self, plan, seed, folder):
        self.plan = plan
        self.broken = {}
        self.chance = random.Random(seed)
        self.folder = folder if plan.has_disks else None
        self.parents = list(plan.children)
        self.ledger = Ledger()
        self.written = {}  # the acknowledged writes to the store
        self.numbers = count()

        # What the current fault has done.
        self.fault = "the start"
        self.busy = {}  # the task that pauses each computing child
        self.behind = set()  # the children that have computed, and may be reading outdated news
        self.sides = [self.parents]
        self.disturbed = set()  # the parents that were blocked or have died
        self.dead = set()  # the name and incarnation of each child that has died

    def expect(self, rule, holds, text):
        if not holds:
            self.broken.setdefault(rule, f"{text}, during {self.fault} at {now():.1f} s")

    async def run(self):
        plan = self.plan
        config = Config(auto_remove_after=REMOVE_AFTER if plan.removes else None, watchdog=None)
        self.sim = Families(hold_journals, app=call_journals, config=config, state_dir=self.folder)
        async with self.sim, asyncio.TaskGroup() as self.tasks:
            for parent in self.parents:
                self.watch(await self.sim.start(parent))
            await asyncio.gather(*(self.start_children(*family) for family in plan.children.items()))
            await self.sim.settle(strict=True)

            # The store begins while children compute, before they could publish anything about it.
            self.begin_computing()
            await self.check_progress()
            await self.rest()

            for self.fault in plan.faults:
                self.begin_computing()
                writer = self.tasks.create_task(self.keep_writing())
                await asyncio.sleep(self.chance.uniform(0, 3))
                await getattr(self, self.fault)()
                await self.recover()
                writer.cancel()
                await self.rest()

            self.fault = "the end"
            await self.check_writes()
            self.fault = plan.work
            await WORK[plan.work](self)
            for parent in self.parents:
                self.sim.end_family(parent, reset=False)  # which takes less time than leaving
        return self.broken

    # -- the members

    @property
    def children(self):
        return list(filter(is_child, self.sim.running_names))

    @property
    def idle(self):
        """The nodes that are never paused, so that what they see is up to date."""
        return [node for node in self.sim.running if node.id.name not in self.busy]

    @property
    def round(self):
        """The seconds within which a member has probed every other. Two rounds may pass between two such probes."""
        return 0.5 * max(len(node.ring) for node in self.sim.running)

    def side_of(self, name):
        return next(side for side in self.sides if parent_of(name) in side)

    def is_majority(self, side):
        return 2 * len(side) > len(self.parents)

    async def start_children(self, parent, number):
        await self.sim.start_children(parent, number)
        for name in self.sim.children(parent):
            self.watch(self.sim[name])

    def note_deaths(self, names):
        self.end_computing(names)
        self.dead |= {(name, self.sim[name].id.incarnation) for name in names}

    def begin_computing(self):
        for name in self.children:
            if self.chance.random() < self.plan.busy_share:
                self.busy[name] = self.tasks.create_task(self.keep_computing(name))
                self.sim.pause(name)
        self.behind = set(self.busy)

    async def keep_computing(self, name):
        while True:
            await asyncio.sleep(self.chance.choice(self.plan.computations))
            self.sim.resume(name)
            await asyncio.sleep(0.05)
            self.sim.pause(name)

    def end_computing(self, names=None):
        for name in [name for name in self.busy if names is None or name in names]:
            self.busy.pop(name).cancel()
            self.sim.resume(name)

    # -- the programs

    async def keep_writing(self):
        while True:
            await asyncio.sleep(self.chance.uniform(0, 3))
            if self.sim.running:
                self.tasks.create_task(self.write(self.chance.choice(self.sim.running)))

    async def write(self, node):
        with suppress(ClusterError):  # also if the node crashes
            await self.sim.run(node.id.name, self.write_both(node))

    async def write_both(self, node):
        await self.ledger.append(node.actors(Journal), self.chance.choice(KEYS))
        await self.put(node)

    async def put(self, node):
        number = next(self.numbers)
        await node.store("numbers").put(str(number), number)
        self.written[str(number)] = number

    async def read_all(self, node):
        return {key: value async for key, value in node.store("numbers").items()}

    # -- the faults

    async def compute(self):
        """Let only the children's computations happen, for longer than other members may be silent."""
        detectors = {node.id.name: node.ring._joined.membership._detection.liveness for node in self.idle}
        await self.wait_until(lambda: not any(detector.health for detector in detectors.values()), 30)
        await asyncio.sleep(3)  # for the last sweep after an earlier fault
        swept = {name: detector.sweep._next_sweep for name, detector in detectors.items()}

        for _ in range(70 if max(self.plan.computations) > 60 else 15):
            await asyncio.sleep(1)
            for name, detector in detectors.items():
                self.expect("health", not detector.health, f"{name} had a poor health")
                self.expect("health", detector.sweep._next_sweep == swept[name], f"{name} had swept the ring")

    async def kill_children(self):
        names = self.chance.sample(self.children, self.chance.randint(1, len(self.children)))
        self.note_deaths(names)
        for name in names:
            self.sim.kill_child(name)
        await asyncio.sleep(self.chance.choice([2, 20]))
        self.check_dead("ended")
        for node in await asyncio.gather(*map(self.sim.start_child, names)):
            self.watch(node)

    async def block_parent(self):
        parent = parent_of(self.chance.choice(self.children))
        self.disturbed.add(parent)
        self.sim.pause(parent)
        await asyncio.sleep(self.chance.choice([3, 8] if self.plan.removes else [3, 15]))
        self.sim.resume(parent)

    async def kill_parent(self):
        await self.restart([parent_of(self.chance.choice(self.children))], reset=True)

    async def lose_machine(self):
        await self.restart([parent_of(self.chance.choice(self.children))], reset=False)

    async def restart_everything(self):
        await self.restart(self.parents, reset=False)

    async def restart(self, parents, *, reset):
        """End some families, and start their parents again: at once or much later, and mostly with fewer children."""
        former = {parent: len(self.sim.children(parent)) for parent in parents}
        self.disturbed.update(parents)
        for parent in parents:
            self.note_deaths(self.sim.children(parent))
            self.sim.end_family(parent, reset=reset)

        if self.sim.running and self.chance.random() < 0.6:
            await self.await_orphans()
            await asyncio.sleep(self.chance.choice([0, 20]))

        async def start(parent):
            self.watch(await self.sim.start(parent, seeds=[other for other in self.parents if other != parent]))
            await self.start_children(parent, self.chance.randint(min(1, former[parent]), former[parent]))

        await asyncio.gather(*map(start, parents))
        await self.await_orphans()

    async def split(self):
        """Cut some machines off. Often those with the most children are the fewer machines."""
        parents = self.chance.sample(self.parents, len(self.parents))
        if self.chance.random() < 0.6:
            parents.sort(key=lambda parent: -len(self.sim.children(parent)))
        size = self.chance.randint(1, len(parents) // 2)
        self.sides = [parents[:size], parents[size:]]
        names = self.sim.running_names
        self.sim.partition(*([name for name in names if parent_of(name) in side] for side in self.sides))

        began, lasts = now(), self.chance.choice([12, 20, 40])
        while now() < began + lasts:
            await asyncio.sleep(STEP)
            for node in self.idle:
                if self.is_majority(self.side_of(node.id.name)):
                    self.expect("majority", node.ring.quorum(), f"{node.id.name} had no quorum")
                elif now() >= began + 10:
                    self.expect("majority", not node.ring.quorum(), f"{node.id.name} had a quorum")
        self.sim.heal()

    async def recover(self):
        """Check that the ring recovers from a fault while children are still computing."""
        await self.wait_until(lambda: not any(self.shown_down()), 20)
        await asyncio.sleep(6)  # for the links that wait for their next dial, and for elections
        for text in self.shown_down():
            self.expect("patience", False, text)
        await self.check_progress()

    async def rest(self):
        """Let all children catch up, and the store place its replicas."""
        self.end_computing()
        await asyncio.sleep(3)
        await self.sim.settle(strict=True)
        self.sides, self.disturbed, self.behind = [self.parents], set(), set()

    async def wait_until(self, condition, seconds):
        deadline = now() + seconds
        while not condition() and now() < deadline:
            await asyncio.sleep(STEP)

    # -- the checks

    def watch(self, node):
        me = node.id.name

        def is_running(member):
            return member.name in self.sim.running_names and (member.name, member.node.incarnation) not in self.dead

        def on_down(event):
            member = event.member
            if not is_running(member) or member.why == "restarted":
                return
            if is_child(member.name) and me not in self.behind:
                self.expect("patience", self.is_excused(member.name, me), f"{me} marked {member.name} down")
            elif member.name == parent_of(me):
                self.expect("parent", False, f"{me} marked its parent down")

        def on_removed(event):
            name = event.member.name
            if is_running(event.member):
                self.expect("removal", self.may_be_removed(name), f"{name} was removed on {me}")

        node.ring.on(MemberDown, on_down)
        node.ring.on(MemberRemoved, on_removed)

    def may_be_removed(self, name):
        """Return whether most of the parents may have stopped hearing a member's parent, and removed its family."""
        others = [side for side in self.sides if side is not self.side_of(name)]
        is_unheard = parent_of(name) in self.disturbed or any(map(self.is_majority, others))
        return self.plan.removes and len(self.parents) > 2 and is_unheard

    def is_excused(self, child, observer):
        """Return whether a member may have lost sight of a child's parent."""
        is_apart = self.side_of(child) is not self.side_of(observer)
        is_blocked = parent_of(child) in self.disturbed and parent_of(child) != parent_of(observer)
        return is_apart or is_blocked or self.may_be_removed(child)

    def shown_down(self):
        """Yield a text for each running node that an idle member shows as down, or does not list."""
        for node in self.idle:
            for name in self.sim.running_names:
                member = node.ring.member(name)
                cannot_rejoin_yet = name in self.busy and self.may_be_removed(name)
                if (member is None or member.is_out) and not cannot_rejoin_yet:
                    yield f"{node.id.name} listed {name} as down, or not at all"

    def shown_dead(self):
        """Yield a text for each dead child that an idle member shows as up."""
        for node in self.idle:
            for member in node.ring.members:
                if (member.name, member.node.incarnation) in self.dead and not member.is_out:
                    yield f"{node.id.name} listed {member.name} as {member.state}"

    def check_dead(self, rule):
        for text in self.shown_dead():
            self.expect(rule, False, text)

    async def await_orphans(self):
        await self.wait_until(lambda: not any(self.shown_dead()), 10 + 2 * self.round)
        self.check_dead("orphan")

    async def check_progress(self):
        for node in self.chance.sample(self.idle, min(3, len(self.idle))):
            await self.demand(node, "write", self.put(node), PROMPT)
            await self.demand(node, "list the keys", self.read_all(node), PROMPT)
            await self.demand(node, "get the store's status", node.store("numbers").status(), PROMPT)

            # An actor may have to wait two seconds for a computing child, in case that still runs the key.
            journals = node.actors(Journal)
            for key in KEYS:
                if (owner := journals.owner(key)) is not None and owner.name not in self.busy:
                    await self.demand(node, f"call {key} on {owner.name}", self.append(journals, key), 4 + PROMPT)

    async def append(self, journals, key):
        if not await self.ledger.append(journals, key):
            raise self.ledger.errors[-1]

    async def demand(self, node, what, work, seconds):
        began = now()
        try:
            result = await self.sim.run(node.id.name, work)
        except ClusterError as error:
            # A computing child keeps an actor that it was running, even if the key has a new owner.
            is_kept = isinstance(error, CallTimeout) and error.node is not None and error.node.name in self.busy
            self.expect("progress", is_kept, f"{node.id.name} could not {what}: {error!r}")
            return None
        self.expect("progress", now() - began <= seconds, f"{node.id.name} took {now() - began:.1f} s to {what}")
        return result

    async def check_writes(self):
        node = self.chance.choice(self.sim.running)
        if (stored := await self.demand(node, "list the keys", self.read_all(node), PROMPT)) is not None:
            missing = [key for key, value in self.written.items() if stored.get(key) != value]
            self.expect("lost", not missing, f"the store lacked the keys {missing}")

        journals = {
            key: await self.demand(node, f"read {key}", node.actors(Journal)[key].read(), PROMPT) for key in KEYS
        }
        if None not in journals.values():
            for violation in self.ledger.violations(journals):
                self.expect("lost", False, violation)
