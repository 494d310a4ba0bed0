"""The replicated state of the ring: reading and writing at one member.

The rules R1 to R14 are in docs/contributing/wire.md, "Merging states"; comments here name the rule that
they follow. tests/simulation/gossip/ring_model.py lists the invariants.
`clusterkit.core.gossip.replication.replica` joins this state with the states of other members.

- A write is applied immediately and returned as an `EntryChange` for the others. It
  replaces all entries of the name that this replica has, and its stamp is above theirs.
- A process that was removed, or superseded by a later incarnation of its name, writes nothing.
- An incarnation is never resumed: each one is a separate `Writer` with its own counts.

``wall`` is Unix time in seconds; it only decides between concurrent updates of one entry.
Updating digests costs O(1) per change, a change O(siblings + writers of the
name), a delta its size, a full state O(members).
"""

from collections.abc import Mapping
from dataclasses import replace

from clusterkit.base.identity import automatic_fence, is_automatic_fence
from clusterkit.clocks.hybrid import HybridClock
from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import Clock, EntryChange, Full, MembershipVerdict, Safeguards
from clusterkit.core.gossip.replication.replica import RingReplica
from clusterkit.errors import UsageError

_TOP_INCARNATION = (1 << 64) - 1
_TOP_TIME = (1 << 64) - (1 << 32)  # of a stamp that others accept
MAX_NAMES = 65_536  # names or writers in one frame
_SAFE = Safeguards()
_NOTHING: Mapping[Writer, int] = {}


