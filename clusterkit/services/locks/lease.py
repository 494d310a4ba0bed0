"""When a node stops trusting its own locks, and when other nodes may take them over. This module is pure.

Time is only ever a duration on one machine's monotonic clock. No machine compares its clock with another's.

- A holder counts from *before* it sent the last confirmed renewal, and gives up after `HOLD` of the lease.
- An observer counts from *after* it first read the current version, and waits for `WATCH` of the lease. Observations
  from before a restart, or of an earlier version, do not count.

The observer starts later than the holder and waits longer. The holder has therefore given up first, even if their
clocks differ in speed by a quarter. The time in between lets the holder's block finish being cancelled.
"""

HOLD = 0.75
"""The fraction of a lease after which a holder without a confirmed renewal has lost its locks."""
WATCH = 1.02
"""The fraction of a lease for which an observer must see the same version before it may end a session."""
RENEW = 0.2
"""The fraction of a lease after which it is renewed."""
_MAX_OBSERVED = 10_000  # sessions; one that ends by itself may never be looked at again


class Observer:
    """One node's observations of the sessions of other nodes.

    >>> observer = Observer()
    >>> observer.is_silent("a/5f", 7, 10.0, now=100.0), observer.is_silent("a/5f", 7, 10.0, now=110.2)
    (False, True)
    >>> observer.is_silent("a/5f", 8, 10.0, now=111.0)
    False
    """

    def __init__(self) -> None:
        self._first: dict[str, tuple[int, float]] = {}  # by session: the version, and when it was first seen

    def is_silent(self, session: str, version: int, lease: float, now: float) -> bool:
        """Note the ``version`` of a session's register, and return whether it is unchanged for a whole ``lease``.

        If so, the session's node has stopped renewing it. ``now`` must be a time from after the register was read.
        """
        seen, since = self._first.get(session, (-1, now))
        if seen != version:
            self._first[session] = version, now
            if len(self._first) > _MAX_OBSERVED:
                del self._first[next(iter(self._first))]
            return False
        return now - since >= lease * WATCH

    def forget(self, session: str) -> None:
        """Forget a session that has ended."""
        self._first.pop(session, None)
