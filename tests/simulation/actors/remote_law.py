"""Drawn programs of `Node.start_on` and `Services.pool`, on four simulated nodes. Three seeds of four also draw faults.

Steps are often only a part of a round trip apart. In the end all paths heal, all nodes resume, and 70 seconds pass. Then:

- An actor runs only if its start has returned, and its owner or its starter's node runs. Detached ones are exempt.
- An owner is told exactly once of each actor that is gone. It is never told of one that runs, that it has unlinked, or
  whose start has raised.
- Without faults, no actor stops without a cause, an owner gets the real reason, and ``per_actor`` holds.
- A call runs at most ``1 + repeat`` times. Whatever raises with ``executed="no"`` has not run.
- Every call, start and stop ends, and a stop that returns has stopped its actor.
- Without faults, a last start and a last call of a pool succeed.
- Once the remaining actors are stopped, no actor, monitor, task or count of the library is left.
"""

import asyncio
import logging
import random
from collections import Counter, defaultdict
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

from clusterkit import CallError, ClusterError, Exit, GenServer, Node, NoQuorum, Ref, Stop, call, deadline
from clusterkit.testing import Conditions, SimCluster, simulate

NAMES = "abcd"
PAUSES = (0, 0, 0.001, 0.003, 0.006, 0.012, 0.02, 0.05, 0.3, 1, 4)


@dataclass
class Start:
    """What is known of one start."""

    caller: Node
    owner: "Unit | None"
    detached: bool
    unit: "Unit | None" = None  # from when its init begins
    ref: Ref | None = None  # if the start has returned
    error: BaseException | None = None
    unlinked: bool = False
    cause: str = ""  # the reason for which the program has first ended it
    told: tuple[str, ...] = ()