class RingState(RingReplica):
    """One member's `RingReplica` of the ring, with what that member reads and writes. It is empty at first.

    >>> a, b = RingState(Writer("a", 7)), RingState(Writer("b", 8))
    >>> b.deliver(a.announce("10.0.0.1", 7022, b"", wall=1000.0), wall=1000.0)
    <ChangeOutcome.NEW: 'new'>
    >>> b.deliver(a.insert("c", "10.0.0.3", 7022, wall=1001.0), wall=1001.0)
    <ChangeOutcome.NEW: 'new'>
    >>> b.names, b.ring_digest == a.ring_digest
    (['a', 'c'], True)
    """

    def __init__(self, me: Writer, *, clock: HybridClock | None = None, safeguards: Safeguards = _SAFE) -> None:
        super().__init__(HybridClock() if clock is None else clock, safeguards)
        self.me = me
        self._reported: set[str] = set()  # the other members that have reported the same digest as ours
        self._reported_view = 0  # the `view_hash` for which those reports count
        self._own_change: EntryChange | None = None  # the newest change by this process about itself
        self.former_weights: dict[str, int] = {}
        """The weights with which former members return, where they are not 1. They are not replicated."""

    # -- reading

    @property
    def names(self) -> list[str]:
        """The visible names, in order."""
        return list(self.map.names())

    def __contains__(self, name: object) -> bool:
        return name in self.map

    def __len__(self) -> int:
        return len(self.map)

    def entry(self, name: str) -> MemberEntry | None:
        """Return the entry of a name, with its siblings resolved; None if it is not visible."""
        return self.map.entry(name)

    def siblings(self, name: str) -> Mapping[Dot, MemberEntry]:
        """Return the concurrent entries of a name."""
        return self.map.siblings(name)

    def claim(self, name: str) -> Claim:
        """Return the current claim about a name (R5a): alive and not ready, if there is none about its incarnation."""
        return self.map.claim(name)

    @property
    def ring_digest(self) -> int:
        """A 64-bit hash of the clock, the fences and the dots of all entries. Equal states have equal digests."""
        return self.digest

    @property
    def claims_digest(self) -> int:
        """A 64-bit hash of the current claims about visible names."""
        return self.map.claims_digest

    @property
    def parked(self) -> int:
        """The number of parked changes."""
        return len(self.parking)

    def view_hash(self) -> int:
        """Return a 64-bit hash of the visible names with their incarnations, and of the fences."""
        return self.map.view

    def verdict(self) -> MembershipVerdict:
        """Return whether this process is in the ring, removed, superseded or not announced yet (R11).

        The verdict rests on the state that this process has received so far.
        """
        if self.fence(self.me.name) >= self.me.incarnation:
            return MembershipVerdict.REMOVED
        if self.known(self.me.name) > self.me.incarnation:
            return MembershipVerdict.SUPERSEDED
        own = self.siblings(self.me.name).values()
        return (
            MembershipVerdict.IN
            if any(entry.incarnation == self.me.incarnation for entry in own)
            else MembershipVerdict.UNANNOUNCED
        )

    def take_changed(self) -> list[str]:
        """Return and reset the names whose entry, fence or claim changed since the last call, in order, each once."""
        return self.map.take_changed()

    # -- writing

    def announce(self, host: str, port: int, meta: bytes, wall: float, weight: int | None = None) -> EntryChange:
        """Write this process's address. Without ``weight``, the member keeps its weight."""
        return self._enter(self.me, host, port, meta, wall, weight)

    def insert(
        self, name: str, host: str, port: int, wall: float, weight: int | None = None, meta: bytes = b""
    ) -> EntryChange:
        """Add a node on a user's request, and return the change.

        The entry gets a lower incarnation than any process that will join under ``name`` (R6a).
        """
        if name in self:
            raise UsageError(f"{name!r} is already a member")
        if (removed := max(self.fence(name), self.history.current.horizon)) == _TOP_INCARNATION:
            raise UsageError(f"{name!r} cannot be inserted again: no incarnation is higher than the removed one")
        return self._enter(Writer(name, removed + 1), host, port, meta, wall, weight)

    def update(self, name: str, weight: int, wall: float) -> EntryChange:
        """Set the weight of a member, and keep its address and metadata."""
        entry = self._visible(name)
        return self._write(name, replace(entry, weighed=self._stamp(name, wall), weight=weight))

    def remove(self, name: str, *, automatic: bool = False) -> EntryChange:
        """Remove all known incarnations of a member (R6). The fence tells whether the removal was ``automatic``.

        Removing a name again after its automatic removal raises the fence by one, which takes that mark off.
        """
        if name == self.me.name:
            raise UsageError("a member cannot remove itself: use leave()")
        if name not in self and is_automatic_fence(self.fence(name)):
            self.former_weights.pop(name, None)
            return self._write(name, None, fence=self.fence(name) + 1)
        self._visible(name)
        known = self.known(name)
        fence = min(automatic_fence(known), _TOP_INCARNATION) if automatic else known
        return self._write(name, None, fence=fence)

    def leave(self) -> EntryChange:
        """Remove this process, and claim that it has left by itself (R6b)."""
        self._visible(self.me.name)
        self._check_may_write()
        left = self.claim(self.me.name)._replace(rank=Rank.LEFT)
        self.map.merge_claim(self.me.name, left)
        removal = self._write(self.me.name, None, fence=self.known(self.me.name))
        return replace(removal, claim=left)

    def own_change(self) -> EntryChange | None:
        """Return the newest change by this process about itself, with its current claim.

        None if this process is not in the ring. The change is kept rather than made again from the
        current entry, because the incarnations that it replaced may be retired and in no log.
        """
        if self._own_change is None or self.verdict() is not MembershipVerdict.IN:
            return None
        return replace(self._own_change, claim=self.map.stored_claim(self.me.name))

    def _enter(self, who: Writer, host: str, port: int, meta: bytes, wall: float, weight: int | None) -> EntryChange:
        weighed = stamp = self._stamp(who.name, wall)
        if weight is None and (before := self.entry(who.name)) is not None:  # a new address keeps the weight
            weighed, weight = before.weighed, before.weight
        elif weight is None:
            # The times 0 and 1 rank the default below a former weight, and both below any weight that was given.
            weight = self.former_weights.get(who.name, 1)
            weighed = WriteStamp(0 if weight == 1 else 1, *self.me)
        return self._write(who.name, MemberEntry(who.incarnation, stamp, host, port, meta, weighed, weight))

    def _visible(self, name: str) -> MemberEntry:
        entry = self.entry(name)
        if entry is None:
            raise UsageError(f"{name!r} is not a member")
        return entry

    def _check_may_write(self) -> None:
        verdict = self.verdict()
        if verdict in (MembershipVerdict.REMOVED, MembershipVerdict.SUPERSEDED):
            raise UsageError(f"{self.me.name!r} was {verdict.value}: it must join again before it can change the ring")

    def _stamp(self, name: str, wall: float) -> WriteStamp:
        """Return a stamp above the stamps of all entries that the write replaces (R2a)."""
        siblings = self.siblings(name).values()
        highest = max((max(entry.announced.time, entry.weighed.time) for entry in siblings), default=0)
        return WriteStamp(self._hlc.tick(wall, after=min(highest, _TOP_TIME - 1)), *self.me)

    def _context(self, name: str) -> dict[Writer, int]:
        """Return each writer's newest event about the name, including the dots of its entries (R3)."""
        context = self.history.context(name)
        for writer, n in self.siblings(name):
            context[writer] = max(n, context.get(writer, 0))
        return context

    def _write(
        self, name: str, entry: MemberEntry | None, *, fence: int = 0, retired: Mapping[Writer, int] = _NOTHING
    ) -> EntryChange:
        """Replace all entries of a name. All events of this process come from here."""
        self._check_may_write()
        dot = Dot(self.me, self.history.counts.get(self.me, 0) + 1)
        context = {**self._context(name), **retired, self.me: dot.n}
        self.history.record(dot, name)
        self.map.raise_fence(name, fence)
        if retired:
            self.history.raise_floor(name, self.me.incarnation)
        self.map.set_siblings(name, {} if entry is None else {dot: entry})
        change = self._change(dot, name, context)
        if name == self.me.name:
            self._own_change = change
        return change

    def _change(self, dot: Dot, name: str, context: Mapping[Writer, int]) -> EntryChange:
        floor = self.history.floors.get(name, 0)
        return EntryChange(
            dot, name, self.siblings(name), context, self.fence(name), floor, self.map.stored_claim(name)
        )

    # -- agreement on retirement (R9)

    def retire(self) -> EntryChange | None:
        """Retire the event counts of this node's older incarnations, and return the change.

        Return None if there are no such counts, or if this process is not in the ring. Also return None if some member
        has not reported since the view last changed: that member may be the only one that knows some events of the
        older incarnations, and those events would be lost.
        """
        name, incarnation = self.me
        old = [Writer(name, known) for known in self.history.incarnations(name) if known < incarnation]
        entry = self.entry(name)
        if not old or entry is None or self.verdict() is not MembershipVerdict.IN or not self._all_reported():
            return None
        return self._write(name, entry, retired={writer: self.history.counts[writer] for writer in old})

    def report(self, name: str, ring_digest: int) -> None:
        """Record a member's ring digest: if it equals ours, the member has the same events and the same view.

        Reports count for one view; a change of the view discards them.
        """
        if ring_digest == self.ring_digest and name in self and name != self.me.name:
            if self._reported_view != self.view_hash():
                self._reported_view = self.view_hash()
                self._reported.clear()
            self._reported.add(name)

    def _all_reported(self) -> bool:
        if not self._safe.full_reports:
            return True
        reported = len(self._reported) if self._reported_view == self.view_hash() else 0
        return reported == len(self) - 1

    # -- liveness

    def merge_claim(self, name: str, claim: Claim) -> bool:
        """Store a claim if it is higher than the stored claim (R5); return whether it was stored."""
        return self.map.merge_claim(name, claim)

    # -- exchange

    def accepts(self, clock: Clock, names: int) -> bool:
        """Return whether a state with that clock and so many names may be joined.

        A state is refused if it has events of this process that this process never wrote (a forgery or a
        copy), or if the joined state would exceed what a frame can hold.
        """
        history = self.history
        writers = len(history.counts) + sum(writer not in history.counts for writer in clock.counts)
        known = len(self.map) + len(self.map.fences) + len(history.floors) + len(history.logged())
        added = 4 * names + len(clock.floors)
        is_true = clock.counts.get(self.me, 0) <= history.counts.get(self.me, 0)
        return is_true and writers <= MAX_NAMES and known + added <= 8 * MAX_NAMES

    def full_for(self, joining: Writer, change: EntryChange | None) -> Full:
        """Return the full state to send to the node ``joining``, which has sent ``change`` about itself.

        If the node's incarnation is below the horizon, or the node has restored the state of a forgotten incarnation,
        the result includes a fence for the node's name. The node then restarts above the fence, without the state that
        it has restored (R12).
        """
        full, clock = self.full(), self.history.current
        writers = [joining, *(writer for writer in (change.context if change else ()) if writer.name == joining.name)]
        if not any(map(clock.has_forgotten, writers)):
            return full
        return replace(full, fences={**full.fences, joining.name: max(clock.horizon, self.fence(joining.name))})

    def clock(self) -> Clock:
        """Return which events are known here, for a pull."""
        return self.history.clock()

    def lacks(self, clock: Clock) -> bool:
        """Return whether ``clock`` covers an event that this node does not know."""
        return not self.history.covers_clock(clock)
