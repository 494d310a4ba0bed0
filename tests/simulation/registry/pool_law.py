"""One to eight nodes load a pool of sequential workers, also through ``acquire`` and beside plain calls.

Every handler takes at most 0.7 of its timeout. Odd seeds draw splits, freezes, kills and cancellations. Even seeds are
calm, but a worker may stop normally, hang, or lack a method. In the end, every worker stops or hangs.

The rules, by their names:

- ``once``: a call runs at most once.
- ``honest``: a call that raises with ``executed="no"`` has not run, and does not run later.
- ``ends``: every call and block ends, also a block that waits for its own pool, itself or through other tasks.
- ``deadline``: a call ends at its caller's deadline.
- ``answered``: in a calm seed, every call without a deadline returns, unless its block holds a worker that is lost.
- ``idle``: in a calm seed, no worker is idle for three seconds while a call that it could take has not started.
- ``accept``: when no worker accepts anything, each call raises soon after its own ``accept_timeout``.
- ``waiting``: ``pool.waiting`` never exceeds the calls that have not ended, and is 0 in the end.
"""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from clusterkit import CallError, CallTimeout, ClusterError, GenServer, Node, call, cast, deadline
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster, simulate

HOSTS = ("w0", "w1", "w2")
DURATIONS = ((2,), (0.3, 3.5), (0.01, 0.01, 0.2, 3), (0.1, 1, 1, 1, 12))
IDLE = 3.0
SLACK = 8.0  # seconds in which an actor that hangs is found to be stuck


@dataclass
class Request:
    """One use of the pool, or a plain call."""

    number: int
    node: Node
    method: str
    seconds: float
    made_at: float
    can_move: bool = False
    has_ended: bool = False
    executed: str = "maybe"


class OldWorker(GenServer):
    def __init__(self, story: "Story", home: Node) -> None:
        self.story, self.home, self.idle_since = story, home, 0.0

    @call
    async def work(self, number: int, seconds: float) -> int:
        self.story.runs[number] += 1
        self.idle_since = inf
        await asyncio.sleep(seconds)
        self.idle_since = now()
        return number

    @call(timeout=20)
    async def slow(self, number: int, seconds: float) -> int:
        return await self.work(number, seconds)

    @cast
    async def hang(self) -> None:
        self.idle_since = inf
        await asyncio.Event().wait()


class Worker(OldWorker):
    @call
    async def added(self, number: int, seconds: float) -> int:
        return await self.work(number, seconds)


