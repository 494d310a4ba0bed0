"""Simulation scenario for the store: members read and write a few keys while some crash, pause, are cut off or move.

`broken_promises` returns one sentence for each violated rule:

- Each key is linearizable. So no acknowledged write is lost, no value is invented, and no deleted value returns.
- After the faults end, each partition has a leader and all its replicas again, and each member can write and read.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random

import pytest

from clusterkit import ClusterError, Config, Conflict, Node, StoreError
from clusterkit.runtime import in_thread, now, rng
from clusterkit.services.store import ring
from clusterkit.services.store.protocol.entries import StoreEntry
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.replication.journal import Journal, _error_of
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.store import Store
from clusterkit.testing.history import History, Operation
from clusterkit.testing.linearizability import Register, linearizable
from clusterkit.testing.machine import here
from clusterkit.testing.path import Conditions
from clusterkit.testing.sim_cluster import SimCluster

KEYS = ("ada", "bob", "eve")
TIMEOUT = 3.0
CONFIG = Config(call_timeout=TIMEOUT, watchdog=None)
MISSING = -1


class SimDisk:
    """What a member has on disk, which outlives it. A test can make it slow, let it hang, or fill it up."""

    def __init__(self, name: str) -> None:
        self.replica = f"{name}/d0000{ord(name[0]):04x}"
        self.clock = 0.0
        self.entries: dict[tuple[int, str], StoreEntry] = {}
        self.headers: dict[int, Header] = {}
        self.latency = (0.0, 0.0)
        """The least and the most seconds that a transaction takes."""
        self.hangs = self.is_full = False

    def heal(self) -> None:
        self.latency, self.hangs, self.is_full = (0.0, 0.0), False, False

    async def take_time(self) -> None:
        """Wait for as long as half of a transaction takes. A crash may come before or after the write."""
        if self.latency[1]:
            await asyncio.sleep(rng("latency").uniform(*self.latency) / 2)
        while self.hangs:
            await asyncio.sleep(0.1)

    def load(self) -> dict[int, Replica]:
        """Return the copies as they were written last."""
        copies: dict[int, Replica] = {}
        for part, (promised, status, before, changes) in self.headers.items():
            replica = copies[part] = Replica()
            entries = {key: entry for (its, key), entry in self.entries.items() if its == part}
            replica.replace(entries, status, before, changes)
            replica.promised = promised
        return copies

    def write(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> None:
        """Write atomically."""
        if self.is_full:
            raise StoreError(f"no space left for {self.replica}", reason="full")
        for place, entry in entries.items():
            if entry is None:
                self.entries.pop(place, None)
            else:
                self.entries[place] = entry
        for part, header in headers.items():
            former = self.headers.get(part)
            if former is not None and former.status.last == header.before:
                kept = header._replace(before=former.before, changes=(*former.changes, *header.changes))
            else:
                kept = header
            self.headers[part] = kept
        self.clock = clock

    def pack(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> Callable[[], None]:
        """Return the function that performs the write."""
        return partial(self.write, entries, headers, clock)

    def close(self) -> None:
        """Leave everything as it is."""


@dataclass(slots=True)
class Evidence:
    """The faults of the members, and the results that clients saw."""

    history: History = field(default_factory=History)
    faults: list[str] = field(default_factory=list)
    is_over: bool = False
    keys: tuple[str, ...] = KEYS
    pace: float = 0.4
    """The longest pause of a client, in seconds."""
    stuck: list[str] = field(default_factory=list)
    """What had not recovered a minute after all faults."""


async def members_that_fail() -> Evidence:
    """Crash, pause and cut off members that have disks, while the same members keep the replicas."""
    evidence, chance = Evidence(), rng("faults")
    with disks_for("abcde"):
        async with _cluster(chance, "abcde"[: chance.choice((3, 3, 4, 5))]) as sim:

            async def befall() -> None:
                for _ in range(4):
                    await asyncio.sleep(2 * chance.random())
                    await _fail(sim, evidence, chance, 6 * chance.random() ** 2)

            await play(sim, evidence, sim.names, befall)
    return evidence


async def leaders_that_are_cut_off() -> Evidence:
    """Let clients go on with one key while its leader loses one of its followers, and then both, again and again."""
    evidence, chance = Evidence(keys=KEYS[:1], pace=0.05), rng("faults")
    async with SimCluster("abc", config=CONFIG, conditions=Conditions(0.01, 0.01)) as sim:

        async def befall() -> None:
            for _ in range(3):
                await asyncio.sleep(0.3 + 0.3 * chance.random())
                leader = next((node.id.name for node in sim.running if _leads(node)), "a")
                first, second = chance.sample([name for name in sim.names if name != leader], 2)
                sim.partition(leader, first, reset=True)
                await asyncio.sleep(chance.choice((0.2, 2.0)) * chance.random())
                sim.partition(leader, second, reset=chance.random() < 0.7)
                await asyncio.sleep(0.5 + 2 * chance.random())
                sim.heal()

        await play(sim, evidence, sim.names, befall)
    return evidence


def _leads(node: Node) -> bool:
    return bool((holding := node.store.holding()) and holding.partitions_led)


async def members_that_move() -> Evidence:
    """Let members without disks join, leave, lose their memory and be cut off, so that replicas keep moving."""
    evidence, chance, names = Evidence(), rng("faults"), "abcdef"
    async with _cluster(chance, names[: chance.choice((3, 4, 5))]) as sim:

        async def befall() -> None:
            await asyncio.sleep(1)
            for _ in range(5):
                await asyncio.sleep(2 * chance.random())
                await _move(sim, evidence, chance, [name for name in names if not _runs(sim, name)])
                await _recover(sim, evidence)  # losing a second copy before loses what only those two had

        await play(sim, evidence, names, befall)
    return evidence


def _cluster(chance: Random, names: str) -> SimCluster:
    latency = chance.choice([0.0005, 0.005])
    return SimCluster(names, config=CONFIG, conditions=Conditions(latency, latency))


@contextmanager
def disks_for(names: Iterable[str]) -> Iterator[dict[str, SimDisk]]:
    """Give the simulated members of these names a disk that outlives them. Yield the disks that have been opened."""
    disks: dict[str, SimDisk] = {}

    async def write(journal: Journal, transaction: Callable[[], object]) -> None:
        await journal._disk.take_time()
        error = await in_thread(partial(_error_of, transaction))
        await journal._disk.take_time()
        journal._ended(error)

    async def open_disk(_: object, name: str) -> SimDisk | None:
        return disks.setdefault(name, SimDisk(name)) if name in names else None

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(ring, "open_disk", open_disk)
        patched.setattr(ring, "has_file", lambda _: here().name in disks)
        patched.setattr(Journal, "_simulate", write)
        yield disks


def member_of(node: Node) -> StoreMember:
    return node.store.backend.service.member


async def play(
    sim: SimCluster, evidence: Evidence, names: Iterable[str], befall: Callable[[], Awaitable[None]]
) -> None:
    numbers = count()

    async def live(name: str) -> None:
        while not evidence.is_over:
            if _runs(sim, name):
                with suppress(ClusterError):  # it crashed, or was closed
                    await sim.run(name, use(evidence, sim[name], numbers))
            await asyncio.sleep(0.1)

    async def until_it_is_over() -> None:
        await befall()
        await _recover(sim, evidence)
        await asyncio.sleep(1)
        evidence.is_over = True

    async with asyncio.TaskGroup() as group:
        group.create_task(until_it_is_over())
        for name in names:
            group.create_task(live(name))
    for node in sim.running:
        evidence.stuck += await sim.run(node.id.name, unserved(node))


async def unserved(node: Node) -> list[str]:
    """Write and read through a member after all faults have ended, and list what fails."""
    name, store = node.id.name, node.store("carts").with_(timeout=30)
    try:
        await store.put("calm", name)
        found = await store.get("calm")
    except ClusterError as error:
        return [f"{name} cannot write and read in calm times: {error!r}"]
    return [] if found == name else [f"{name} reads {found!r} in calm times"]


def _runs(sim: SimCluster, name: str) -> bool:
    return any(node.id.name == name for node in sim.running)


async def _fail(sim: SimCluster, evidence: Evidence, chance: Random, lasting: float) -> None:
    one, other = chance.sample(sim.names, 2)
    kind = chance.choice(("crash", "kill", "pause", "cut", "isolate", "skew"))
    evidence.faults.append(f"{now():.3f} {kind} {one} {other} for {lasting:.3f} s")
    match kind:
        case "crash" | "kill":
            sim.crash(one, reset=kind == "kill")
        case "pause":
            sim.pause(one)
        case "skew":
            sim.skew(one, chance.choice((-3600.0, 3600.0)))
        case "cut":
            sim.partition(one, other)
        case "isolate":
            sim.partition([one], [name for name in sim.names if name != one])
    await asyncio.sleep(lasting)
    match kind:
        case "crash" | "kill":
            await sim.start(one)
        case "pause":
            sim.resume(one)
        case _:
            sim.heal()


async def _move(sim: SimCluster, evidence: Evidence, chance: Random, absent: list[str]) -> None:
    one, other = chance.sample([node.id.name for node in sim.running], 2)
    kind = chance.choice(("join", "leave", "lose", "cut"))
    evidence.faults.append(f"{now():.3f} {kind} {one} {other} {absent[:1]}")
    if kind == "join" and absent:
        await sim.start(absent[0])
    elif kind == "leave" and len(sim.running) > 3:
        await sim.stop(one)
    elif kind == "lose":
        sim.crash(one, reset=chance.random() < 0.5)
        await asyncio.sleep(2 * chance.random())
        await sim.start(one)
    else:
        sim.partition(one, other)
        await asyncio.sleep(3 * chance.random())
        sim.heal()


async def _recover(sim: SimCluster, evidence: Evidence) -> None:
    """Wait until each partition has all the copies that it should have."""
    deadline = now() + 60
    while (left := list(unfinished(sim))) and now() < deadline:
        await asyncio.sleep(0.1)
    evidence.stuck = left


def unfinished(sim: SimCluster) -> Iterator[str]:
    """Say which partitions lack a leader or replicas, or have replicas that should be gone."""
    members = [member_of(node) for node in sim.running if node.store.holding() is not None]
    for part in {part for member in members for part, replica in member.replicas.items() if replica.term.number}:
        leading = [member for member in members if part in member.leaders]
        if len(leading) != 1:
            yield f"{part} has {len(leading)} leaders"
            continue
        leader = leading[0].leaders[part]
        wanted = leading[0].machine.context.wanted(part, leader.replica.sets)
        present = [voter for voter in wanted if not leading[0].view.is_away(voter)]
        if leader.replica.sets != (wanted,) or not all(map(leader.has_config, present)):
            yield f"{part} has the voters {leader.replica.sets} and followers {[*leader.acknowledged]}, not {wanted}"
        if strays := [member.me for member in members if part in member.machine.duties and member.me not in wanted]:
            yield f"{part} has not released {strays}"


async def use(evidence: Evidence, node: Node, numbers: Iterator[int]) -> None:
    """Read and write until the run ends."""
    name, store = node.id.name, node.store("carts")
    chance = rng(f"client {name}")
    while not evidence.is_over:
        await asyncio.sleep(evidence.pace * chance.random())
        if node.store.backend._is_closed:
            return
        await act(evidence.history, name, store, chance, chance.choice(evidence.keys), next(numbers))


async def act(history: History, client: str, store: Store, chance: Random, key: str, number: int) -> None:
    """Do one operation."""
    kind = chance.choice(("read", "read", "write", "write", "cas", "delete"))
    match kind:
        case "read":
            await history.record(client, f"{key} read", None, store.get(key, MISSING))
        case "write":
            await history.record(client, f"{key} write", number, store.put(key, number))
        case "delete":
            await history.record(client, f"{key} write", MISSING, store.delete(key))
        case "cas":
            item = await history.record(client, f"{key} read", None, store.item(key))
            if item is not None:
                before = item.value if item.exists else MISSING
                await history.record(client, f"{key} cas", (before, number), swap(store, key, number, item.version))


async def swap(store: Store, key: str, number: int, version: str) -> bool:
    """Replace the value that was read, and return whether it was still current."""
    try:
        await store.put(key, number, version=version)
    except Conflict:
        return False
    return True


def broken_promises(evidence: Evidence) -> list[str]:
    """Return the violated guarantees."""
    return [*(f"{key} is not linearizable" for key in not_linearizable(evidence.history)), *evidence.stuck]


def not_linearizable(history: Iterable[Operation]) -> list[str]:
    """Return the keys whose operations cannot be put into one order."""
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for each in history:
        key, _, name = each.name.partition(" ")
        result = each.result
        if name == "read" and hasattr(result, "exists"):
            result = result.value if result.exists else MISSING
        by_key[key].append(
            Operation(each.client, name, each.argument, each.called, each.returned, result, each.outcome, each.error)
        )
    return [key for key, each in by_key.items() if not _is_linearizable(each)]


def _is_linearizable(history: list[Operation]) -> bool:
    """Check one key. Each unknown outcome doubles the search, so first suppose that those nobody saw had no effect."""
    history = [one for one in history if not (one.unknown and one.name == "read")]
    seen = {one.result for one in history if one.name == "read"}
    likely = [one for one in history if not (one.unknown and one.name == "write" and one.argument not in seen)]
    return linearizable(likely, Register(MISSING)) or linearizable(history, Register(MISSING))
