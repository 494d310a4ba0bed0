"""Generates histories of locks under faults, for `tests.support.lock_checker`.

Several nodes take locks in registers that lose some requests and replies and deliver others late. Each incarnation of a
node has a clock with its own speed and origin. Nodes are paused for up to three leases, are cut off, and crash and
restart. The nodes run the product's code, from `Lock` down to the registers of each back end: see `lock_backends` and
`lock_voters`.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from itertools import count
from math import inf
from types import TracebackType
from typing import Any, TypeVar, TypeVarTuple

from clusterkit.errors import ClusterError, LockLost, NoQuorum, StaleToken
from clusterkit.services.locks.client import LockClient
from clusterkit.services.locks.fence import Fence
from clusterkit.services.locks.lock import Lock
from clusterkit.services.locks.registers import Versioned
from clusterkit.testing.loop import SimulationLoop
from clusterkit.testing.machine import Machine, here
from tests.support.lock_checker import SIZES, Access, Event, RecordingRegisters

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
LEASE = 1.0
TIMEOUT = 0.4  # seconds for one operation on a register
SECONDS = 15.0  # with faults
QUIET = 15.0  # seconds without faults, in which each node must get each lock
JOBS = 6


class DriftingLoop(SimulationLoop):
    """A simulated loop on which the clock of each machine has its own speed. It also runs what servers do."""

    def __init__(self, seed: int) -> None:
        self._clocks: dict[Machine | None, tuple[float, float]] = {None: (1.0, 0.0)}
        super().__init__(seed)
        self._served: set[asyncio.Task[None]] = set()

    def serve(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.create_task(work, context=self.wire)
        self._served.add(task)
        task.add_done_callback(self._served.discard)

    async def end_service(self) -> None:
        if self._served:
            await asyncio.wait(self._served)

    def _clock(self) -> tuple[float, float]:
        """Return the speed and the origin of the clock of the machine that runs now."""
        machine = here()
        if machine not in self._clocks:
            chance = random.Random(f"{self.seed}:{len(self._clocks)}")
            self._clocks[machine] = chance.choice([0.88, 1.0, 1.12]), chance.uniform(0, 100)
        return self._clocks[machine]

    def time(self) -> float:
        speed, origin = self._clock()
        return origin + self._now * speed

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        speed, origin = self._clock()
        due = (when - origin) / speed + 1e-9  # never early by rounding
        return super().call_at(due, callback, *args, context=context)


class Channel:
    """The network path from one node to the registers."""

    def __init__(self, loop: DriftingLoop, chance: random.Random) -> None:
        self._loop = loop
        self._chance = chance
        self.is_faulty = chance.random() < 0.6  # a node with a good network takes a lock over at the first moment
        self.is_cut_off = False

    async def send(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run work at the registers, even while this node is paused, and return its result."""
        if self.is_cut_off:
            raise OSError("no way")
        answer: asyncio.Future[T] = self._loop.create_future()
        there, back = (_fate(self._chance, faulty=self.is_faulty) for _ in range(2))

        async def serve() -> None:
            try:
                result, error = await work(), None
            except Exception as caught:
                result, error = None, caught
            if back < inf:
                self._loop.call_later(back, deliver, result, error, context=self._loop.wire)

        def deliver(result: Any, error: Exception | None) -> None:
            if not answer.done():
                answer.set_result(result) if error is None else answer.set_exception(error)

        if there < inf:
            self._loop.call_later(there, lambda: self._loop.serve(serve()), context=self._loop.wire)
        return await answer


def _fate(chance: random.Random, *, faulty: bool) -> float:
    """Return how long a message takes: now and then it is lost, or late."""
    dice = chance.random() if faulty else 1.0
    return inf if dice < 0.03 else 3 * LEASE * chance.random() ** 2 if dice < 0.13 else chance.uniform(0.001, 0.01)


@dataclass
class Life:
    """One incarnation of a node."""

    name: str
    machine: Machine
    channel: Channel
    client: LockClient | None = None
    blocks: list[Lock] = field(default_factory=list)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class Owner:
    """What `Lock` needs of a node."""

    def __init__(self, client: LockClient, prefixes: tuple[str, ...] = ("lock/",)) -> None:
        self._client = client
        self._prefixes = prefixes
        self.entered: dict[tuple[asyncio.Task[Any] | None, str], Lock] = {}
        self.counters: Counter[str] = Counter()

    async def prepare(self, deadline, once) -> LockClient:
        return self._client

    def keys(self, name: str) -> list[str]:
        return [prefix + name for prefix in self._prefixes]


