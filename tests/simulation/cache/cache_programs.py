"""The program that each node of the cache scenario runs: its options, its loader, its readers and its writer.

Readers get random keys, and writers change keys in the source and then invalidate them. Loads take anything from no
time to longer than the owner timeout, and may fail or hang. Most read the source when they begin, so their result may
be stale. The loader of a *page* reads a row through the cache. In some groups the pickers disagree about every owner.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

from clusterkit import ClusterError, Node
from clusterkit.base.identity import NodeId
from clusterkit.errors import UnknownKey
from clusterkit.runtime import now, rng
from clusterkit.services.cache.group import CacheGroup
from clusterkit.services.cache.invalidations import ALL, KEY, PREFIX
from clusterkit.testing.sim_cluster import SimCluster
from tests.simulation.cache.cache_histories import ABSENT, DEFAULT_TIMEOUT, Cached, Dropped, Got, Load, Version

ROWS = tuple(f"{kind}/{number}" for kind in "ab" for number in range(3))
PAGE = "page/"
PAGES = tuple(PAGE + row for row in ROWS[:2])
NEW_KEYS = ("new/0", "new/1", "new/2")  # they are read only at rest
WIDE_SCOPES = ((PREFIX, "a/"), (PREFIX, "b/"), (ALL, ""))
SCOPES = (*[(KEY, row) for row in ROWS * 2], *[(KEY, ROWS[0])] * 5, *WIDE_SCOPES)  # the first row changes most often
MIXED, SLOW = (0.0, 0.0, 0.02, 0.3, 0.8), (0.6, 0.8, 1.0, 1.2)  # seconds that a load takes
LOAD_TIMEOUT = 6.0
FEW_SLOTS = (1, 4)
OWNERS = ("a", "b")  # the other nodes draw a role each time
ROLES = ("owner", "owner", "owner", "owner", "reader", "front end", "no group")


@dataclass(slots=True)
class Choice:
    """The randomly chosen settings of one run."""

    options: dict[str, Any]
    keys: tuple[str, ...]
    latencies: tuple[float, ...]
    write_interval: float
    """The mean number of seconds between two writes in the whole cluster."""
    disagree: bool = False
    fails: float = 0.0
    """The chance that a load fails."""

    @classmethod
    def draw(cls, chance: Random, *, is_orderly: bool) -> "Choice":
        """Choose the settings from the seed. In an orderly run, the source works and has no queue."""
        options = {
            "ttl": chance.choice([None, None, None, None, 2.0, 4.0, 20.0]),
            "negative_ttl": chance.choice([0.0, 5.0]),
            "stale_if_error": chance.choice([0.0, 0.0, 5.0, 30.0]),
            "hot_ttl": chance.choice([2.0, 10.0]),
            "hot_rate": chance.choice([0.5, 0.5, 10.0]),
            "max_bytes": chance.choice([1 << 20, 1 << 20, 1 << 20, 4_000, 1_300]),
            "load_timeout": LOAD_TIMEOUT,
        }
        keys, latencies = chance.choice([ROWS, ROWS + PAGES]), chance.choice([MIXED, MIXED, SLOW])
        choice = cls(options, keys, latencies, write_interval=chance.choice([0.2, 1.0, 1.0, 4.0]))
        if not is_orderly:
            options["load_limit"] = chance.choice([*FEW_SLOTS, 64])
            choice.disagree, choice.fails = chance.random() < 0.15, chance.choice([0.0, 0.03, 0.2])
        return choice


@dataclass(slots=True)
class Caches(Cached):
    """Evidence that also holds the groups by node, and creates them."""

    choice: Choice = field(init=False)
    held: dict[str, CacheGroup] = field(default_factory=dict)
    opens_late: set[str] = field(default_factory=set)
    """The lives of nodes that create their group only after they have joined."""
    found_absent: Counter[str] = field(default_factory=Counter)
    """By key, the latest version that a load has found absent."""

    def __post_init__(self) -> None:
        self.choice = Choice.draw(rng("choice"), is_orderly=self.plan.is_orderly)
        self.versions = {key: [Version(1, 0.0)] for key in ROWS + NEW_KEYS}
        options = self.choice.options
        self.hot_ttl = options["hot_ttl"]
        if options["ttl"] is not None:
            self.max_age = options["ttl"] + options["stale_if_error"]

    async def begin(self, node: Node) -> None:
        """Set up a new incarnation of a node, before it joins."""
        life = self.new_life(node)
        self.held.pop(node.id.name, None)
        if self.faults and rng(f"opening {life}").random() < 0.4:
            self.opens_late.add(life)
        else:
            await self.open_group(node)

    async def open_late(self, node: Node) -> None:
        """Open the group of a node that has joined without one."""
        life = self.life(node.id.name)
        await asyncio.sleep(rng(f"delay {life}").choice([0.0, 2.0]))
        if life in self.opens_late and life not in self.ends:
            await self.open_group(node)

    async def open_group(self, node: Node) -> None:
        """Open the group of a node, again if it was closed."""
        name = node.id.name
        self.opens_late.discard(self.life(name))
        role = "owner" if name in OWNERS else rng("roles").choice(ROLES)
        if role == "no group":
            self.held.pop(name, None)
            return
        life = f"{self.life(name)}.{sum(each.startswith(self.life(name)) for each in self.group_began)}"
        loader = Source(self, name, life).load
        if role == "front end":
            loader = None
            self.without_loader.add(life)
        picker = AnyOther(node) if self.choice.disagree else None
        self.held[name] = CacheGroup(node, "scores", loader, picker=picker, owns=role == "owner", **self.choice.options)
        self.groups[name], self.group_began[life] = life, now()

    def end_group(self, name: str) -> None:
        """Record that the group of a node ends, if it has one."""
        self.opens_late.discard(self.life(name))
        if name in self.groups:
            self.group_ended.setdefault(self.groups[name], now())

    def change(self, keys: list[str], chance: Random) -> dict[str, int]:
        """Change the source, and return its new versions."""
        for key in keys:
            self.versions[key].append(Version(self.latest(key).number + 1, now(), chance.random() < 0.15))
        return {key: self.latest(key).number for key in keys}


class Source:
    """The source from which one instance of a group loads."""

    def __init__(self, evidence: Caches, name: str, life: str) -> None:
        self._evidence = evidence
        self._name = name
        self._life = life

    async def load(self, key: str) -> Any:
        """Return the key, its version and the index of this load."""
        chance, evidence = rng("loads"), self._evidence
        if evidence.over:
            raise KeyError(key)
        load, index = Load(self._life, key, now()), len(evidence.loads)
        evidence.loads.append(load)
        try:
            found = await (self._read_page(key) if key in PAGES else self._read_row(key, chance))
            if evidence.sending and chance.random() < evidence.choice.fails:
                await asyncio.sleep(chance.choice([0.0, 0.0, 0.0, 10 * LOAD_TIMEOUT]))
                raise chance.choice([OSError, TimeoutError, asyncio.CancelledError])("the source fails")
        except BaseException:
            is_closed = asyncio.current_task().cancelling() and now() < load.began + LOAD_TIMEOUT
            load.failed = not is_closed
            raise
        finally:
            load.ended = now()
        if found.absent:
            evidence.found_absent[key] = max(found.number, evidence.found_absent[key])
            raise KeyError(key)
        load.number = found.number
        return [key, found.number, index]

    async def _read_row(self, key: str, chance: Random) -> Version:
        found = self._evidence.latest(key)
        await asyncio.sleep(chance.choice(self._evidence.choice.latencies))
        return self._evidence.latest(key) if chance.random() < 0.2 else found

    async def _read_page(self, key: str) -> Version:
        has_few_slots = self._evidence.choice.options.get("load_limit") in FEW_SLOTS
        slot_wait = LOAD_TIMEOUT - DEFAULT_TIMEOUT if has_few_slots else 0.0
        (got,) = await read(self._evidence, self._name, "get", [key.removeprefix(PAGE)], DEFAULT_TIMEOUT, slot_wait)
        if got.outcome not in ("value", ABSENT):
            raise OSError(f"the row of a page cannot be read: {got.outcome}")
        return Version(got.number, now())


class AnyOther:
    """A picker that names a different owner each time, so that no two nodes agree for long."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._chance = rng("picker")

    def pick(self, key: str) -> NodeId | None:
        """Any node."""
        nodes = [each for each in self._node.ring.nodes if each.incarnation]
        picked = self._chance.choice(nodes) if nodes else self._node.id
        return None if picked.name == self._node.id.name else picked


