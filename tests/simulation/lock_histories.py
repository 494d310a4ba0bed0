"""Histories of locks under faults, and a checker that knows nothing of how locks work.

Some nodes take locks in registers that lose requests and answers, and deliver others late. The clock of each node has its own
speed. Nodes are stopped for up to three leases, and crash and start again. The code of the nodes is the product's, from
`Lock` down to the records; only the registers and the clocks are simulated.

The checker reads the history in the order in which it really happened: when a block began, when it wrote after its lock said
that it is held, and which writes a fence let in.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import Context
from dataclasses import dataclass, field
from math import inf
from types import TracebackType
from typing import Any, NamedTuple, TypeVar, TypeVarTuple

from clusterkit.errors import ClusterError, LockLost, NoQuorum, StaleToken
from clusterkit.locks.client import LockClient
from clusterkit.locks.fence import Fence
from clusterkit.locks.lock import Lock
from clusterkit.locks.registers import Registers, Versioned
from clusterkit.testing.loop import SimulationLoop
from clusterkit.testing.machine import Machine, here

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
LEASE = 1.0
TIMEOUT = 0.4  # seconds for one operation on a register
SECONDS = 15.0  # with faults
QUIET = 15.0  # seconds without faults, in which each node must get each lock
SIZES = {"report": 1, "gpu": 2}
JOBS = 6


class Event(NamedTuple):
    """What happened: ``enter``, ``write``, ``fenced``, ``made``, ``done`` or ``skipped``, in a block of a token."""

    what: str
    lock: str
    token: int
    node: str


class DriftingLoop(SimulationLoop):
    """A simulated loop on which the clock of each machine has its own speed. It also runs what servers do."""

    def __init__(self, seed: int) -> None:
        self._speeds: dict[str, float] = {}
        super().__init__(seed)
        self._served: set[asyncio.Task[None]] = set()

    def serve(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.create_task(work, context=self.wire)
        self._served.add(task)
        task.add_done_callback(self._served.discard)

    async def end_service(self) -> None:
        if self._served:
            await asyncio.wait(self._served)

    def speed(self) -> float:
        machine = here()
        if machine is None:
            return 1.0
        if machine.name not in self._speeds:
            self._speeds[machine.name] = random.Random(f"{self.seed}:{machine.name}").uniform(0.9, 1.1)
        return self._speeds[machine.name]

    def time(self) -> float:
        return self._now * self.speed()

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when / self.speed() + 1e-9, callback, *args, context=context)  # never early by rounding


class Channel:
    """The way of one node to where the registers are."""

    def __init__(self, loop: DriftingLoop, chance: random.Random) -> None:
        self._loop = loop
        self._chance = chance
        self.is_faulty = True
        self.is_cut_off = False

    async def send(self, work: Callable[[], Awaitable[T]]) -> T:
        """Have work done there, also while this node is stopped, and return its result."""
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


class OneServer:
    """Registers on one server."""

    seconds = SECONDS

    def __init__(self, loop: DriftingLoop) -> None:
        self.chance = random.Random(f"registers:{loop.seed}")
        self.state: dict[str, Versioned] = defaultdict(lambda: Versioned(0, None))
        self.is_faulty = True

    def registers(self, node: str, channel: Channel, dead: set[str]) -> Registers:
        return View(self, channel, dead)

    async def read(self, key: str) -> Versioned:
        return self.state[key]

    async def change(self, key: str, seen: Versioned, value: bytes | None) -> tuple[bool, Versioned]:
        current = self.state[key]
        if current.version != seen.version:
            return False, current
        self.state[key] = Versioned(current.version + 1, value)
        return not self.is_faulty or self.chance.random() > 0.02, self.state[
            key
        ]  # now and then it seems to have failed

    async def trouble(self) -> None:
        """Do nothing: this server does not fail."""

    async def aclose(self) -> None:
        pass


class View:
    """The registers of `OneServer` as one life of a node reaches them."""

    def __init__(self, server: OneServer, channel: Channel, dead: set[str]) -> None:
        self._server = server
        self._channel = channel
        self._dead = dead

    async def read(self, key: str) -> Versioned:
        return await self._channel.send(lambda: self._server.read(key))

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        return await self._channel.send(lambda: self._server.change(key, seen, value))

    async def keys(self, prefix: str, most: int) -> list[str]:
        return sorted(key for key, seen in self._server.state.items() if key.startswith(prefix) and seen.value)[:most]

    def has_ended(self, session: str) -> bool:
        return session in self._dead

    async def begin(self, session: str) -> None:
        pass

    async def end(self, session: str) -> None:
        pass

    async def aclose(self) -> None:
        pass


@dataclass
class Life:
    """One life of a node."""

    name: str
    machine: Machine
    channel: Channel
    client: LockClient | None = None
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class Owner:
    """What `Lock` needs of a node."""

    def __init__(self, client: LockClient) -> None:
        self._client = client
        self.entered: dict[tuple[asyncio.Task[Any] | None, str], Lock] = {}
        self.counters: Counter[str] = Counter()

    async def client(self) -> LockClient:
        return self._client

    def key(self, name: str) -> str:
        return f"lock/{name}"


class World:
    """Three nodes that take locks, and faults that the seed chooses."""

    def __init__(self, loop: DriftingLoop, place: Callable[[DriftingLoop], Any] = OneServer) -> None:
        self.loop = loop
        self.chance = random.Random(f"faults:{loop.seed}")
        self.place = place(loop)
        self.history: list[Event] = []
        self.faults: Counter[str] = Counter()
        self.fence = Fence()
        self.lives: dict[str, Life] = {}
        self.former: list[Life] = []
        self.dead: set[str] = set()  # sessions of crashed nodes, if the system knows of them
        self.is_over = False
        self.has_ended = False

    def note(self, what: str, lock: str, token: int, node: str) -> None:
        if not self.has_ended:  # then crashed nodes run once more, only to be cleaned up
            self.history.append(Event(what, lock, token, node))

    # -- nodes

    def start(self, name: str) -> None:
        life = self.lives[name] = Life(name, Machine(name), Channel(self.loop, self.chance))
        life.tasks.append(life.machine.spawn(self._live(life)))

    async def _live(self, life: Life) -> None:
        registers = self.place.registers(life.name, life.channel, self.dead)
        client = life.client = LockClient(life.name, registers, self._notify, lease=LEASE, timeout=TIMEOUT)
        owner, chance = Owner(client), random.Random(f"{self.loop.seed}:{life.name}:{len(self.former)}")
        for lock, size in SIZES.items():
            life.tasks += [life.machine.spawn(self._use(life.name, owner, lock, size, chance)) for _ in range(2)]
        life.tasks.append(life.machine.spawn(self._do_jobs(life.name, owner, chance)))

    def _notify(self, node: str, key: str, seen: Versioned) -> None:
        if (life := self.lives.get(node)) is not None and life.client is not None and self.chance.random() < 0.7:
            self.loop.call_later(0.002, life.client.look, key, seen, context=life.machine.context())

    async def _use(self, node: str, owner: Owner, name: str, size: int, chance: random.Random) -> None:
        while not self.is_over:
            wait = chance.choice([None, None, 0, 0.3])
            try:
                async with Lock(owner, name, size, wait) as lock:
                    self.note("enter", name, lock.token, node)
                    await self._write(node, lock, chance)
            except (ClusterError, OSError):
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
            try:
                lock.check()
            except LockLost:
                pass
            else:
                self.note("write", lock.name, token, node)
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
                        self.note("enter", name, lock.token, node)
                        await asyncio.sleep(chance.uniform(0, 1.5 * LEASE))
                        lock.check()
                        self.note("made", name, lock.token, node)
                        await lock.finish()
                        self.note("done", name, 0, node)
                        break
                except (ClusterError, OSError):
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
                match self.chance.choice(["stop", "stop", "cut off", "cut off", "crash", "place"]):
                    case "stop":
                        await self._during(life, self.loop.halt, self.loop.resume, life.machine)
                    case "cut off":
                        await self._during(life, self._cut, self._mend, life.channel)
                    case "crash":
                        self._crash(life)
                    case "place":
                        await self.place.trouble()
            self.place.is_faulty = False
            for life in self.lives.values():
                life.channel.is_faulty = False
            self.is_over = True
            await self._check_that_all_is_free()
        finally:
            await self._end()

    def _victim(self) -> str:
        """Choose a node: in most cases the one that got the only place of a lock last."""
        holders = [event.node for event in self.history if event.what == "enter" and event.lock == "report"]
        return holders[-1] if holders and self.chance.random() < 0.7 else self.chance.choice("abc")

    async def _during(self, life: Life, begin: Callable[..., object], end: Callable[..., object], what: object) -> None:
        self.faults[begin.__name__] += 1
        begin(what)
        await asyncio.sleep(self.chance.uniform(0, 3 * LEASE))
        end(what)

    @staticmethod
    def _cut(channel: Channel) -> None:
        channel.is_cut_off = True

    @staticmethod
    def _mend(channel: Channel) -> None:
        channel.is_cut_off = False

    def _crash(self, life: Life) -> None:
        self.faults["crash"] += 1
        self.loop.halt(life.machine)
        self.former.append(life)
        if self.chance.random() < 0.5 and life.client is not None and life.client._session is not None:
            self.dead.add(life.client._session.id)
        self.start(life.name)

    async def _check_that_all_is_free(self) -> None:
        """Take each lock on each node, now that nothing fails: whoever gave up must have left no trace."""
        for life in self.lives.values():
            for name, size in SIZES.items():
                await life.machine.run(self._take(life, name, size))

    async def _take(self, life: Life, name: str, size: int) -> None:
        assert life.client is not None
        async with asyncio.timeout(QUIET):
            while True:
                try:
                    async with Lock(Owner(life.client), name, size) as lock:
                        self.note("enter", name, lock.token, life.name)
                        return
                except NoQuorum:  # a voter that has just come back still asks the others
                    await asyncio.sleep(0.1)

    async def _end(self) -> None:
        self.is_over = self.has_ended = True
        for life in self.former:
            life.channel.is_cut_off = True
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


def find_faults(history: list[Event]) -> Iterator[str]:
    """Yield what is wrong with a history."""
    yield from _find_double_jobs(history)
    yield from _find_old_writes(history)
    entered: dict[str, list[tuple[int, int]]] = defaultdict(list)  # by lock: tokens, and where their blocks began
    last_write: dict[tuple[str, int], int] = {}
    for place, (what, lock, token, _) in enumerate(history):
        if what == "enter":
            entered[lock].append((token, place))
        elif what == "write":
            last_write[lock, token] = place
    for lock, blocks in entered.items():
        tokens = [token for token, _ in blocks]
        size = SIZES.get(lock, 1)
        if len(set(tokens)) < len(tokens) or (size == 1 and tokens != sorted(tokens)):
            yield f"tokens of {lock} went back: {tokens}"
        for number, (token, began) in enumerate(blocks):
            beside = [other for other, _ in blocks[:number] if last_write.get((lock, other), 0) > began]
            if len(beside) >= size:
                yield f"{lock} had token {token} beside {beside}"


def _find_double_jobs(history: list[Event]) -> Iterator[str]:
    made: set[str] = set()
    done: set[str] = set()
    for what, lock, _, node in history:
        if what == "made":
            made.add(lock)
        elif what == "done":
            done.add(lock)
        elif what == "enter" and lock in done:
            yield f"{node} did {lock} again"
        elif what == "skipped" and lock not in made:
            yield f"{node} did not do {lock}, which was not done"


def _find_old_writes(history: list[Event]) -> Iterator[str]:
    highest: Counter[str] = Counter()
    for what, lock, token, _ in history:
        if what == "fenced":
            if token < highest[lock]:
                yield f"the fence of {lock} let token {token} in after {highest[lock]}"
            highest[lock] = token


def simulate_locks(seed: int, place: Callable[[DriftingLoop], Any] = OneServer) -> World:
    """Run one history."""
    loop = DriftingLoop(seed)
    with asyncio.Runner(loop_factory=lambda: loop) as runner:

        async def main() -> World:
            world = World(loop, place)
            await world.run()
            return world

        return runner.run(main())
