"""Decides when a member has been down for so long that its replicas are made again on other members. Pure.

Such a member is *overdue*. Only gossip's verdict counts, and not a broken link: a leader that replaced a member which
the next leader can reach would move the replicas to and fro.

Each member measures the time by itself, so members disagree for a while. That is harmless, because `View.wanted` never
adds a replica that cannot be reached, and so no leader takes a replacement back.
"""

from collections.abc import Sequence
from math import inf

from clusterkit.services.store.protocol.placement import Peer

IN_MEMORY = 60.0  # seconds
ON_DISK = 300.0  # seconds, longer than a reboot takes


class Downtimes:
    """How long the other members have been down without a break, as one member has seen it."""

    def __init__(self) -> None:
        self.next_at = inf
        """When another member will be overdue, unless it returns first."""
        self._overdue_at: dict[str, float] = {}

    def overdue(self, peers: Sequence[Peer], now: float) -> set[str]:
        """Note which of ``peers`` are down now, and return the replicas of those that are overdue."""
        # When a long network split heals, the members return one by one. The first must not get the replicas of the
        # others, so its return restarts their times.
        if any(not peer.is_down and self._overdue_at.get(peer.replica, inf) <= now for peer in peers):
            self._overdue_at = {}

        self._overdue_at = {
            peer.replica: self._overdue_at.get(peer.replica, now + (ON_DISK if peer.is_durable else IN_MEMORY))
            for peer in peers
            if peer.is_down
        }
        self.next_at = min((at for at in self._overdue_at.values() if at > now), default=inf)
        return {replica for replica, at in self._overdue_at.items() if at <= now}
