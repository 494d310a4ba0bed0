"""Records the values that a cache returned while its source changed, and checks that history.

The model of the source keeps a version for each key. A writer invalidates keys after changing them. `broken_promises`
returns one sentence for each rule that a history violates:

- A get that begins after an invalidation has returned, on the invalidating node or on a node that the invalidation
  reached, returns no older value.
- A node that missed an invalidation learns of it soon after it can reach a node that has it.
- A get returns its own copy of what a load of its key returned, and `UnknownKey` only if a load found no such key.
- No value is served later than ``ttl`` and ``stale_if_error`` allow.
- A copy is served only for its lifetime, counted from when it was fetched.
- A get ends with a value, with `UnknownKey`, with `LoadFailed` if a load did fail, or with `CallTimeout` at its
  deadline and not before. A node without a loader also fails while it can reach no owner.
- In an orderly run, a node with a loader answers every get that has the default timeout.
- A node runs one load of a key at a time, unless an invalidation came in between.
- A node holds at most ``max_bytes``, and logs no error.
- At rest, no node holds or serves an invalidated value, and a new key is loaded once for all nodes.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from clusterkit.services.cache.invalidations import ALL, KEY
from tests.simulation.actors.actor_faults import FOR_EVER, LATE, RECOVERY
from tests.simulation.registry.fault_plans import Planned

SOON = 12.0
"""Seconds until a node that is reachable again has what it missed. This includes finding out which nodes are down."""
SEARCH = 2.0
"""Seconds that a load may ask around before it asks the source."""
ABSENT = "there is no such key"
DEFAULT_TIMEOUT = 5.0
IN_TRANSIT = 0.5
"""Seconds by which a value may outlive its ``ttl``, because its time on the network is not counted."""


@dataclass(slots=True)
class Version:
    """The value of a key in the source, from a given time on."""

    number: int
    at: float
    absent: bool = False


@dataclass(slots=True)
class Load:
    """One load from the source by one instance of a group, with what it read and when."""

    life: str
    key: str
    began: float
    number: int = 0
    ended: float = FOR_EVER
    failed: bool = False


@dataclass(slots=True)
class Got:
    """A get and its outcome: "value", ABSENT or an error name."""

    name: str
    life: str
    key: str
    began: float
    deadline: float
    ended: float = FOR_EVER
    outcome: str = "cancelled"
    number: int = 0
    """The version of the value. For ABSENT, the latest version that any load had found absent."""
    loaded: float = FOR_EVER
    """When the load of the value ended."""
    source: str = ""
    is_copy: bool = False
    slot_wait: float = 0.0
    """Seconds by which it may overrun its deadline: a loader that reads has to get its slot back first."""
    text: str = ""

    def __str__(self) -> str:
        what = f"v{self.number} ({self.source}{', a copy' if self.is_copy else ''})"
        end = what if self.outcome == "value" else f"{self.outcome} {self.text}"
        return f"get {self.key} on {self.life} at {self.began:.3f} till {self.ended:.3f}: {end}"


@dataclass(slots=True)
class Dropped:
    """An invalidation: its keys, the nodes that it reached, and the versions that are current from then on."""

    name: str
    life: str
    kind: int
    text: str
    began: float
    numbers: dict[str, int]
    """By key, for those that the writer has changed."""
    returned: float = FOR_EVER
    knowing: dict[str, str] = field(default_factory=dict)
    """Who knows of it when it returned: the lives of the group, and their nodes."""
    missed: list[str] = field(default_factory=list)
    is_complete: bool = False
    """Whether the run is orderly, and the invalidation missed no running node."""

    def covers(self, key: str) -> bool:
        """Whether the invalidation applies to a key."""
        return self.kind == ALL or (key == self.text if self.kind == KEY else key.startswith(self.text))

    def __str__(self) -> str:
        what = f"{('key', 'prefix', 'all')[self.kind]} {self.text}".rstrip()
        known = f"known to {', '.join(sorted(self.knowing))}, missed by {', '.join(self.missed) or 'none'}"
        return f"invalidation of {what} by {self.life}, {self.began:.3f} to {self.returned:.3f}, {known}"


@dataclass(slots=True)
class Cached(Planned):
    """The faults, the versions in the source, and the outcome of each get."""

    versions: dict[str, list[Version]] = field(default_factory=dict)
    loads: list[Load] = field(default_factory=list)
    gets: list[Got] = field(default_factory=list)
    dropped: list[Dropped] = field(default_factory=list)
    groups: dict[str, str] = field(default_factory=dict)
    """The life of its group that each node has now."""
    group_began: dict[str, float] = field(default_factory=dict)
    group_ended: dict[str, float] = field(default_factory=dict)
    """When each life of a group began, and when its end did."""
    hot_ttl: float = 10.0
    max_age: float = FOR_EVER
    without_loader: set[str] = field(default_factory=set)
    """The lives of groups that only ask others."""
    unlisted: dict[tuple[str, str], list[float]] = field(default_factory=lambda: defaultdict(list))
    """For two nodes, the times at which the ring of the first did not list the second."""
    is_unreliable: bool = False
    """Whether a request may miss every owner without a fault, through loss of packets or a random picker."""
    is_distant: bool = False
    """Whether a round trip may take more than a tenth of ``owner_timeout``."""

    def lived(self, life: str, since: float, until: float) -> bool:
        """Whether an instance of a group existed for this whole period."""
        return self.group_began[life] <= since and until <= self.group_ended.get(life, FOR_EVER)

    def latest(self, key: str) -> Version:
        """Return the current version in the source."""
        return self.versions[key][-1]


def broken_promises(evidence: Cached) -> list[str]:
    """Check the results of the gets against the source and the invalidations that each node knew."""
    return [
        *old_values(evidence),
        *late_news(evidence),
        *old_copies(evidence),
        *strange_ends(evidence),
        *double_loads(evidence),
        *expired_values(evidence),
        *unanswered_gets(evidence),
        *evidence.wrong,
        *(f"{what} when all was over" for what in evidence.left),
    ]


def outdated(evidence: Cached) -> Iterator[tuple[Got, Dropped]]:
    """Yield each get with the earlier invalidations that announced a later version than it returned."""
    by_key = defaultdict[str, list[tuple[int, Dropped]]](list)
    for dropped in evidence.dropped:
        for key, number in dropped.numbers.items():
            by_key[key].append((number, dropped))
    for got in evidence.gets:
        if got.outcome in ("value", ABSENT):
            for number, dropped in by_key[got.key]:
                if got.number < number and dropped.returned <= got.began:
                    yield got, dropped


def old_values(evidence: Cached) -> Iterator[str]:
    """Check that a node that an invalidation reached returns no older value."""
    for got, dropped in outdated(evidence):
        if got.life in dropped.knowing:
            yield f"old: {got}, after {dropped}"


def late_news(evidence: Cached) -> Iterator[str]:
    """Check that a node that missed an invalidation learns of it soon after it can reach a node that has it."""
    for got, dropped in outdated(evidence):
        since = got.began - SOON
        is_due = got.life not in dropped.knowing and dropped.returned <= since - RECOVERY
        if is_due and can_have_heard(evidence, got, dropped, since):
            yield f"not told: {got}, after {dropped}"


def can_have_heard(evidence: Cached, got: Got, what: Dropped, since: float) -> bool:
    """Whether a node that has the invalidation was reachable for long enough."""
    if not evidence.lived(got.life, since - RECOVERY, got.began):
        return False
    for life, name in what.knowing.items():
        if were_strangers(evidence, got.name, name, since, got.began):
            continue
        if evidence.lived(life, what.returned, got.began) and evidence.is_calm(since, got.began, name, got.name):
            return True
    return False


def were_strangers(evidence: Cached, one: str, other: str, since: float, until: float) -> bool:
    """Whether a fault kept a node from knowing another one, as when that joins on the other side of a split."""
    has_fault = any(fault.overlaps(since, until) for fault in evidence.faults)
    return has_fault and any(since - RECOVERY <= at <= until for at in evidence.unlisted[one, other])


def old_copies(evidence: Cached) -> Iterator[str]:
    """Check that a copy comes from a request of this node and is kept only for `hot_ttl`."""
    requests = defaultdict[tuple[str, str], list[Got]](list)
    for got in evidence.gets:
        if got.source != "hit" and got.ended > got.began:
            requests[got.life, got.key].append(got)
    for got in evidence.gets:
        if got.is_copy:
            since = got.began - evidence.hot_ttl - LATE
            recent = (one for one in requests[got.life, got.key] if one.began <= got.began and since <= one.ended)
            # A `get_many` that did not return may have fetched any version.
            if not any(one.number == got.number or one.outcome == "cancelled" for one in recent):
                yield f"a copy that is too old: {got}"


def expired_values(evidence: Cached) -> Iterator[str]:
    """Check that no value is served after its time. Some faults hold up a value on its way to another node."""
    delays = [fault for fault in evidence.faults if fault.kind in ("pause", "cut", "partition", "slow")]
    for got in evidence.gets:
        excess = got.began - got.loaded - evidence.max_age - IN_TRANSIT
        if excess > 0:
            overlaps = (min(fault.ended, got.began) - max(fault.began, got.loaded) for fault in delays)
            if excess > sum(overlap for overlap in overlaps if overlap > 0):
                yield f"expired: {got}, loaded at {got.loaded:.3f}"


def unanswered_gets(evidence: Cached) -> Iterator[str]:
    """Check that planned changes and invalidations fail no get while the source works."""
    if not evidence.plan.is_orderly:
        return
    for got in evidence.gets:
        is_due = got.life not in evidence.without_loader and got.deadline >= got.began + DEFAULT_TIMEOUT
        is_open = got.ended < evidence.group_ended.get(got.life, FOR_EVER)
        if is_due and is_open and got.outcome not in ("value", ABSENT, "cancelled"):
            yield f"not answered: {got}"


def may_lack_owner(evidence: Cached, got: Got) -> bool:
    """Whether a get on a node without a loader may have failed because no owner was within reach."""
    if got.life not in evidence.without_loader:
        return False
    timeouts = (one.ended for one in evidence.gets if (one.life, one.outcome) == (got.life, "CallTimeout"))
    if evidence.is_distant and any(got.began - 1.0 <= at <= got.ended for at in timeouts):
        return True  # a limit that the guide states
    return evidence.is_unreliable or any(fault.overlaps(got.began, got.ended) for fault in evidence.faults)


def strange_ends(evidence: Cached) -> Iterator[str]:
    """Check that a get ends in time and with a documented outcome."""
    failed = defaultdict[str, list[float]](list)
    for load in evidence.loads:
        if load.failed:
            failed[load.key].append(load.ended)
    for got in evidence.gets:
        due = evidence.awake(got.name, got.deadline + got.slot_wait) + LATE
        if got.ended == FOR_EVER and evidence.crashes.get(got.life.partition(".")[0], FOR_EVER) <= due:
            continue
        if got.ended > due:
            yield f"too late: {got}, its deadline was {got.deadline:.3f}"
        match got.outcome:
            case "value" | "cancelled":
                continue
            case outcome if outcome == ABSENT:
                ok = got.number > 0
            case "LoadFailed":
                ok = any(got.began - RECOVERY <= at <= got.ended for at in failed[got.key])
                ok = ok or may_lack_owner(evidence, got)
            case "CallTimeout":
                ok = got.ended >= got.deadline - LATE
            case "UsageError":
                ok = evidence.group_ended.get(got.life, FOR_EVER) <= got.ended
            case _:
                ok = False
        if not ok:
            yield f"nothing explains: {got}"


def double_loads(evidence: Cached) -> Iterator[str]:
    """Check that two loads of a key on one node overlap only if an invalidation may have come between them."""
    by_key = defaultdict[tuple[str, str], list[Load]](list)
    for load in evidence.loads:
        by_key[load.life, load.key].append(load)
    for (life, key), loads in by_key.items():
        for one, other in pairwise(sorted(loads, key=lambda load: load.began)):
            if other.began >= one.ended:
                continue
            # A load may have queued for a slot, but only as long as a caller waited for it.
            callers = [got.began for got in evidence.gets if got.key == key and got.began <= one.began <= got.ended]
            if not may_have_come(evidence, life, key, min([one.began - SEARCH, *callers]), other.began):
                times = f"at {one.began:.3f} till {one.ended:.3f} and at {other.began:.3f}"
                yield f"loaded twice simultaneously: {key} on {life} {times}"


def may_have_come(evidence: Cached, life: str, key: str, since: float, until: float) -> bool:
    """Whether an instance of a group may have received an invalidation of a key in that period, even a late one."""
    for each in evidence.dropped:
        knew = life in each.knowing and each.returned < since
        if each.covers(key) and each.began <= until and not knew:
            return True
    return False