async def get_on(evidence: Caches, node: Node, number: int) -> None:
    """Get keys in turn, sometimes the same key concurrently, or many keys."""
    name, every_key = node.id.name, evidence.choice.keys
    chance = rng(f"get {evidence.life(name)} {number}")
    while evidence.sending:
        await evidence.plan.sleep(0.8 * chance.random() ** 2)
        for other in evidence.lives:
            if node.ring.member(other) is None:
                evidence.unlisted[name, other].append(now())
        key, timeout = chance.choice(every_key), chance.choice([0.3, 2.0, DEFAULT_TIMEOUT, DEFAULT_TIMEOUT])
        method = chance.choice(["fetch", "fetch", "fetch", "get", "get", "get_many"])
        if method == "get_many":
            reads = [chance.sample(every_key, 4)]
        else:
            reads = [[one] for one in chance.choice([[key], [key], [key], [key] * 3, every_key])]
        tasks = [asyncio.ensure_future(read(evidence, name, method, keys, timeout)) for keys in reads]
        if chance.random() < 0.15:
            asyncio.get_running_loop().call_later(0.3 * chance.random(), tasks[0].cancel)
        await asyncio.wait(tasks)


async def read(
    evidence: Caches, name: str, method: str, keys: list[str], timeout: float, slot_wait: float = 0.0
) -> list[Got]:
    """Read keys if the node has a group, and record the outcomes. Only ``get_many`` takes several."""
    if (group := evidence.held.get(name)) is None:
        return []
    gets = [Got(name, evidence.groups[name], key, now(), now() + timeout, slot_wait=slot_wait) for key in keys]
    if not evidence.over:
        evidence.gets += gets
    try:
        answers = await ask(group, method, gets, timeout)
    except Exception as error:  # every error is evidence
        answers = dict.fromkeys(keys, error)
    finally:
        if not evidence.over:
            for got in gets:
                got.ended = now()
    if not evidence.over:
        for got in gets:
            record(evidence, got, answers.get(got.key))
        if (size := group.stats.bytes) > evidence.choice.options["max_bytes"]:
            evidence.wrong.append(f"too large: {name} holds {size} bytes at {now():.3f}")
    return gets


