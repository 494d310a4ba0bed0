"""Exponential backoff with a cap and full jitter: the delay before the next try.

Full jitter draws each delay from the whole interval ``[0, cap]``, so that nodes
which lost the same peer at the same moment do not all dial it at once.

Reference: M. Brooker, "Exponential Backoff and Jitter" (2015).
"""

from clusterkit.base.rng import Rng

_MAX_DOUBLINGS = 64  # more would pass every limit, and finally overflow


def delay_after(failures: int, first: float, limit: float) -> float:
    """Return the delay without jitter, for a caller that stores its count of earlier ``failures``.

    >>> [delay_after(failures, first=1.0, limit=5.0) for failures in (0, 1, 2, 3, 10_000)]
    [1.0, 2.0, 4.0, 5.0, 5.0]
    """
    return min(limit, first * 2.0 ** min(failures, _MAX_DOUBLINGS))


class Backoff:
    """The delays between tries of one operation, in seconds. Without ``rng`` there is no jitter.

    >>> from random import Random
    >>> backoff = Backoff(first=0.1, limit=5.0, rng=Random(1))
    >>> all(0 <= backoff.next() <= 0.1 * 2**tried for tried in range(5))
    True
    >>> backoff.reset()
    >>> backoff.next() <= 0.1
    True
    >>> steady = Backoff(first=1.0, limit=3.0)
    >>> [steady.next() for _ in range(4)]
    [1.0, 2.0, 3.0, 3.0]
    """

    def __init__(self, first: float, limit: float, rng: Rng | None = None, *, factor: float = 2.0) -> None:
        self._first = min(first, limit)
        self._limit = limit
        self._rng = rng
        self._factor = factor
        self._cap = self._first

    def next(self) -> float:
        """Draw the delay before the next try, and multiply the cap for the following delay by ``factor``."""
        delay = self._cap if self._rng is None else self._rng.uniform(0.0, self._cap)
        self._cap = min(self._limit, self._cap * self._factor)
        return delay

    def reset(self) -> None:
        """Start again with the first delay, after a successful try."""
        self._cap = self._first
