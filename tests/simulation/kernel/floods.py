"""Generated floods of casts to one actor, on whole nodes, and the law that they must obey.

The limits are scaled down, so that a short history holds several outboxes. A plan at `FULL` scale has the real ones.
"""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from itertools import count

from clusterkit import CallError, Config, GenServer, LinkFull, Mailbox, MailboxFull, NodeDown, cast
from clusterkit.testing import Conditions, SimCluster

KIB, MIB = 1 << 10, 1 << 20
LAST = 10**9  # the number of the cast that each sender makes when the flood is over


@dataclass(frozen=True)
class Scale:
    outbox_messages: int
    outbox_size: int
    mailbox_size: int
    message_limit: int  # a larger message travels in pieces
    slack: float  # outboxes: the windows and the last batch, which do not scale


SMALL = Scale(1_000, 2 * MIB, 2 * MIB, 64 * KIB, 0.5)
FULL = Scale(32_768, 16 * MIB, 64 * MIB, MIB, 0.25)


@dataclass(frozen=True)
class Plan:
    scale: Scale
    limit: int | None  # of a blocking mailbox
    homes: str  # the node of each sender; the actor is on "a"
    sizes: tuple[int, ...]  # each sender cycles through them
    count: int  # casts of each sender
    style: str
    handler: float  # seconds
    is_stuck: bool  # the actor is suspended until the senders have finished
    faults: tuple[str, ...]
    latency: float

    @property
    def must_not_raise(self):
        """Whether a loop of casts must finish: nothing but a slow handler and brief resets are in its way."""
        return self.limit and self.style == "loop" and not self.is_stuck and set(self.faults) <= {"reset"}


