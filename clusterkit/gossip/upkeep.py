"""Periodic upkeep of the ring.

Every 5 seconds a member retires the clock entries of its earlier incarnations and forgets old removal records.
If it is configured to, it also removes members that have been down too long.
"""

from clusterkit.gossip.replication.frames import Change
from clusterkit.gossip.replication.state import RingState
from clusterkit.gossip.view import MemberView

_EVERY = 5.0  # seconds


class Upkeep:
    """The upkeep of one run. ``removal_ttl`` and ``auto_remove_after`` are seconds; None removes no member."""

    def __init__(self, ring: RingState, view: MemberView, removal_ttl: float, auto_remove_after: float | None) -> None:
        self.next_deadline: float | None = None
        self._ring = ring
        self._view = view
        self._removal_ttl = removal_ttl
        self._auto_remove_after = auto_remove_after

    def start(self, now: float) -> None:
        """Start the timer."""
        self.next_deadline = now + _EVERY

    def run(self, now: float, *, settled: bool) -> list[Change]:
        """Do what is due, and return the changes to broadcast."""
        if self.next_deadline is None or now < self.next_deadline:
            return []
        self.next_deadline = now + _EVERY
        if gone := self._view.take_gone_for(self._removal_ttl, now):
            self._ring.forget_removals(gone)
        retired = self._ring.retire() if settled else None
        return [*([] if retired is None else [retired]), *self._remove_down_members(now)]

    def _remove_down_members(self, now: float) -> list[Change]:
        """Remove members that have been down for too long.

        Only the first member by name does this, and only if it reaches more than half of the members. The two sides
        of a network split therefore never remove each other.
        """
        reachable = self._view.reachable()
        decides = reachable[:1] == [self._ring.me.name] and 2 * len(reachable) > len(self._view.members)
        if self._auto_remove_after is None or not decides:
            return []
        return [self._ring.remove(name, automatic=True) for name in self._view.down_for(self._auto_remove_after, now)]
