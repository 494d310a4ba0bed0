"""One member's copy of a partition, and the rules by which copies agree. Pure: times come in as arguments.

A partition has a leader, which decides every write and sends it to the members that hold a copy. A write counts when a
majority of the copies has it. Rules:

- A *reign* is the time of one leader. It begins when a majority of the copies has promised to follow it, and so follows
  no earlier one any more. The new leader continues from the newest copy of this majority: what counted before is in it.
- Each change has a stamp, greater than that of the change before. Copies with the same last change are equal, because
  changes are applied in order and without gaps.
- A *branch* is a chain of reigns in which each continued from a majority of the one before. When a majority of the copies
  is lost for good, what is left goes on as a new branch. `clock` is the version vector of a copy: the last stamp that it
  has of each branch. So two branches that meet know which of two values replaced the other, and which came from both sides.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice, takewhile
from typing import NamedTuple

from sortedcontainers import SortedDict, SortedSet

from clusterkit.clocks.vector import VectorClock

MAX_LOG = 1_000  # changes that a copy remembers for those that fell behind, and for writes that are tried again
_MAX_LOG_BYTES = 256 << 10  # bytes of their values
_MIN_LOG = 4
_RECORD = 96  # bytes of a change beside its key and value
_MAX_EXPIRED = 100  # values of a partition that expire at once

Sets = tuple[tuple[str, ...], ...]
"""Who holds the copies: one set, or while they move the new and the old one. Each needs a majority."""


NO_CLOCK = VectorClock()


class Reign(NamedTuple):
    """The time of one leader of a partition; the later of two is the greater one."""

    number: int
    leader: str
    branch: str

    @property
    def ballot(self) -> tuple[int, str]:
        """What copies promise to follow."""
        return self.number, self.leader


class StoreEntry(NamedTuple):
    """What a copy has for a key. ``expires`` is a time of this member's own clock."""

    packed: bytes
    reign: Reign
    stamp: int
    expires: float | None = None
    siblings: tuple["StoreEntry", ...] = ()
    """Earlier values of other branches, which this one has not replaced."""
    base: "StoreEntry | None" = None
    """The value that this branch began with, if this one replaced it."""


class CopyChange(NamedTuple):
    """One change of a partition: a key has an entry, or None after a delete.

    Without a key it changes who holds the copies, and `Copy.clock`. An entry that was merged from another branch keeps its
    own stamp.
    """

    key: str
    entry: StoreEntry | None
    reign: Reign
    stamp: int
    request: bytes = b""
    """Identifies a write, so that it happens once however often it is sent."""
    expired: bool = False
    sets: Sets = ()
    clock: VectorClock = NO_CLOCK


class Tip(NamedTuple):
    """The last change of a copy, which identifies its state."""

    reign: Reign
    stamp: int


NO_REIGN = Reign(0, "", "")


def version_of(entry: StoreEntry | None) -> str:
    """Return the version of what a key has: different for each write, and empty for a missing key.

    >>> version_of(StoreEntry(b"", Reign(3, "a/5f", "1.a"), 255)), version_of(None)
    ('ff.3.a/5f', '')
    """
    if entry is None:
        return ""
    version = version_at(entry.reign, entry.stamp)
    return version + "".join(f"+{each.stamp:x}" for each in entry.siblings) if entry.siblings else version


def version_at(reign: Reign, stamp: int) -> str:
    """Return the version of a value that was written then."""
    return f"{stamp:x}.{reign.number:x}.{reign.leader}"


