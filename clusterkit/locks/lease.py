"""When a node stops trusting its own locks, and when others may take them over. Pure.

Time is only ever a duration on one machine's monotonic clock: no machine compares its clock with another's.

- A holder counts from *before* it sent the last renewal that was confirmed, and gives up after `HOLD` of the lease.
- An observer counts from *after* it first read the version that is still there, and waits for `WATCH` of the lease. What it has
  seen before a restart, or of an earlier version, does not count.

The observer begins later than the holder and waits longer. So the holder has given up first, even if their clocks differ in
speed by a quarter. The time in between is for the holder's program, which is being cancelled.
"""

HOLD = 0.75
"""The part of a lease after which a holder without a confirmed renewal has lost its locks."""
WATCH = 1.02
"""The part of a lease for which an observer must see the same version before it may end a session."""
RENEW = 0.2
"""The part of a lease after which it is renewed."""


class Observer:
    """What one node has seen of the sessions of other nodes.

    >>> observer = Observer()
    >>> observer.is_silent("a/5f", 7, 10.0, now=100.0), observer.is_silent("a/5f", 7, 10.0, now=110.2)
    (False, True)
    >>> observer.is_silent("a/5f", 8, 10.0, now=111.0)
    False
    """

    def __init__(self) -> None:
        self._first: dict[str, tuple[int, float]] = {}  # by session: the version, and when it was first seen

    def is_silent(self, session: str, version: int, lease: float, now: float) -> bool:
        """Return whether a session has had the same version for its whole lease. ``now`` is after it was read."""
        seen, since = self._first.get(session, (-1, now))
        if seen != version:
            self._first[session] = version, now
            return False
        return now - since >= lease * WATCH

    def forget(self, session: str) -> None:
        """Forget a session that has ended."""
        self._first.pop(session, None)
