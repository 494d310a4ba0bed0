"""One member's copy of a partition, and the rules by which copies agree. Pure: times come in as arguments.

A partition has a leader, which decides every write and sends it to the members that hold a copy. A write counts when a
majority of the copies has it. Rules:

- A *term* is the time of one leader. It begins when a majority of the copies has promised to follow it, and so follows
  no earlier one any more. The new leader continues from the newest copy of this majority: what counted before is in it.
- Each change has a stamp, greater than that of the change before. Copies with the same last change are equal, because
  changes are applied in order and without gaps.
- A *branch* is a chain of terms in which each continued from a majority of the one before. When a majority of the copies
  is lost for good, what is left goes on as a new branch. `clock` is the version vector of a copy: the last stamp that it
  has of each branch. So two branches that meet know which of two values replaced the other, and which came from both sides.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice, takewhile
from typing import Any, NamedTuple

from sortedcontainers import SortedDict, SortedSet

from clusterkit.clocks.vector import VectorClock
from clusterkit.store.protocol.entries import (
    NO_CLOCK,
    NO_TERM,
    Change,
    LogPosition,
    ReplicaSets,
    StoreEntry,
    Term,
    from_fields,
    version_at,
)
from clusterkit.store.protocol.log import MAX_LOG, ChangeLog

_MAX_EXPIRED = 100  # values of a partition that expire at once


class Replica:
    """The copy that one member has of one partition; a new one is empty and knows nothing."""

    def __init__(self) -> None:
        self.promised = NO_TERM.ballot
        """The greatest term that this copy has promised to follow: it takes changes of no earlier one."""
        self.term = NO_TERM
        """The last term whose changes it took."""
        self.last = LogPosition(NO_TERM, 0)
        self.sets: ReplicaSets = ()
        self.clock = NO_CLOCK
        """The last stamp of each earlier branch."""
        self.entries: SortedDict[str, StoreEntry] = SortedDict()
        self._expiries: SortedSet[tuple[float, str]] = SortedSet()
        self.log = ChangeLog(self.last)
        self.requests: dict[bytes, int] = {}
        """The stamp of each of the last writes."""
        self._request_order: deque[Any] = deque()  # each of them, then its term: flat, as the log is

    def __repr__(self) -> str:
        return (
            f"<Copy of {len(self.entries)} keys at {self.last.stamp:x}, reign {self.term.number} of {self.term.leader}>"
        )

    # -- terms

    def promise(self, number: int, leader: str) -> bool:
        """Promise to follow a term and no earlier one; False if this copy has promised a later one."""
        if (number, leader) < self.promised:
            return False
        self.promised = number, leader
        return True

    def follows(self, number: int, leader: str) -> bool:
        """Return whether this copy takes changes of a term: it has promised no later one."""
        return self.promised == (number, leader) == self.term[:2]

    def adopt(self, term: Term) -> None:
        """Take part in a term: its leader has found this copy equal to its own."""
        self.promised = term.ballot
        self.term = term

    @property
    def rank(self) -> tuple[int, str, int]:
        """How new this copy is: of the copies of one branch, the greatest has all that counts."""
        return self.term.number, self.term.leader, self.last.stamp

    # -- changes

    def apply(self, change: Change) -> None:
        """Apply the change that follows the last one."""
        if change.key:
            self._set(change.key, change.entry)
        else:
            self.sets, self.clock = change.sets, change.clock
        self.last = from_fields(LogPosition, (change.term, change.stamp))
        self.log.append(change)
        self._remember(change.request, change.term, change.stamp)

    def put(self, key: str, packed: bytes, stamp: int, expires: float | None, request: bytes) -> None:
        """Do what `apply` does for a plain put of the current term, without making a change object."""
        term = self.term
        entry = from_fields(StoreEntry, (packed, term, stamp, expires, (), None))
        self._set(key, entry)
        self.last = from_fields(LogPosition, (term, stamp))
        self.log.put(key, entry, request)
        self._remember(request, term, stamp)

    def _set(self, key: str, entry: StoreEntry | None) -> None:
        entries = self.entries
        before = entries.get(key)
        if before is not None and before.expires is not None:
            self._expiries.discard((before.expires, key))
        if entry is None:
            if before is not None:
                del entries[key]
            return
        if before is None:
            entries[key] = entry
        else:
            dict.__setitem__(entries, key, entry)  # type: ignore[index]  # the order of the keys stays: three times as fast
        if entry.expires is not None:
            self._expiries.add((entry.expires, key))

    def _remember(self, request: bytes, term: Term, stamp: int) -> None:
        if request:
            self.requests[request] = stamp
            order = self._request_order
            order += request, term
            if len(order) > 2 * MAX_LOG:
                self.requests.pop(order.popleft(), None)
                order.popleft()

    def version_by(self, request: bytes) -> str:
        """Return the version that one of the `requests` has made. O(requests): few writes are repeated."""
        return version_at(self._request_order[self._request_order.index(request) + 1], self.requests[request])

    @property
    def oldest(self) -> LogPosition:
        """The last change before those in the log."""
        return self.log.oldest

    def since(self, last: LogPosition) -> list[Change] | None:
        """Return the changes after a tip; None if this copy does not remember it."""
        if last == self.last:
            return []
        missing: list[Change] = []
        for change in reversed(self.log):
            if (change.term, change.stamp) == last:
                missing.reverse()
                return missing
            missing.append(change)
        if last != self.oldest:
            return None
        missing.reverse()
        return missing

    def expired(self, now: float) -> list[str]:
        """Return keys whose values have expired, the first ones first."""
        if not self._expiries or self._expiries[0][0] > now:
            return []
        return [key for _, key in takewhile(lambda each: each[0] <= now, islice(self._expiries, _MAX_EXPIRED))]

    @property
    def next_expiry(self) -> float | None:
        """The time at which the next value expires."""
        return self._expiries[0][0] if self._expiries else None

    # -- copies as a whole

    def replace(
        self,
        entries: Mapping[str, StoreEntry | None],
        source: "ReplicaStatus",
        oldest: LogPosition | None = None,
        changes: Iterable[Change] = (),
    ) -> None:
        """Become equal to another copy, which differs by ``entries``; None stands for a missing key.

        ``changes`` are its last ones, after ``oldest``: a copy that leads later must know which writes were done.
        """
        self.term = source.term
        for key, entry in entries.items():
            self._set(key, entry)
        self.sets, self.clock = source.sets, source.clock
        self._begin_at(oldest or source.last)
        for change in changes:
            self.log.append(change)
            self._remember(change.request, change.term, change.stamp)
        self.last = source.last

    def clear(self) -> None:
        """Forget all values: other members hold the partition now."""
        self.entries.clear()
        self._expiries.clear()
        self.clock = self.status.history
        self._begin_at(LogPosition(NO_TERM, 0))

    def _begin_at(self, last: LogPosition) -> None:
        """Forget the changes before this one."""
        self.last = last
        self.log = ChangeLog(last)
        self.requests.clear()
        self._request_order.clear()

    @property
    def status(self) -> "ReplicaStatus":
        """What this copy says of itself."""
        return ReplicaStatus(self.term, self.last, self.sets, self.clock)


class ReplicaStatus(NamedTuple):
    """What a copy says of itself when a member wants to lead its partition."""

    term: Term
    last: LogPosition
    sets: ReplicaSets
    clock: VectorClock

    @property
    def rank(self) -> tuple[int, str, int]:
        """How new the copy is; see `Replica.rank`."""
        return self.term.number, self.term.leader, self.last.stamp

    @property
    def history(self) -> VectorClock:
        """The last stamp that it has of each branch."""
        return self.clock.merge(VectorClock({self.last.term.branch: self.last.stamp}))

    @property
    def knows(self) -> bool:
        """Whether the partition existed for this copy."""
        return self.term.number > 0