class Copy:
    """The copy that one member has of one partition; a new one is empty and knows nothing."""

    def __init__(self) -> None:
        self.promised = NO_REIGN.ballot
        """The greatest reign that this copy has promised to follow: it takes changes of no earlier one."""
        self.reign = NO_REIGN
        """The last reign whose changes it took."""
        self.tip = Tip(NO_REIGN, 0)
        self.sets: Sets = ()
        self.clock = NO_CLOCK
        """The last stamp of each earlier branch."""
        self.entries: SortedDict[str, StoreEntry] = SortedDict()
        self._expiries: SortedSet[tuple[float, str]] = SortedSet()
        self.log: deque[CopyChange] = deque()
        self.oldest = self.tip
        """The last change before those in the log."""
        self._sizes: deque[int] = deque()  # of the changes in the log, in bytes
        self._log_bytes = 0
        self.requests: dict[bytes, Tip] = {}
        """When each of the last writes happened."""

    def __repr__(self) -> str:
        return f"<Copy of {len(self.entries)} keys at {self.tip.stamp:x}, reign {self.reign.number} of {self.reign.leader}>"

    # -- reigns

    def promise(self, number: int, leader: str) -> bool:
        """Promise to follow a reign and no earlier one; False if this copy has promised a later one."""
        if (number, leader) < self.promised:
            return False
        self.promised = number, leader
        return True

    def follows(self, number: int, leader: str) -> bool:
        """Return whether this copy takes changes of a reign: it has promised no later one."""
        return self.promised == (number, leader) == self.reign.ballot

    def adopt(self, reign: Reign) -> None:
        """Take part in a reign: its leader has found this copy equal to its own."""
        self.promised = reign.ballot
        self.reign = reign

    @property
    def rank(self) -> tuple[int, str, int]:
        """How new this copy is: of the copies of one branch, the greatest has all that counts."""
        return self.reign.number, self.reign.leader, self.tip.stamp

    # -- changes

    def apply(self, change: CopyChange) -> None:
        """Apply the change that follows the last one."""
        if change.key:
            self._set(change.key, change.entry)
        else:
            self.sets, self.clock = change.sets, change.clock
        self.tip = Tip(change.reign, change.stamp)
        self._remember(change, self.tip)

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

    def _remember(self, change: CopyChange, tip: Tip) -> None:
        log, size = self.log, size_of(change)
        log.append(change)
        self._sizes.append(size)
        self._log_bytes += size
        if change.request:
            self.requests[change.request] = tip
            if len(self.requests) > MAX_LOG:
                del self.requests[next(iter(self.requests))]
        while len(log) > MAX_LOG or (self._log_bytes > _MAX_LOG_BYTES and len(log) > _MIN_LOG):
            old = log.popleft()
            self._log_bytes -= self._sizes.popleft()
            self.oldest = Tip(old.reign, old.stamp)

    def since(self, tip: Tip) -> list[CopyChange] | None:
        """Return the changes after a tip; None if this copy does not remember it."""
        if tip == self.tip:
            return []
        missing: list[CopyChange] = []
        for change in reversed(self.log):
            if (change.reign, change.stamp) == tip:
                missing.reverse()
                return missing
            missing.append(change)
        if tip != self.oldest:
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
        source: "Standing",
        oldest: Tip | None = None,
        changes: Iterable[CopyChange] = (),
    ) -> None:
        """Become equal to another copy, which differs by ``entries``; None stands for a missing key.

        ``changes`` are its last ones, after ``oldest``: a copy that leads later must know which writes were done.
        """
        self.reign = source.reign
        for key, entry in entries.items():
            self._set(key, entry)
        self.sets, self.clock = source.sets, source.clock
        self._begin_at(oldest or source.tip)
        for change in changes:
            self._remember(change, Tip(change.reign, change.stamp))
        self.tip = source.tip

    def clear(self) -> None:
        """Forget all values: other members hold the partition now."""
        self.entries.clear()
        self._expiries.clear()
        self.clock = self.standing.history
        self._begin_at(Tip(NO_REIGN, 0))

    def _begin_at(self, tip: Tip) -> None:
        """Forget the changes before this one."""
        self.tip = self.oldest = tip
        self.log.clear()
        self._sizes.clear()
        self.requests.clear()
        self._log_bytes = 0

    @property
    def standing(self) -> "Standing":
        """What this copy says of itself."""
        return Standing(self.reign, self.tip, self.sets, self.clock)


class Standing(NamedTuple):
    """What a copy says of itself when a member wants to lead its partition."""

    reign: Reign
    tip: Tip
    sets: Sets
    clock: VectorClock

    @property
    def rank(self) -> tuple[int, str, int]:
        """How new the copy is; see `Copy.rank`."""
        return self.reign.number, self.reign.leader, self.tip.stamp

    @property
    def history(self) -> VectorClock:
        """The last stamp that it has of each branch."""
        return self.clock.merge(VectorClock({self.tip.reign.branch: self.tip.stamp}))

    @property
    def knows(self) -> bool:
        """Whether the partition existed for this copy."""
        return self.reign.number > 0


def size_of(change: CopyChange) -> int:
    """Return about how many bytes a change has in a message."""
    entry, size = change.entry, _RECORD + len(change.key)
    if entry is None:
        return size
    if entry.siblings or entry.base:
        size += sum(_RECORD + len(each.packed) for each in (*entry.siblings, entry.base) if each)
    return size + len(entry.packed)