class World:
    """The program of one seed. It reads the actors' objects directly, and changes them only on their own nodes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.has_faults = seed % 4 != 0
        self.starts: list[Start] = []
        self.wrong: list[str] = []
        self.tasks: list[tuple[Node, asyncio.Task]] = []
        self.drivers: list[asyncio.Task] = []
        self.runs, self.busy, self.items = Counter(), defaultdict(list), 0
        self.allowed: dict[int, int] = {}  # how often each call that has ended may have run
        self.nodes: list[Node] = []
        self.abandoned: set[int] = set()  # calls that have ended or may time out, and so no longer occupy their worker
        self.per_actor = self.rng.choice((1, 1, 3))
        self.paused: set[str] = set()
        self.changing: set[str] = set()  # nodes that start or stop

    def check(self, holds: object, text: str) -> None:
        if not holds:
            self.wrong.append(text)

    def runs_on(self, unit: "Unit | None") -> bool:
        return unit is not None and unit._clusterkit_process is not None and unit.home in self.sim.running

    def on(self, node: Node, work, cancel_after: float | None = None) -> None:
        """Run a coroutine function as a task of a node."""

        async def begin() -> None:
            self.tasks.append((node, task := asyncio.create_task(work())))
            if cancel_after is not None:
                asyncio.get_running_loop().call_later(cancel_after, task.cancel)

        self.drive(lambda: self.sim.run(node.id.name, begin()) if node in self.sim.running else asyncio.sleep(0))

    def drive(self, work) -> None:
        async def run() -> None:
            with suppress(ClusterError):
                await work()

        self.drivers.append(asyncio.create_task(run()))

    def maybe_cancel(self) -> float | None:
        return self.rng.choice(PAUSES) if self.rng.random() < 0.25 else None

    # -- starts

    async def start(self, caller: Node, owner: "Unit | None") -> None:
        rng, number = self.rng, len(self.starts)
        self.starts.append(start := Start(caller, owner, owner is None and rng.random() < 0.15))
        mode = rng.choice(["plain"] * 6 + ["nested"] * 3 + ["fails", "refused", "no quorum", "ends", "crashes"])
        kind = rng.choice((Unit, Trapping, Trapping))
        factory = partial(kind, number, mode, rng.choice((0, 0, 0, 0.01, 0.5, 7)), rng.choice((0, 0, 0.02, 1)))
        name = f"unit-{number}" if start.detached else rng.choice((None, None, None, "shared"))
        try:
            start.ref = await caller.start_on(
                rng.choice(NAMES),
                factory,
                name=name,
                owner=owner,
                detached=start.detached,
                timeout=rng.choice((0.01, 5, 60, 60)),
            )
        except BaseException as error:
            start.error = error
            is_expected = isinstance(error, ClusterError | OSError | RuntimeError | asyncio.CancelledError)
            self.check(is_expected, f"a start raised {error!r}")
            if not isinstance(error, Exception):
                raise

    async def stop(self, node: Node, start: Start) -> None:
        start.cause = start.cause or "wanted"
        with suppress(ClusterError):
            await node.stop(start.ref, "wanted")
            self.check(not self.runs_on(start.unit), "a stop has returned, but the actor runs")

    async def end(self, start: Start, reason: str) -> None:
        start.cause = start.cause or reason
        with suppress(ClusterError):
            await start.ref.send(reason)

    async def unlink(self, start: Start) -> None:
        if self.runs_on(start.owner) and self.runs_on(start.unit) and not start.told:
            start.unlinked = True
            start.owner.unlink(start.ref)

    # -- pools

    async def pool_call(self, node: Node) -> None:
        rng, item = self.rng, self.items
        self.items += 1
        repeat, seconds = rng.choice((0, 0, 1, 2)), rng.choice((0, 0.01, 0.1, 0.1, 1, 6))
        mode = rng.choice(["plain"] * 8 + ["raises", "refused", "stops"] * self.has_faults)
        pool = node.services.pool(Worker, "work", per_actor=self.per_actor, accept_timeout=rng.choice((1, 30)))
        timeout = rng.choice((5, 5, 5, 0.05))
        pool = pool.with_(repeat=repeat, timeout=timeout)
        arguments = item, node.id.name, seconds, mode
        if seconds + 0.1 > timeout:
            self.abandoned.add(item)
        try:
            with deadline(rng.choice(PAUSES)) if rng.random() < 0.15 else nullcontext():
                if rng.random() < 0.15:
                    async with pool.acquire() as ref:
                        result = await ref.call(Worker.work, *arguments)
                else:
                    result = await pool.call(Worker.work, *arguments)
            self.check(result == item, "a call got the result of another")
        except BaseException as error:
            self.abandoned.add(item)
            is_expected = isinstance(error, (CallError, KeyError, asyncio.CancelledError)) or node.kernel.links.leaving
            self.check(is_expected, f"a call raised {type(error).__name__}")
            if getattr(error, "executed", "") == "no":
                repeat = -1
            if not isinstance(error, Exception):
                raise
        finally:
            self.allowed[item] = 1 + repeat

    # -- steps

    def step(self) -> None:
        rng, nodes = self.rng, [node for node in self.sim.running if node.id.name not in self.changing]
        if not nodes:
            return
        node, draw = rng.choice(nodes), rng.random()
        live = [start for start in self.starts if start.ref is not None and self.runs_on(start.unit)]
        chosen = rng.choice(live) if live else None
        if draw < 0.15 or chosen is None:
            self.on(node, partial(self.start, node, None), self.maybe_cancel())
        elif draw < 0.45:
            for _ in range(rng.choice((1, 1, 4))):
                self.on(chosen.unit.home, partial(self.start, chosen.unit.home, chosen.unit), self.maybe_cancel())
        elif draw < 0.52:
            self.on(chosen.caller, partial(self.stop, chosen.caller, chosen), self.maybe_cancel())
        elif draw < 0.59:
            self.on(chosen.caller, partial(self.end, chosen, rng.choice(("normal", "crash"))))
        elif draw < 0.62:
            self.on(chosen.caller, partial(self.unlink, chosen))
        elif draw < 0.78:
            for _ in range(rng.choice((1, 3, 10))):
                self.on(node, partial(self.pool_call, node), self.maybe_cancel())
        elif self.has_faults:
            self.fault(node.id.name)

    def fault(self, name: str) -> None:
        rng, sim = self.rng, self.sim
        others = [other for other in NAMES if other != name]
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
        elif kind == "kill" and len(sim.running) > 2:
            self.paused.discard(name)
            sim.crash(name, reset=rng.random() < 0.5)
        elif kind == "close" and len(sim.running) > 2:
            self.change(name, sim.stop)
        elif kind == "return":
            for absent in sorted(set(NAMES) - {node.id.name for node in sim.running} - self.changing):
                self.change(absent, sim.start)

    def change(self, name: str, how) -> None:
        async def run() -> None:
            try:
                await how(name)
            finally:
                self.changing.discard(name)

        self.changing.add(name)
        self.drive(run)

    def heal(self) -> None:
        self.sim.heal()
        while self.paused:
            self.sim.resume(min(self.paused))
            self.paused.remove(min(self.paused))

    # -- the law

    async def run(self) -> list[str]:
        latency = self.rng.choice((0.0005, 0.003, 0.01))
        async with SimCluster(NAMES, app=app, conditions=Conditions(latency=latency, jitter=latency)) as self.sim:
            for _ in range(60):
                self.step()
                await asyncio.sleep(self.rng.choice(PAUSES))
            self.heal()
            await asyncio.sleep(70)
            self.check_actors()
            self.check_calls()
            if not self.has_faults:
                await self.sim.run("a", self.check_progress(self.sim["a"]))
            for start in self.starts:
                if self.runs_on(start.unit):
                    self.drive(partial(self.sim.run, start.unit.home.id.name, start.unit.home.stop(start.unit.ref)))
            await asyncio.sleep(10)
            self.check_leaks()
        return self.wrong

    async def check_progress(self, node: Node) -> None:
        try:
            await node.stop(await node.start_on("b", Worker))
            await node.services.pool(Worker, "work").call(Worker.work, self.items, node.id.name, 0, "plain")
        except ClusterError as error:
            self.check(False, f"in calm times, a start or a call raised {error!r}")

    def check_actors(self) -> None:
        for start in self.starts:
            is_running, has_owner = self.runs_on(start.unit), self.runs_on(start.owner)
            is_held = has_owner if start.owner is not None else start.caller in self.sim.running
            self.check(not is_running or start.detached or (start.ref and is_held), "an actor is left behind")
            self.check(len(start.told) <= 1, "an owner was told twice")
            self.check(not (start.told and is_running), "an owner was told, but the actor runs")
            self.check(
                getattr(start.error, "executed", "") != "no" or start.unit is None, 'a start says "no", but init ran'
            )
            if start.ref is None or is_running:
                continue
            if has_owner and start.owner.trap_exit and not start.unlinked:
                self.check(start.told, "an owner was not told")
            if self.has_faults:
                continue
            has_lost = not start.unit.trap_exit and any(it.owner is start.unit and it.ref for it in self.starts)
            self.check(start.cause or has_lost or not is_held, "an actor stopped without a cause")
            self.check(not {"noproc", "noconnection"} & {*start.told}, "an owner got a wrong reason")
            if has_owner and not start.owner.trap_exit and not start.unlinked:
                self.check(start.unit.reason == "normal", "an owner without trap_exit has survived a failure")

    def check_calls(self) -> None:
        for item, count in self.runs.items():
            allowed = self.allowed.get(item, 3)
            self.check(count <= allowed, "a call ran too often" if allowed else 'a call says "no", but it ran')
        for node, task in self.tasks:
            self.check(task.done() or node not in self.sim.running, "a call, start or stop has not ended")
            if task.done() and not task.cancelled() and task.exception() is not None:
                self.check(node not in self.sim.running, f"a task raised {task.exception()!r}")

    def check_leaks(self) -> None:
        for node in self.sim.running:
            left = {info.kind for info in node.inspect()} & {"Unit", "Trapping", "Tether"}
            self.check(not left, f"actors are left: {sorted(left)}")
            starter = node._actors.get("clusterkit.starter")
            self.check(not starter.actor._started, "the starter still knows an actor")
            self.check(not starter.background.tasks, "the starter still has tasks")
            # A node keeps all monitors of a dead member until its removal.
            for link, peer in node.kernel.monitors._peers.items():
                self.check(not (peer.ours or peer.linked or (peer.theirs and not link.down)), "a monitor is left")
            self.check(not node.services._pools.queues, "a pool still counts calls")


world: World


class Unit(GenServer):
    """An actor that is started remotely, and may own others."""

    reason: object = None

    def __init__(self, number: int, mode: str, init: float, terminate: float) -> None:
        self.start, self.mode, self.seconds = world.starts[number], mode, (init, terminate)

    async def init(self) -> None:
        self.start.unit, self.home = self, next(node for node in world.nodes if node.kernel is self.node.kernel)
        await asyncio.sleep(self.seconds[0])
        if self.mode == "nested":
            await world.start(self.home, self)
        elif self.mode == "fails":
            raise OSError("no device")
        elif self.mode == "no quorum":
            raise NoQuorum("the store is away", executed="no")
        elif self.mode == "refused":
            await self.node.ref(Worker, "missing").call(Worker.work, -1, "", 0, "plain")
        elif self.mode != "plain":
            self.start.cause = "normal" if self.mode == "ends" else "crash"
            self.continue_with(self.start.cause)

    async def handle_continue(self, reason: object) -> None:
        await self.handle_info(reason)

    async def handle_info(self, info: object) -> None:
        if not isinstance(info, Exit):
            raise Stop if info == "normal" else ArithmeticError("on purpose")
        found = [start for start in world.starts if start.owner is self and start.ref == info.ref]
        world.check(found, "an owner was told of a start that has not returned")
        for start in found:
            start.told += (info.reason,)

    async def terminate(self, reason: object) -> None:
        self.reason = reason
        await asyncio.sleep(self.seconds[1])


class Trapping(Unit):
    trap_exit = True


class Worker(GenServer):
    @call(concurrent=True)
    async def work(self, item: int, caller: str, seconds: float, mode: str) -> int:
        world.runs[item] += 1
        world.busy[caller, self].append(item)
        if not world.has_faults:
            awaited = set(world.busy[caller, self]) - world.abandoned
            world.check(len(awaited) <= world.per_actor, "a worker got more than per_actor calls")
        try:
            await asyncio.sleep(seconds)
        finally:
            world.busy[caller, self].remove(item)
        if mode == "raises":
            raise KeyError(item)
        if mode == "refused":
            await self.node.ref(Worker, "missing").call(Worker.work, -1, "", 0, "plain")
        if mode == "stops" and item % 3 == 0:
            await self.node.stop(self.ref, drain=False)  # its offer remains
            await asyncio.sleep(1)
        return item


async def app(node: Node) -> None:
    world.nodes.append(node)
    node.allow_start(Unit, Trapping, Worker)
    await node.start(Worker(), name="worker")
    await node.services.register("worker", "work")


class Errors(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        world.check("on purpose" in record.getMessage(), f"an error was logged: {record.getMessage()[:150]}")


def violations(seed):
    global world
    world, logger, errors = World(seed), logging.getLogger("clusterkit"), Errors(logging.ERROR)
    with patch.object(logger, "handlers", [errors]), patch.object(logger, "propagate", False):
        return sorted(set(simulate(world.run, seed=seed)))