class Story:
    """The program of one seed. `run` returns the first breach of each rule."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        self.is_calm = seed % 2 == 0
        self.sizes = {name: rng.choice((1, 1, 2)) for name in HOSTS[: rng.choice((1, 2, 3, 3))]}
        self.event = rng.choice(("none", "stop", "hang", "old")) if self.is_calm and "w1" in self.sizes else "none"
        self.callers = [f"c{number}" for number in range(1 + seed // 2 % 8)]
        if rng.random() < 0.3:  # a worker's own node calls too
            self.callers[0] = "w0"

        self.durations = rng.choice(DURATIONS[:3] if self.event == "stop" else DURATIONS)
        self.per_actor = rng.choice((1, 1, 3))
        self.plain, self.blocks = rng.choice((0, 0, 0.15)), rng.choice((0, 0, 0.2, 1))
        self.load, self.latency = rng.choice((0.6, 0.9, 1.5, 4)), rng.choice((0.0005, 0.003, 0.03))

        self.workers: list[OldWorker] = []
        self.requests: list[Request] = []
        self.runs: Counter[int] = Counter()
        self.tasks: list[asyncio.Task] = []
        self.paused: set[str] = set()
        self.changing: set[str] = set()
        self.broken: dict[str, str] = {}

    def check(self, rule: str, holds: object, text: str) -> None:
        if not holds:
            self.broken.setdefault(rule, f"at {now():.1f} s: {text}")

    async def app(self, node: Node) -> None:
        kind = OldWorker if (self.event, node.id.name) == ("old", "w1") else Worker
        for number in range(self.sizes.get(node.id.name, 0)):
            self.workers.append(worker := kind(self, node))
            await node.start(worker, name=f"worker{number}")
            await node.services.register(f"worker{number}", "work")

    def steady(self) -> list[Node]:
        return [node for node in self.sim.running if node.id.name not in self.changing]

    def on(self, node: Node, work, cancel_after: float | None = None) -> None:
        """Run a coroutine function as a task of a node."""

        async def begin() -> None:
            self.tasks.append(task := asyncio.create_task(work()))
            if cancel_after is not None:
                asyncio.get_running_loop().call_later(cancel_after, task.cancel)

        async def drive() -> None:
            with suppress(ClusterError):
                if node in self.sim.running:
                    await self.sim.run(node.id.name, begin())

        self.tasks.append(asyncio.create_task(drive()))

    # -- requests

    async def request(self, node: Node) -> None:
        rng, seconds = self.rng, self.rng.choice(self.durations)
        self.requests.append(request := Request(len(self.requests), node, "work", seconds, now()))
        if seconds > 3.5:
            request.method = "slow"
        limit = rng.choice((0.2, 1, 4)) if rng.random() < 0.1 else inf

        try:
            with deadline(limit) if limit < inf else nullcontext():
                result = await self.send(request)
            self.check("answered", result in (request.number, None), "a call got the result of another")
        except CallError as error:
            request.executed = error.executed
            self.check("answered", not self.is_calm or limit < inf, f"{request.method} raised {error!r}")
        except Exception as error:
            is_closed = isinstance(error, ClusterError) and node not in self.steady()
            shown = str(error) if hasattr(error, "executed") else repr(error)  # only a stale plant's class is named
            self.check("answered", is_closed, f"{request.method} raised {shown}")
        finally:
            request.has_ended = True
        self.check("deadline", not self.is_calm or now() < request.made_at + limit + 0.1, f"{limit} s were exceeded")

    async def send(self, request: Request) -> int | None:
        draw, pool = self.rng.random(), request.node.services.pool(Worker, "work", per_actor=self.per_actor)
        arguments = request.number, request.seconds
        if draw < self.plain:
            ref = request.node.ref(Worker, "worker0", on="w0").with_(timeout=5000)
            return await ref.call(getattr(Worker, request.method), *arguments)

        if draw > 1 - self.blocks:
            async with pool.acquire() as ref:
                is_lost = ref.node.name == "w1" and self.event in ("stop", "hang")
                with suppress(CallError) if is_lost else nullcontext():
                    return await ref.call(getattr(Worker, request.method), *arguments)
            return None

        request.can_move = True
        if request.method == "work" and self.rng.random() < 0.5:
            request.method = "added"
        return await pool.call(getattr(Worker, request.method), *arguments)

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(0.25)
            under_way = [request for request in self.requests if not request.has_ended]
            for node in self.steady():
                own = sum(request.node is node for request in under_way)
                self.check("waiting", self.waiting(node) <= own, f"{node.id.name} has only {own} calls")

            late = [
                one for one in under_way if one.can_move and one.made_at < now() - IDLE and not self.runs[one.number]
            ]
            for worker in self.workers if self.is_calm else ():
                if worker.idle_since < now() - IDLE and worker.home in self.steady():
                    could = [request.number for request in late if hasattr(worker, request.method)]
                    self.check("idle", not could, f"a worker of {worker.home.id.name} could take the calls {could}")

    @staticmethod
    def waiting(node: Node) -> int:
        return getattr(node.services.pool(Worker, "work"), "waiting", 0)

    async def until_all_end(self) -> None:
        for _ in range(400):
            await asyncio.sleep(2)
            if all(request.has_ended or request.node not in self.sim.running for request in self.requests):
                return
        self.check("ends", False, "a call has not ended")

    # -- faults

    def fault(self, name: str) -> None:
        rng, sim = self.rng, self.sim
        others = [other for other in self.names if other != name]
        kind = rng.choice(("split", "split", "cut", "heal", "heal", "pause", "kill", "close", "return", "return"))
        if kind == "split":
            sim.partition(name, rng.choice((others, others[:1])), reset=rng.random() < 0.5)
        elif kind == "cut":
            sim.cut(name, rng.choice(others))
        elif kind == "heal":
            self.heal()
        elif kind == "pause" and name not in self.paused:
            self.paused.add(name)
            sim.pause(name)
        elif kind == "kill" and len(self.steady()) > 2:
            self.paused.discard(name)
            sim.crash(name, reset=rng.random() < 0.5)
        elif kind == "close" and len(self.steady()) > 2:
            self.change(name, sim.stop)
        elif kind == "return":
            for absent in sorted(set(self.names) - {node.id.name for node in sim.running} - self.changing):
                self.change(absent, sim.start)

    def change(self, name: str, how) -> None:
        async def run() -> None:
            with suppress(ClusterError):
                await how(name)
            self.changing.discard(name)

        self.changing.add(name)
        self.tasks.append(asyncio.create_task(run()))

    def heal(self) -> None:
        self.sim.heal()
        for name in sorted(self.paused):
            self.sim.resume(name)
        self.paused.clear()

    # -- the three parts of a story

    async def under_load(self) -> None:
        rng = self.rng
        gap = sum(self.durations) / len(self.durations) / sum(self.sizes.values()) / self.load
        for step in range(20):
            burst = rng.choice((1, 1, 1, 6))
            for name in rng.choices(self.callers, k=burst):
                for node in (node for node in self.steady() if node.id.name == name):
                    is_cancelled = not self.is_calm and rng.random() < 0.2
                    self.on(node, partial(self.request, node), rng.choice((0, 0.01, 0.51, 4)) if is_cancelled else None)

            if not self.is_calm and rng.random() < 0.3:
                self.fault(rng.choice(self.steady()).id.name)
            elif (step, self.event) == (8, "stop"):
                self.change("w1", self.sim.stop)
            elif (step, self.event) == (8, "hang"):
                await self.sim["w1"].ref(Worker, "worker0").cast(Worker.hang)
            await asyncio.sleep(burst * rng.expovariate(1 / gap))

        self.heal()
        await self.until_all_end()

    async def with_nested_calls(self, node: Node) -> None:
        """Let more blocks than there are workers call their own pool."""

        async def nested(request: Request) -> None:
            pool = node.services.pool(Worker, "work", accept_timeout=self.rng.choice((5, 30, inf)))
            with suppress(ClusterError):
                async with pool.acquire():
                    await asyncio.sleep(0.1)
                    called = pool.call(Worker.work, request.number, 0)
                    await (asyncio.gather(called) if request.number % 2 else called)
            request.has_ended = True

        for _ in range(len(self.workers) + 1):
            self.requests.append(request := Request(len(self.requests), node, "work", 0, now()))
            self.on(node, partial(nested, request))
        await self.until_all_end()

    async def without_workers(self, node: Node) -> None:
        """Let each worker hang, stop or withdraw its offer, and then make calls with different ``accept_timeout``."""

        async def in_vain(request: Request, seconds: float) -> None:
            try:
                await node.services.pool(Worker, "work", accept_timeout=seconds).call(Worker.work, request.number, 0)
            except CallTimeout as error:
                request.executed = error.executed
            request.has_ended = True
            self.check("accept", now() < request.made_at + seconds + 2 * SLACK, f"{seconds} s were exceeded")

        for worker in self.workers:
            if worker.home in self.steady() and worker.idle_since < inf:
                self.on(worker.home, partial(self.end_worker, worker))
        await asyncio.sleep(SLACK)

        for seconds in self.rng.choices((1, 10, 40), k=30):
            self.requests.append(request := Request(len(self.requests), node, "work", 0, now()))
            self.on(node, partial(in_vain, request, seconds))
        await self.until_all_end()

    async def end_worker(self, worker: OldWorker) -> None:
        worker.idle_since = inf
        how = self.rng.choice(("hang", "stop", "withdraw"))
        if how == "hang":
            await worker.ref.cast(Worker.hang)
        elif how == "stop":
            await worker.home.stop(worker.ref)
        else:
            await worker.home.services.deregister(worker.home.kernel.find(worker.ref.address.to).name)

    async def run(self) -> dict[str, str]:
        self.names = sorted({*self.sizes, *self.callers, "spare"})
        conditions = Conditions(latency=self.latency, jitter=self.latency)
        async with SimCluster(self.names, app=self.app, conditions=conditions) as self.sim:
            await self.sim.settle(strict=True)
            watching = asyncio.create_task(self.watch())
            await self.under_load()
            if self.is_calm and not self.broken:
                await self.with_nested_calls(self.sim[self.callers[0]])
                await self.without_workers(self.sim[self.callers[-1]])
            await asyncio.sleep(13)  # a call that says "no" must not run later either
            watching.cancel()

            for request in self.requests:
                runs = self.runs[request.number]
                self.check("once", runs <= 1, f"the call {request.number} ran {runs} times")
                self.check("honest", not runs or request.executed != "no", f"the call {request.number} ran")
            self.check("waiting", "ends" in self.broken or not any(map(self.waiting, self.steady())), "calls are left")
        return self.broken


def violations(seed: int) -> list[str]:
    return [f"rule {rule}, {text}" for rule, text in simulate(Story(seed).run, seed=seed).items()]
