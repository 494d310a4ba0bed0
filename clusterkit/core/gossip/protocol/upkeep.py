"""Periodic upkeep of the ring.

Every 5 seconds a member retires the clock entries of its earlier incarnations and forgets old removal records.
It removes children that have ended with their parent, and if it is configured to, members that have been down too long.
`Forgetting` limits how many former members it remembers.
"""

from collections.abc import Callable, Iterable

from clusterkit.base.identity import draw_incarnation, is_automatic_fence
from clusterkit.core.gossip.members import FAMILY_KEY
from clusterkit.core.gossip.protocol.messages import ProbeAck, RingMessage
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.replication.frames import EntryChange
from clusterkit.core.gossip.replication.state import RingState

_EVERY = 5.0  # seconds
_HEALING = 20.0  # seconds in which all links return after a network split: a backoff, a dial and a handshake
_KEPT_NAMES = 1_000  # the latest removals, which are never forgotten; also the fewest that are forgotten at a time
CONSENT = (1 << 64) - 1
"""The number of a `ProbeAck` that answers no probe, but consents to forgetting."""


class Upkeep:
    """The upkeep of one run. ``removal_ttl`` and ``auto_remove_after`` are seconds; None removes no member."""

    def __init__(self, ring: RingState, view: MemberView, removal_ttl: float, auto_remove_after: float | None) -> None:
        self.next_deadline: float | None = None  # None until `start`
        self._ring = ring
        self._view = view
        self._removal_ttl = removal_ttl
        self._auto_remove_after = auto_remove_after
        self._healed_at = 0.0  # this node has lacked a majority, so it removes no member before that time

    def start(self, now: float) -> None:
        """Schedule the first upkeep."""
        self.next_deadline = now + _EVERY

    def is_due(self, now: float) -> bool:
        """Return whether `run` would do anything."""
        return self.next_deadline is not None and now >= self.next_deadline

    def run(self, now: float, *, settled: bool, silent: Iterable[str] = ()) -> list[EntryChange]:
        """Run the periodic upkeep of the ring if it is due, and return the changes to broadcast.

        The upkeep forgets old removal records and removes members that have been down for too long. If ``settled`` is
        true, it also retires this node's older incarnations. ``silent`` are the members that have not answered a sweep.
        """
        if not self.is_due(now):
            return []
        self.next_deadline = now + _EVERY
        if gone := self._view.take_gone_for(self._removal_ttl, now):
            self._ring.forget_removals(gone)
        retired = self._ring.retire() if settled else None
        removals = self._remove_down_members(now, silent)
        return removals if retired is None else [retired, *removals]

    def _remove_down_members(self, now: float, silent: Iterable[str]) -> list[EntryChange]:
        """Remove members that have been down for too long.

        Only the first member by name does this, and only if it reaches more than half of the members. The two sides
        of a network split therefore never remove each other. A member that has just regained its majority waits,
        because the members that it has not reached again may never have been down for the others.
        Children neither remove members nor count as members here (rule 2 for children).
        """
        if not self._has_majority_without(self._view.unheard):
            self._healed_at = now + _EVERY + _HEALING  # the majority may return just before the next upkeep

        # On the smaller side of a split, the first verdicts come sooner than the sweep ends.
        is_sure = now >= self._healed_at and self._has_majority_without(silent)
        is_first = self._reachable_without_children()[:1] == [self._ring.me.name]
        names = [name for name in self._view.down_for(0.0, now) if self._is_left_behind(name, is_first and is_sure)]
        if self._auto_remove_after is not None and is_first and is_sure:
            names += self._view.down_for(self._auto_remove_after, now)
        return [self._ring.remove(name, automatic=True) for name in dict.fromkeys(names)]

    def _is_left_behind(self, name: str, may_remove_others: bool) -> bool:
        """Return whether a member that is down is a child that this node should remove (rule 4 for children).

        A restarted parent knows that its former children have ended, so it needs no majority. The children of a parent
        that has left, or that an operator has removed, are removed without a delay. A parent that was removed
        automatically may only be paused, so its children get the usual delay.
        """
        members, parent = self._view.members, self._view.children.get(name)
        if parent is None or parent not in members:  # this node too, while it leaves
            return may_remove_others and parent is not None and not is_automatic_fence(self._ring.fence(parent))
        is_own = parent == self._ring.me.name and parent not in self._view.children
        return is_own and members[parent].meta.get(FAMILY_KEY) != members[name].meta.get(FAMILY_KEY)

    def _has_majority_without(self, names: Iterable[str]) -> bool:
        total = len(self._view.members) - len(self._view.children)
        return 2 * len(set(self._reachable_without_children()).difference(names)) > total

    def _reachable_without_children(self) -> list[str]:
        return [name for name in self._view.reachable() if name not in self._view.children]


class Forgetting:
    """Replaces the records of the oldest former members by one number, the horizon (R14).

    An incarnation below the horizon that the ring does not know counts as removed, so a stale peer cannot bring it
    back. This rule must never remove a current member. The first member by name therefore decides, and only when all
    others have consented with the same view. That member forgets only incarnations that began at least ``min_age``
    seconds ago, so that a node that starts now is above the horizon. The other members follow through anti-entropy.
    """

    def __init__(
        self, ring: RingState, wall: Callable[[], float], send: Callable[[str, RingMessage], None], min_age: float
    ) -> None:
        self._ring = ring
        self._wall = wall
        self._send = send
        self._min_age = min_age
        self._consents: dict[str, int] = {}  # the view with which each member has consented

    def consented(self, name: str, ring_digest: int) -> None:
        """Record a member's consent, if it has the same state."""
        if ring_digest == self._ring.ring_digest:
            self._consents[name] = self._ring.view_hash()

    def run(self) -> None:
        """Forget the oldest former members if there are too many, and all other members have consented.

        Only the first member by name forgets them. Every other member sends its consent to that member instead.
        """
        ring = self._ring
        self._consents = {name: view for name, view in self._consents.items() if view == ring.view_hash()}
        if len(ring.map.fences) < 2 * _KEPT_NAMES or ring.me.name not in ring:
            return
        first, *others = ring.names
        if first != ring.me.name:
            self._send(first, ProbeAck(CONSENT, (ring.ring_digest, ring.claims_digest)))
        elif all(name in self._consents for name in others) and len(names := self._forgettable()) >= _KEPT_NAMES:
            ring.forget_names(names)

    def _forgettable(self) -> list[str]:
        """Return the former members that are old enough to forget.

        The writer of a current entry is kept, because the clock must still cover that entry's dot.
        """
        ring = self._ring
        newest = draw_incarnation(int((self._wall() - self._min_age) * 1000), 0)
        writers = {dot.writer.name for name in ring.names for dot in ring.siblings(name)}
        former = [name for name in ring.map.fences if name not in ring][:-_KEPT_NAMES]
        return [name for name in former if ring.known(name) < newest and name not in writers]