def draw(seed, scale=SMALL):
    rng = random.Random(seed)
    homes = "".join(rng.choice("abbcde") for _ in range(rng.choice([1, 1, 2, 4, 7])))
    medium, large = scale.message_limit // 3, scale.message_limit * 3 // 2
    sizes = rng.choice([(10,), (10,), (medium,), (medium,), (10, medium), (10,) * 40 + (large,), (large,)])
    outbox = min(scale.outbox_messages, scale.outbox_size * len(sizes) // sum(sizes))
    faults = rng.choice([(), ("reset",), ("reset",) * 7, ("split",) * 7, ("reset", "split", "pause", "cut")])
    return Plan(
        scale=scale,
        limit=rng.choice([1, 10, 300]) if seed % 2 else None,
        homes=homes,
        sizes=sizes,
        count=rng.choice([7, 12]) * outbox // len(homes),
        style=rng.choice(["loop", "loop", "gather"]),
        handler=rng.choice([0, 0.001, 0.02]),
        is_stuck=rng.random() < 0.3,
        faults=faults,
        latency=rng.choice([0.0002, 0.02]),
    )


class Flood:
    def __init__(self, plan, seed):
        self.plan, self.rng = plan, random.Random(seed)
        self.returned = [[] for _ in plan.homes]
        self.handled = [[] for _ in plan.homes]
        self.errors = Counter()
        self.nodes = sorted(set(plan.homes) - {"a"})
        self.peak_size = 0
        self.is_slow = self.has_faults = True

    def actor(self):
        flood, plan = self, self.plan

        class Sink(GenServer):
            mailbox = plan.limit and Mailbox(plan.limit, plan.scale.mailbox_size, "block")

            @cast
            async def take(self, sender: int, number: int, data: bytes) -> None:
                flood.peak_size = max(flood.peak_size, flood.inbox.size)
                flood.handled[sender].append(number)
                if plan.handler and flood.is_slow:
                    await asyncio.sleep(plan.handler)

        return Sink()

    async def run(self):
        plan, scale = self.plan, self.plan.scale
        config = Config(
            outbox_messages=scale.outbox_messages,
            outbox_size=scale.outbox_size,
            message_limit=scale.message_limit,
            value_limit=4 * scale.message_limit,
        )
        conditions = Conditions(latency=plan.latency, window=scale.outbox_size // 16)
        async with SimCluster(["a", *self.nodes], config=config, conditions=conditions) as self.sim:
            owner = self.sim["a"]
            await self.sim.run("a", owner.start(self.actor(), name="sink"))
            self.inbox = owner.kernel.find("sink")
            self.inbox.max_bytes = scale.mailbox_size  # a default mailbox has no such setting
            if plan.is_stuck:
                await self.sim.run("a", owner.suspend("sink"))
            senders = [self.sim.run(home, self.send_all(sender)) for sender, home in enumerate(plan.homes)]
            await asyncio.gather(self.impose_faults(), *senders)
            await asyncio.sleep(20)
            self.is_slow = False
            await self.sim.run("a", owner.resume("sink"))
            await self.sim.settle(strict=True)
            for sender, home in enumerate(plan.homes):
                await self.sim.run(home, self.send(sender, LAST))
            await asyncio.sleep(5)
        self.check()

    async def send(self, sender, number):
        plan = self.plan
        sink = self.sim[plan.homes[sender]].ref(GenServer, "sink", on="a")
        if plan.style == "gather":
            sink = sink.with_(timeout=60)
        elif plan.must_not_raise and max(plan.sizes) > 10:  # nobody gets in while the mailbox is beyond its bytes
            excess = len(self.nodes) * plan.scale.outbox_size / max(plan.sizes) * len(plan.sizes)
            if plan.homes[sender] != "a" and plan.limit * max(plan.sizes) >= plan.scale.mailbox_size:
                excess += plan.homes.count("a") * plan.count  # copied local casts can keep it at its bytes
            sink = sink.with_(timeout=5 + min(excess, plan.count * len(plan.homes)) * plan.handler)
        try:
            await sink.cast("take", sender, number, bytes(plan.sizes[number % len(plan.sizes)]))
        except CallError as error:
            self.errors[type(error), error.executed] += 1
            return False
        self.returned[sender].append(number)
        return True

    async def send_all(self, sender):
        plan, clock = self.plan, asyncio.get_running_loop().time
        if plan.style == "gather":
            await asyncio.gather(*(self.send(sender, number) for number in range(plan.count)))
            return
        until = clock() + 30
        for number in count():
            if len(self.returned[sender]) == plan.count or (self.errors and clock() > until and not self.has_faults):
                return
            if not await self.send(sender, number):
                await asyncio.sleep(0.05)

    async def impose_faults(self):
        sim, rng = self.sim, self.rng
        for fault in self.plan.faults:
            await asyncio.sleep(rng.choice([0.002, 0.1, 1.0, 3.0]))
            if fault == "reset":
                for name in self.nodes:
                    sim.world.reset("a", name)
            elif fault == "pause":
                sim.pause("a")
                await asyncio.sleep(rng.choice([1, 7]))
                sim.resume("a")
            elif self.nodes:
                if fault == "cut":
                    sim.cut("a", rng.choice(self.nodes))
                else:
                    sim.partition("a", self.nodes, reset=rng.random() < 0.7)
                await asyncio.sleep(rng.choice([0.5, 8]))
                sim.heal()
                await asyncio.sleep(6)  # until the nodes have dialled again
        self.has_faults = False

    def without_overtaken(self, numbers):
        """Gathered casts keep their order too, except that small ones pass those that travel in pieces."""
        plan = self.plan
        if plan.style == "loop":
            return numbers
        return [number for number in numbers if plan.sizes[number % len(plan.sizes)] < plan.scale.message_limit]

    def check(self):
        plan, scale = self.plan, self.plan.scale
        for returned, handled in zip(self.returned, self.handled, strict=True):
            assert sorted(handled) == sorted(returned), f"the handled casts are not those that returned: {plan}"
            ordered = self.without_overtaken(handled)
            assert ordered == sorted(ordered), f"the order has changed: {plan}"
        assert set(self.errors) <= {(MailboxFull, "no"), (LinkFull, "no"), (NodeDown, "no")}
        may_seem_down = not set(plan.faults) <= {"reset"}
        outboxes = len(self.nodes) * (1 + may_seem_down + scale.slack)
        bound = scale.mailbox_size + outboxes * scale.outbox_size + scale.message_limit
        assert self.peak_size <= bound, f"the mailbox has exceeded its bound: {plan}"
        assert not (plan.must_not_raise and self.errors), f"a blocked loop has raised {self.errors}: {plan}"
        assert all(LAST in handled for handled in self.handled), f"a cast has failed in calm times: {plan}"
