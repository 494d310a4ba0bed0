"""Records the values that a cache returned while its source changed, and checks that history.

The model of the source keeps a version for each key. A writer invalidates keys after changing them. `broken_promises`
returns one sentence for each rule that a history violates:

- A get that begins after an invalidation has returned, on the invalidating node or on a node that the invalidation
  reached, returns no older value.
- A node that missed an invalidation learns of it soon after it can reach a node that has it.
- A copy is served only for its lifetime, counted from when it was fetched.
- A get ends with a value, with `UnknownKey`, with `LoadFailed` if a load did fail, or with `CallTimeout` at its
  deadline and not before.
- A node runs one load of a key at a time, unless an invalidation came in between.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from clusterkit.cache.invalidations import ALL, KEY
from tests.simulation.actors import actor_faults
from tests.simulation.actors.actor_faults import FOR_EVER, LATE, RECOVERY

SOON = 12.0
"""Seconds after which one that can be reached again knows what it missed: others tell it once it is known who is gone."""
SEARCH = 2.0
"""Seconds that a load may ask around before it asks the source."""
ABSENT = "there is no such key"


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
    outcome: str = ""
    number: int = 0
    source: str = ""
    is_copy: bool = False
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
    returned: float = FOR_EVER
    knowing: dict[str, str] = field(default_factory=dict)
    """Who knows of it when it returned: the lives of the group, and their nodes."""
    missed: list[str] = field(default_factory=list)

    def covers(self, key: str) -> bool:
        """Whether the invalidation applies to a key."""
        return self.kind == ALL or (key == self.text if self.kind == KEY else key.startswith(self.text))

    def __str__(self) -> str:
        what = f"{('key', 'prefix', 'all')[self.kind]} {self.text}".rstrip()
        known = f"known to {', '.join(sorted(self.knowing))}, missed by {', '.join(self.missed) or 'none'}"
        return f"invalidation of {what} by {self.life}, {self.began:.3f} to {self.returned:.3f}, {known}"


@dataclass(slots=True)
class Cached(actor_faults.Evidence):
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
    at_rest: list[str] = field(default_factory=list)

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
        *evidence.at_rest,
        *(f"{what} when all was over" for what in evidence.left),
    ]


def is_older(evidence: Cached, got: Got, number: int) -> bool:
    """Whether a get returned a value that the source had only before a given version."""
    if got.outcome == ABSENT:
        later = (each for each in evidence.versions[got.key] if each.number >= number and each.at <= got.ended)
        return not any(each.absent for each in later)
    return got.outcome == "value" and got.number < number


def old_values(evidence: Cached) -> Iterator[str]:
    """Check that a node that an invalidation reached returns no older value."""
    for got in evidence.gets:
        for each in evidence.dropped:
            knew = each.returned <= got.began and got.life in each.knowing and each.covers(got.key)
            if knew and is_older(evidence, got, each.numbers[got.key]):
                yield f"old: {got}, after {each}"


def late_news(evidence: Cached) -> Iterator[str]:
    """Check that a node that missed an invalidation learns of it soon after it can reach a node that has it."""
    for got in evidence.gets:
        since = got.began - SOON
        for each in evidence.dropped:
            if got.life in each.knowing or not each.covers(got.key) or each.returned > since - RECOVERY:
                continue
            if is_older(evidence, got, each.numbers[got.key]) and can_have_heard(evidence, got, each, since):
                yield f"not told: {got}, after {each}"


def can_have_heard(evidence: Cached, got: Got, what: Dropped, since: float) -> bool:
    """Whether a node that has the invalidation was reachable for long enough."""
    if not evidence.lived(got.life, since - RECOVERY, got.began):
        return False
    for life, name in what.knowing.items():
        if evidence.lived(life, what.returned, got.began) and evidence.is_calm(since, got.began, name, got.name):
            return True
    return False


def old_copies(evidence: Cached) -> Iterator[str]:
    """Check that a copy comes from a request of this node and is kept only for `hot_ttl`."""
    fetched: dict[tuple[str, str, int], float] = {}
    for got in sorted(evidence.gets, key=lambda got: got.ended):
        what = got.life, got.key, got.number
        if got.is_copy and fetched.get(what, -FOR_EVER) + evidence.hot_ttl + LATE < got.began:
            yield f"a copy that is too old: {got}"
        elif got.outcome == "value" and got.source != "hit":
            fetched[what] = got.ended


def strange_ends(evidence: Cached) -> Iterator[str]:
    """Check that a get ends in time and with a documented outcome."""
    failed = defaultdict[str, list[float]](list)
    for load in evidence.loads:
        if load.failed:
            failed[load.key].append(load.ended)
    for got in evidence.gets:
        due = evidence.awake(got.name, got.deadline) + LATE
        if got.ended == FOR_EVER and evidence.crashes.get(got.life.partition(".")[0], FOR_EVER) <= due:
            continue
        if got.ended > due:
            yield f"too late: {got}, its deadline was {got.deadline:.3f}"
        match got.outcome:
            case "value" | "cancelled":
                continue
            case outcome if outcome == ABSENT:
                ok = any(each.absent for each in evidence.versions[got.key])
            case "LoadFailed":
                ok = any(got.began - RECOVERY <= at <= got.ended for at in failed[got.key])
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
            if other.began < one.ended and not may_have_come(evidence, life, key, one.began - SEARCH, other.began):
                yield f"loaded twice at once: {key} on {life} at {one.began:.3f} till {one.ended:.3f} and at {other.began:.3f}"


def may_have_come(evidence: Cached, life: str, key: str, since: float, until: float) -> bool:
    """Whether an instance of a group may have received an invalidation of a key in that period, even a late one."""
    for each in evidence.dropped:
        knew = life in each.knowing and each.returned < since
        if each.covers(key) and each.began <= until and not knew:
            return True
    return False
