"""One to four nodes share a pool of children, whose handlers block their event loops for seconds.

Odd seeds keep every child busy, and one node begins to call only when all children are already silent. In even seeds
the load is light but comes in bursts, and one child blocks for minutes, in a call that times out or is cancelled.

The rules, by their names:

- ``answered``: every call returns, except the one that blocks its child.
- ``busy``: under full load, the children compute for nearly all of the time.
- ``share``: under full load, each node gets most of an equal share of the answers.
- ``avoided``: no call goes to the blocked child. Its caller knows that at once, and the others from the ring.
"""

import asyncio
import random
from collections import Counter

from clusterkit import CallError, GenServer, Node, call
from clusterkit.runtime import now
from clusterkit.testing import Conditions, simulate
from tests.simulation.gossip.families import Families

DURATIONS = ((0.4,), (2,), (3.5,), (0.01, 0.3, 3), (1, 8))
CATCH_UP = 0.02  # seconds for which a child reads its sockets between two handlers
SUSPECTED = 15.0  # seconds in which every member suspects a blocked child


class Model(GenServer):
    def __init__(self, story: Story) -> None:
        self.story = story

    @call(timeout=12)
    async def compute(self, seconds: float) -> None:
        await asyncio.sleep(CATCH_UP)
        self.story.blocks.put_nowait((self.node.id.name, seconds, done := asyncio.Event()))
        await done.wait()


class Story:
    """The program of one seed. `run` returns the first breach of each rule."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        self.is_full = seed % 2 == 1
        self.callers = [f"c{number}" for number in range(1 + seed // 2 % 4)]
        self.children, self.durations = rng.choice((2, 3)), rng.choice(DURATIONS)
        self.per_actor = rng.choice((1, 1, 2))

        self.blocks: asyncio.Queue[tuple[str, float, asyncio.Event]] = asyncio.Queue()
        self.computed: list[tuple[float, float]] = []  # when each handler began and ended
        self.answers: Counter[str] = Counter()
        self.broken: dict[str, str] = {}

    def check(self, rule: str, holds: object, text: str) -> None:
        if not holds:
            self.broken.setdefault(rule, f"at {now():.1f} s: {text}")

    async def setup(self, node: Node) -> None:
        await node.start(Model(self), name="model")
        await node.services.register("model", "models")

    async def block_children(self) -> None:
        """Pause each child for the time of its handler. A task of the child could not resume it."""

        async def block(name: str, seconds: float, done: asyncio.Event) -> None:
            self.computed.append((now(), now() + seconds))
            self.sim.pause(name)
            try:
                await asyncio.sleep(seconds)
            finally:
                done.set()
                self.sim.resume(name)

        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(block(*await self.blocks.get()))

    def pool(self, name: str):
        return self.sim[name].services.pool(Model, "models", per_actor=self.per_actor)

    async def request(self, name: str, rule: str = "answered") -> None:
        try:
            await self.sim.run(name, self.pool(name).call(Model.compute, self.rng.choice(self.durations)))
            self.answers[name] += 1
        except CallError as error:
            self.check(rule, False, f"a call of {name} raised {error!r}")

    async def under_full_load(self) -> None:
        async def keep_calling(name: str) -> None:
            await asyncio.sleep(warm_up / 2 if name == self.callers[-1] else 0)
            while now() < end:
                await self.request(name)

        # In one round, each child answers all the calls that its mailbox can have.
        mean = sum(self.durations) / len(self.durations) + CATCH_UP
        one_round = mean * len(self.callers) * self.per_actor
        warm_up, seconds = 10 + 2 * one_round, 10 + 6 * one_round
        began, end = now() + warm_up, now() + warm_up + seconds
        calling = asyncio.gather(*map(keep_calling, self.callers * (self.children * self.per_actor + 1)))

        await asyncio.sleep(warm_up)
        self.answers.clear()
        await asyncio.sleep(seconds)
        share = min(self.answers[name] for name in self.callers) * len(self.callers) / max(self.answers.total(), 1)
        self.check("share", share > 0.7, f"the answers were {dict(self.answers)}")

        busy = sum(max(0, min(last, end) - max(first - CATCH_UP, began)) for first, last in self.computed)
        self.check("busy", busy > 0.95 * seconds * self.children, f"{busy / seconds:.2f} children were busy")
        await calling

    async def beside_a_blocked_child(self) -> None:
        async def bursts(name: str) -> None:
            await asyncio.sleep(0 if name == self.callers[0] else SUSPECTED)
            for size in (6, 1, 2):
                await asyncio.gather(*(self.request(name, "avoided") for _ in range(size)))
                await asyncio.sleep(self.rng.choice((0, 0.5, 4)))

        await self.request(self.callers[0])
        pool, limit = self.pool(self.callers[0]), self.rng.choice((0.1, 0.1, 3, 100))
        blocking = asyncio.wait_for(pool.with_(timeout=self.rng.choice((0.2, 5))).call(Model.compute, 290), limit)
        await asyncio.gather(self.sim.run(self.callers[0], blocking), return_exceptions=True)
        await asyncio.gather(*map(bursts, self.callers))

    async def run(self) -> dict[str, str]:
        latency = self.rng.choice((0.0005, 0.002))
        async with Families(self.setup, conditions=Conditions(latency=latency, jitter=latency)) as self.sim:
            for name in self.callers:
                await self.sim.start(name)
            await self.sim.start_children(self.callers[0], self.children)
            await self.sim.settle(strict=True)

            blocking = asyncio.create_task(self.block_children())
            await (self.under_full_load() if self.is_full else self.beside_a_blocked_child())
            blocking.cancel()
            await asyncio.wait([blocking])
        return self.broken


def violations(seed: int) -> list[str]:
    return [f"rule {rule}, {text}" for rule, text in simulate(Story(seed).run, seed=seed).items()]