async def ask(group: CacheGroup, method: str, gets: list[Got], timeout: float) -> dict[str, Any]:
    """Call a method of a group, and return the value or the error of each key."""
    if method == "get_many":
        found = await group.get_many([got.key for got in gets], timeout=timeout)
        return {**found, **found.failed}
    (got,) = gets
    if method == "get":
        return {got.key: await group.get(got.key, timeout=timeout)}
    copies = group.stats.hot_hits
    has_waited = asyncio.Event()  # other gets then count too, even if no time passes
    asyncio.get_running_loop().call_soon(has_waited.set)
    fetched = await group.fetch(got.key, timeout=timeout)
    got.source = fetched.source
    got.is_copy = got.source == "hit" and not has_waited.is_set() and group.stats.hot_hits > copies
    return {got.key: fetched.value}


def record(evidence: Caches, got: Got, answer: Any) -> None:
    """Record the answer to a get."""
    match answer:
        case UnknownKey():
            got.outcome, got.number = ABSENT, evidence.found_absent[got.key]
        case Exception():
            got.outcome, got.text = type(answer).__name__, str(answer)
        case [got.key, number, index] if (evidence.loads[index].key, evidence.loads[index].number) == (got.key, number):
            got.outcome, got.number, got.loaded = "value", number, evidence.loads[index].ended
            answer.clear()  # no other caller may notice this
        case _:
            got.outcome, got.text = "a value that no load of this key returned", repr(answer)


async def invalidate_on(sim: SimCluster, evidence: Caches, node: Node) -> None:
    """Change something in the source and invalidate it, again and again."""
    name = node.id.name
    chance = rng(f"invalidate {evidence.life(name)}")
    while evidence.sending:
        await evidence.plan.sleep(len(sim.names) * 0.4 * chance.random())  # the cluster has five turns a second
        if evidence.sending and name in evidence.held and chance.random() < 0.2 / evidence.choice.write_interval:
            await write(sim, evidence, node, chance.choice(SCOPES), chance)


async def write(sim: SimCluster, evidence: Caches, node: Node, scope: tuple[int, str], chance: Random) -> None:
    """Change rows and invalidate them. Then invalidate their pages, if no node can make them from the old rows."""
    name, life = node.id.name, evidence.groups[node.id.name]
    rows = Dropped(name, life, *scope, now(), {})
    rows.numbers = evidence.change([row for row in ROWS if rows.covers(row)], chance)
    await invalidate(sim, evidence, node, rows, chance)
    for row, number in rows.numbers.items():
        page = PAGE + row
        if rows.is_complete and page in evidence.choice.keys and life not in evidence.group_ended:
            await invalidate(sim, evidence, node, Dropped(name, life, KEY, page, now(), {page: number}), chance)


async def invalidate(sim: SimCluster, evidence: Caches, node: Node, dropped: Dropped, chance: Random) -> None:
    """Make an invalidation, and record which nodes it reached."""
    evidence.dropped.append(dropped)
    scope = {KEY: {"key": dropped.text}, PREFIX: {"prefix": dropped.text}, ALL: {"all": True}}[dropped.kind]
    sees_all = len(node.ring.alive) >= len(sim.running)
    try:
        outcome = await evidence.held[dropped.name].invalidate(**scope, timeout=chance.choice([0.2, 2.0, 5.0]))
    except ClusterError:
        if dropped.life not in evidence.group_ended:
            raise
        return
    if evidence.over:
        return
    dropped.returned, dropped.knowing = now(), {dropped.life: dropped.name}
    dropped.missed = [each.name for each in outcome.missed]
    dropped.is_complete = evidence.plan.is_orderly and sees_all and not outcome.missed
    running = {each.id: each.id.name for each in sim.running}
    for reached in outcome.reached:
        known = running.get(reached)
        if known is not None and evidence.group_began[evidence.groups[known]] <= dropped.began:
            dropped.knowing[evidence.groups[known]] = known