class World:
    """Three nodes that take locks, and faults that the seed chooses."""

    def __init__(self, loop: DriftingLoop, place: Callable[[DriftingLoop], Any]) -> None:
        self.loop = loop
        self.chance = random.Random(f"faults:{loop.seed}")
        self.place = place(loop)
        self.history: list[Event] = []
        self.accesses: list[Access] = []
        self.tick = count().__next__
        self._renewals: dict[str, asyncio.Event] = defaultdict(asyncio.Event)  # set when a node sends one
        self.faults: Counter[str] = Counter()
        self.fence = Fence()
        self.lives: dict[str, Life] = {}
        self.former: list[Life] = []
        self.dead: set[str] = set()  # sessions of crashed nodes, if the system knows of them
        self.is_over = False
        self.has_ended = False
        self.is_stuck = False

    def note(self, what: str, lock: str, token: int, node: str) -> None:
        if SIZES.get(lock, 1) > 1 and hasattr(self.place, "prefixes") and self.place.prefixes(node) == ("lock/home/",):
            token = -token  # each ring numbers the holders of a semaphore by itself
        if not self.has_ended:  # then crashed nodes run once more, only to be cleaned up
            self.history.append(Event(what, lock, token, node))

    def note_access(self, access: Access) -> None:
        if not self.has_ended and not hasattr(self.place, "prefixes"):  # a database rewrites the values
            self.accesses.append(access)
        if access.key.startswith("session/") and access.value and access.returned == inf:
            self._renewals[access.key.split("/")[1]].set()

    @contextmanager
    def _inside(self, node: str, lock: Lock) -> Iterator[None]:
        """Note that a block begins. All others try to write now, also on stopped nodes: no overlap is too short to be seen."""
        self.note("enter", lock.name, lock.token, node)
        for life in self.lives.values():
            for other in life.blocks:
                life.machine.context().run(self._try_write, life.name, other)
        blocks = self.lives[node].blocks
        blocks.append(lock)
        try:
            yield
        finally:
            blocks.remove(lock)

    def _try_write(self, node: str, lock: Lock) -> None:
        with suppress(LockLost):
            lock.check()
            self.note("write", lock.name, lock.token, node)

    # -- nodes

    def start(self, name: str) -> None:
        life = self.lives[name] = Life(name, Machine(name), Channel(self.loop, self.chance))
        life.tasks.append(life.machine.spawn(self._live(life)))

    async def _live(self, life: Life) -> None:
        registers = self.place.registers(life.name, life.channel, self.dead)
        registers = RecordingRegisters(registers, f"{life.name}{len(self.former)}", self.tick, self.note_access)
        life.client = LockClient(life.name, registers, self._notify, lease=LEASE, timeout=TIMEOUT)
        owner, chance = self._owner(life), random.Random(f"{self.loop.seed}:{life.name}:{len(self.former)}")
        for lock, size in SIZES.items():
            life.tasks += [life.machine.spawn(self._use(life.name, owner, lock, size, chance)) for _ in range(2)]
        life.tasks.append(life.machine.spawn(self._do_jobs(life.name, owner, chance)))

    def _owner(self, life: Life) -> Owner:
        assert life.client is not None
        return Owner(life.client, *([self.place.prefixes(life.name)] if hasattr(self.place, "prefixes") else []))

    def _notify(self, node: str, key: str, seen: Versioned) -> None:
        if (life := self.lives.get(node)) is not None and life.client is not None and self.chance.random() < 0.7:
            self.loop.call_later(0.002, life.client.look, key, seen, context=life.machine.context())

    async def _use(self, node: str, owner: Owner, name: str, size: int, chance: random.Random) -> None:
        while not self.is_over:
            wait = chance.choice([None, None, 0, 0.3])
            try:
                async with Lock(owner, name, size, wait) as lock:
                    with self._inside(node, lock):
                        await self._write(node, lock, chance)
                        if self.lives[node].channel.is_cut_off and chance.random() < 0.5:
                            await asyncio.sleep(2 * LEASE)  # until it is lost
            except ClusterError, OSError:
                pass
            await asyncio.sleep(chance.uniform(0, 0.2))

    async def _write(self, node: str, lock: Lock, chance: random.Random) -> None:
        token, is_stubborn = lock.token, chance.random() < 0.2
        for _ in range(chance.choice([0, 1, 4, 16])):  # some blocks last for over a lease
            try:
                await asyncio.sleep(chance.uniform(0, 0.25))
            except asyncio.CancelledError:
                if not is_stubborn:
                    raise
            self._try_write(node, lock)
            if SIZES.get(lock.name) == 1:
                try:
                    with self.fence.admit(lock.name, token):
                        self.note("fenced", lock.name, token, node)
                except StaleToken:
                    self.faults["refused by the fence"] += 1

    async def _do_jobs(self, node: str, owner: Owner, chance: random.Random) -> None:
        for number in range(JOBS):
            name = f"job {number}"
            while not self.is_over:
                lock = Lock(owner, name)
                try:
                    if not await lock.enter(once=True):
                        self.note("skipped", name, 0, node)
                        break
                    async with _Entered(lock):
                        with self._inside(node, lock):
                            await asyncio.sleep(chance.uniform(0, 1.5 * LEASE))
                        lock.check()
                        self.note("made", name, lock.token, node)
                        await lock.finish()
                        self.note("done", name, 0, node)
                        break
                except ClusterError, OSError:
                    await asyncio.sleep(0.05)
            await asyncio.sleep(chance.uniform(0, 2.0))

    # -- faults

    async def run(self) -> None:
        for name in "abc":
            self.start(name)
        try:
            while self.loop.time() < self.place.seconds:
                await asyncio.sleep(self.chance.uniform(0.2, 2.0))
                life = self.lives[self._victim()]
                match self.chance.choice(["stop", "stall", "cut off", "crash", "place", "place"]):
                    case "stop":
                        await self._during(life, self.loop.halt, self.loop.resume, life.machine)
                    case "cut off":
                        await self._during(life, self._cut, self._mend, life.channel)
                    case "stall":
                        await self._stall(life)
                    case "crash":
                        self.crash(self.chance.choice([life, *self.lives.values()]))
                    case "place":
                        await self.place.trouble(self)
            for life in self.lives.values():
                await life.machine.run(self._give_up(life))
            self.place.is_faulty = False
            for life in self.lives.values():
                life.channel.is_faulty = False
            self.is_over = True
            await self._check_that_all_is_free()
        except TimeoutError:
            self.is_stuck = True
        finally:
            await self._end()

    def _victim(self) -> str:
        """Choose a node, usually the latest holder of an exclusive lock."""
        holders = [event.node for event in self.history if event.what == "enter" and event.lock == "report"]
        return holders[-1] if holders and self.chance.random() < 0.7 else self.chance.choice("abc")

    async def _during(self, life: Life, begin: Callable[..., object], end: Callable[..., object], what: object) -> None:
        self.faults[begin.__name__] += 1
        begin(what)
        await asyncio.sleep(self.chance.uniform(0, 3 * LEASE))
        end(what)

    async def _stall(self, life: Life) -> None:
        """Stop a node while its renewal is on its way, so that it reads the answer late, and then cut it off."""
        self._renewals[life.name].clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._renewals[life.name].wait(), LEASE)
        self.loop.halt(life.machine)
        await asyncio.sleep(self.chance.uniform(0.3, 0.6) * LEASE)
        if self.chance.random() < 0.3:  # a node that has begun to count its silence
            self.crash(self.chance.choice([each for each in self.lives.values() if each is not life]))
        self.loop.resume(life.machine)
        await self._during(life, self._cut, self._mend, life.channel)

    @staticmethod
    def _cut(channel: Channel) -> None:
        channel.is_cut_off = True

    @staticmethod
    def _mend(channel: Channel) -> None:
        channel.is_cut_off = False

    def crash(self, life: Life) -> None:
        self.faults["crash"] += 1
        self.loop.halt(life.machine)
        self.former.append(life)
        if self.chance.random() < 0.5 and life.client is not None and life.client._session is not None:
            self.dead.add(life.client._session.id)
        self.start(life.name)

    async def _give_up(self, life: Life) -> None:
        """Cancel a request for a lock that nobody else changes, perhaps while it is on its way."""
        assert life.client is not None
        with suppress(ClusterError, OSError):
            async with asyncio.timeout(self.chance.uniform(0.01, 0.03)), Lock(self._owner(life), f"of {life.name}"):
                pass

    async def _check_that_all_is_free(self) -> None:
        """Take each lock on each node after the faults, to check that abandoned requests left nothing behind."""
        for life in self.lives.values():
            for name, size in (*SIZES.items(), (f"of {life.name}", 1)):
                await life.machine.run(self._take(life, name, size))

    async def _take(self, life: Life, name: str, size: int) -> None:
        assert life.client is not None
        async with asyncio.timeout(QUIET):
            while True:
                try:
                    async with Lock(self._owner(life), name, size) as lock:
                        self.note("enter", name, lock.token, life.name)
                        return
                except NoQuorum:  # a voter that has just come back still asks the others
                    await asyncio.sleep(0.1)

    async def _end(self) -> None:
        self.is_over = self.has_ended = True
        for life in (*self.former, *self.lives.values()):
            life.channel.is_cut_off = True  # so all sessions end, even with a rule taken out
            self.loop.resume(life.machine)
        for life in (*self.former, *self.lives.values()):
            self.loop.resume(life.machine)
            for task in life.tasks:
                task.cancel()
            await asyncio.wait(life.tasks)
            if life.client is not None:
                await life.machine.run(life.client.aclose())
        await self.place.aclose()
        await self.loop.end_service()


class _Entered:
    """The block of a lock that `Lock.enter` has taken."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._lock.__aexit__(kind, error, trace)


def simulate_locks(seed: int, place: Callable[[DriftingLoop], Any]) -> World:
    """Run one history."""
    loop = DriftingLoop(seed)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:

        async def main() -> World:
            world = World(loop, place)
            await world.run()
            return world

        return runner.run(main())
