"""One replica of the ring's state, and how replicas converge.

An observed-remove map (Bieniusa et al., 2012) with one vector clock for the whole map and
exact deltas (Almeida et al., 2018). A replica incorporates a change once it has all changes
that it depends on; a delta if it has the base clock of the delta; a full state at any time. Rules R1,
R3, R4, R6, R8, R10 and R14 of docs/contributing/wire.md, "Merging states".

The rule of every join: an entry stays if both sides have it, or if the other side's clock does
not cover it. An entry whose dot is covered but missing on the other side was replaced there.
Concurrent entries stay siblings. For example, if this side has the entry with the dot (a, 1) and the other lacks it::

    the other's count for a    meaning                        the entry
    0                          it has not seen the entry      stays
    1 or more                  it has replaced the entry      is dropped

A change that arrives too early is *parked* until another event of the writer that it waits for arrives, so that each
event retries only the changes that wait for its writer. When too many changes are parked, the oldest is
dropped, and anti-entropy fetches it again.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping

from clusterkit.clocks.hybrid import HybridClock
from clusterkit.core.gossip.replication.entry import Dot, MemberEntry, Writer
from clusterkit.core.gossip.replication.frames import (
    HORIZON,
    ChangeOutcome,
    Clock,
    Delta,
    DeltaItem,
    EntryChange,
    Full,
    Safeguards,
)
from clusterkit.core.gossip.replication.history import ReplicaHistory
from clusterkit.core.gossip.replication.map import RingMap

PARKED = 1_024
_MAX_PARTS = 65_536  # siblings and context entries of all parked changes


class Parking:
    """The parked changes of one replica, by their dots."""

    def __init__(self) -> None:
        self._waits_for: dict[Dot, Writer] = {}  # the writer that each change waits for, oldest first
        self._waiting: dict[Writer, dict[Dot, EntryChange]] = {}  # the same changes, by that writer
        self._parts = 0  # the sum of `_parts` over all changes, at most `_MAX_PARTS`

    def __len__(self) -> int:
        return len(self._waits_for)

    def park(self, change: EntryChange, writer: Writer) -> None:
        """Park a change until an event of the writer arrives."""
        self._drop(change.dot)
        self._waits_for[change.dot] = writer
        self._waiting.setdefault(writer, {})[change.dot] = change
        self._parts += _parts(change)
        while len(self._waits_for) > PARKED or self._parts > _MAX_PARTS:
            self._drop(next(iter(self._waits_for)))

    def take(self, writer: Writer) -> list[EntryChange]:
        """Remove and return the changes that wait for the writer, in the order in which they were parked."""
        changes = self._waiting.pop(writer, {})
        for dot, change in changes.items():
            del self._waits_for[dot]
            self._parts -= _parts(change)
        return list(changes.values())

    def take_all(self) -> list[EntryChange]:
        """Remove and return all changes, in the order in which they were parked."""
        changes = [self._waiting[writer][dot] for dot, writer in self._waits_for.items()]
        self._waits_for.clear()
        self._waiting.clear()
        self._parts = 0
        return changes

    def _drop(self, dot: Dot) -> None:
        writer = self._waits_for.pop(dot, None)
        if writer is not None:
            self._parts -= _parts(self._waiting[writer].pop(dot))
            if not self._waiting[writer]:
                del self._waiting[writer]


def _parts(change: EntryChange) -> int:
    return len(change.siblings) + len(change.context)


_NONE: Mapping[Dot, MemberEntry] = {}


class RingReplica:
    """The entries, claims and known events of one member.

    ``skew`` is the largest number of seconds by which a received timestamp was ahead of the wall clock, among the
    timestamps that were too far ahead for the hybrid clock to follow.

    >>> from clusterkit.core.gossip.replication.entry import WriteStamp
    >>> one, two = (RingReplica(HybridClock(), Safeguards()) for _ in range(2))
    >>> dot, stamp = Dot(Writer("a", 7), 1), WriteStamp(5, "a", 7)
    >>> entry = MemberEntry(7, stamp, "10.0.0.1", 7022, b"", stamp, 1)
    >>> one.deliver(EntryChange(dot, "a", {dot: entry}, {dot.writer: 1}, 0, 0, None), wall=0.0)
    <ChangeOutcome.NEW: 'new'>
    >>> two.apply(one.answer(two.history.clock()), wall=0.0), two.digest == one.digest
    (True, True)
    """

    def __init__(self, hlc: HybridClock, safeguards: Safeguards) -> None:
        self.history = ReplicaHistory()  # which events are known
        self.map = RingMap(fenced=safeguards.fences)  # the entries, fences and claims that result from them
        self.parking = Parking()  # the changes that depend on an event which is not known yet
        self.skew = 0.0
        self._hlc = hlc
        self._safe = safeguards

    @property
    def digest(self) -> int:
        """A 64-bit hash of the clock, the fences and the dots of all entries."""
        return self.history.digest ^ self.map.digest

    def known(self, name: str) -> int:
        """Return the highest incarnation of the name that is known in any way; 0 for none."""
        return max(self.map.incarnation(name), self.history.floors.get(name, 0) - 1, *self.history.incarnations(name))

    def closed(self, name: str, incarnation: int) -> bool:
        """Return whether that incarnation was removed or superseded: its messages are ignored (R10)."""
        return incarnation <= self.fence(name, incarnation) or incarnation < self.known(name)

    def fence(self, name: str, incarnation: int = 0) -> int:
        """Return the highest removed incarnation of the name; 0 for none.

        The fences of former members below the horizon are forgotten. If ``incarnation`` belongs to such a member, the
        result is ``incarnation`` itself.
        """
        is_forgotten = self.history.current.has_forgotten(Writer(name, incarnation)) and incarnation >= self.known(name)
        return incarnation if is_forgotten else self.map.fences.get(name, 0)

    # -- one change

    def deliver(self, change: EntryChange, wall: float) -> ChangeOutcome:
        """Incorporate, park or drop another member's change, and then the changes that waited for it (R3, R10)."""
        ready: deque[EntryChange] = deque()
        delivery = self._take(change, wall, ready)
        self._take_all(ready, wall)
        return delivery

    def _take_all(self, ready: deque[EntryChange], wall: float) -> None:
        while ready:
            self._take(ready.popleft(), wall, ready)

    def _take(self, change: EntryChange, wall: float, ready: deque[EntryChange]) -> ChangeOutcome:
        """Incorporate, park or drop one change (R3, R10); add to ``ready`` the changes that can follow."""
        if self.history.covers(*change.dot):
            return ChangeOutcome.KNOWN
        if self._safe.closed_incarnations and self.closed(*change.dot.writer):
            return ChangeOutcome.CLOSED
        blocker = self._blocker(change) if self._safe.causal_wait else None
        if blocker is not None:
            self.parking.park(change, blocker)
            return ChangeOutcome.PARKED
        ready.extend(self._incorporate(change, wall))
        return ChangeOutcome.NEW

    def _blocker(self, change: EntryChange) -> Writer | None:
        """Return a writer whose event the change waits for, or None.

        A change that carries a higher floor waits for the retirement that set this floor (R9). Only the retirement has
        all retired events in its context: a later change may lack them, if the log was forgotten.
        """
        writer, n = change.dot
        if n > self.history.counts.get(writer, 0) + 1:
            return writer
        for other, last in change.context.items():
            if other != writer and not self.history.covers(other, last):
                return other
        retired = Writer(change.name, change.floor)
        raises_floor = change.floor > self.history.floors.get(change.name, 0)
        return retired if raises_floor and writer != retired else None

    def _incorporate(self, change: EntryChange, wall: float) -> list[EntryChange]:
        """Merge ``change`` into this replica, and return the parked changes that were waiting for it."""
        name, context = change.name, change.context
        siblings = self._joined(name, change.siblings, lambda writer, n: context.get(writer, 0) >= n, wall)
        risen = change.floor > self.history.floors.get(name, 0)
        self.history.record(change.dot, name)
        self.map.raise_fence(name, change.fence)
        self.history.raise_floor(name, change.floor)
        self._set_siblings(name, siblings)
        if change.claim is not None:
            self.map.merge_claim(name, change.claim)
        return self.parking.take_all() if risen else self.parking.take(change.dot.writer)

    # -- deltas and full states

    def full(self) -> Full:
        """Return a copy of the full state, for a node that joins or for the state file."""
        names = list(self.map.names())
        claims = {name: self.map.stored_claim(name) for name in names}
        return Full(
            self.history.clock(),
            {name: self.map.siblings(name) for name in names},
            dict(self.map.fences),
            {writer: dict(log) for writer, log in self.history.log.items() if log},
            dict(self.history.forgotten),
            {name: claim for name, claim in claims.items() if claim is not None},
        )

    def answer(self, clock: Clock, *, differs: bool = False) -> Delta | Full:
        """Return what a replica with that clock lacks: an exact delta if possible, or the full state (R4, R4a).

        ``differs`` says that the other replica's digest differs from ours although the clocks are equal.
        """
        has_former = any(map(self.history.current.has_forgotten, clock.counts))
        if differs or has_former or clock.floors != self.history.floors or not self._has_all_removals_since(clock):
            return self.full()
        items = tuple(self._item(name) for name in self.history.unknown_to(clock))
        return Delta(clock, self.history.clock(), items)

    def apply(self, delta: Delta, wall: float) -> bool:
        """Join a delta; return False, and change nothing, if its base is not covered here any more (R4)."""
        if self._safe.delta_base and not self.history.covers_clock(delta.base):
            return False
        self._join(_as_state(delta), [item.name for item in delta.items], wall)
        return True

    def merge(self, full: Full, wall: float) -> None:
        """Join a full state (R1)."""
        self._join(full, [*full.entries, *(name for name in self.map.names() if name not in full.entries)], wall)

    def _join(self, state: Full, names: Iterable[str], wall: float) -> None:
        # Join the entries first, while our clock still shows which of the other side's dots are new here.
        covers = state.clock.covers
        joined = {name: self._joined(name, state.entries.get(name, _NONE), covers, wall) for name in names}
        horizons_differ = state.clock.horizon != self.history.current.horizon

        self.history.join(state.clock, state.log, state.forgotten)
        for name, fence in state.fences.items():
            self.map.raise_fence(name, fence)
        for name, siblings in joined.items():
            self._set_siblings(name, siblings)
        if horizons_differ:
            self._drop_forgotten_names()
        for name, claim in state.claims.items():
            self.map.merge_claim(name, claim)

        # The new events may be the ones that parked changes wait for.
        self._take_all(deque(self.parking.take_all()), wall)

    def _joined(
        self, name: str, theirs: Mapping[Dot, MemberEntry], covers: Callable[[Writer, int], bool], wall: float
    ) -> Mapping[Dot, MemberEntry]:
        """Return the join of our siblings of ``name`` with ``theirs``, the siblings of another replica.

        ``covers(writer, n)`` says whether the other replica knows the n-th event of a writer.
        """
        ours = self.map.siblings(name)
        if ours.keys() == theirs.keys():
            return ours
        kept = {dot: entry for dot, entry in ours.items() if dot in theirs or not covers(*dot)}
        for dot, entry in theirs.items():
            if dot not in ours and not self.history.covers(*dot):
                kept[dot] = entry
                self._follow(entry, wall)
        return kept

    def _set_siblings(self, name: str, siblings: Mapping[Dot, MemberEntry]) -> None:
        """Store entries, but drop any entry of a forgotten member. A stale peer may have copied it into its event."""
        if not self.history.incarnations(name):
            horizon = self.history.current.horizon
            siblings = {
                dot: entry
                for dot, entry in siblings.items()
                if entry.incarnation >= horizon or entry.announced.name != name
            }
        self.map.set_siblings(name, siblings)

    def _follow(self, entry: MemberEntry, wall: float) -> None:
        """Advance the hybrid clock to the stamps in another replica's ``entry``, and record the clock skew (R2a)."""
        for stamp in (entry.announced, entry.weighed):
            self.skew = max(self.skew, self._hlc.observe(stamp.time, wall))

    # -- removal records

    def forget_removals(self, names: Iterable[str] | None = None) -> None:
        """Forget the removal records of these names, or of all; fences stay (R8)."""
        for name in self.removed() if names is None else names:
            if name not in self.map:
                self.history.forget(name)

    def removed(self) -> list[str]:
        """Return the names that are not visible and have a removal record, in order."""
        return sorted(name for name in self.history.logged() if name not in self.map)

    def forget_names(self, names: Collection[str]) -> None:
        """Raise the horizon above some former members, and drop all records of them (R14)."""
        horizon = 1 + max(self.history.current.horizon, *map(self.known, names))
        self.history.raise_floor(HORIZON, horizon)
        self.history.drop_writers(
            Writer(name, incarnation) for name in names for incarnation in self.history.incarnations(name)
        )
        self._drop_forgotten_names()

    def _drop_forgotten_names(self) -> None:
        history, fences = self.history, self.map.fences
        for name in sorted({*fences, *history.floors, *history.logged()}):
            is_old = max(fences.get(name, 0), history.floors.get(name, 0)) < history.current.horizon
            if is_old and name not in self.map and not history.incarnations(name):
                history.drop_name(name)
                self.map.drop_fence(name)

    def _has_all_removals_since(self, clock: Clock) -> bool:
        if not self._safe.removal_frontier:
            return True
        return all(clock.covers(writer, n) for writer, n in self.history.forgotten.items())

    def _item(self, name: str) -> DeltaItem:
        fence = self.map.fences.get(name, 0)
        return DeltaItem(name, self.map.siblings(name), self.history.context(name), fence, self.map.stored_claim(name))


def _as_state(delta: Delta) -> Full:
    """Return a delta as a state that has only the changed names."""
    log: dict[Writer, dict[str, int]] = {}
    for item in delta.items:
        for writer, n in item.log.items():
            log.setdefault(writer, {})[item.name] = n
    return Full(
        delta.clock,
        {item.name: item.siblings for item in delta.items},
        {item.name: item.fence for item in delta.items},
        log,
        {},
        {item.name: item.claim for item in delta.items if item.claim is not None},
    )
