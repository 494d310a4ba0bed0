"""Rate limits per source address: token buckets in a bounded table.

A bucket fills at a constant rate, up to its burst size. `TokenBucket.take` may borrow a future token and returns how
long to wait for it, so requests queue up. A caller that gives up returns its token.

An unknown source has a full bucket, so full buckets need not be stored. Beyond the maximum number of sources, the
oldest are forgotten, which only works in their favour.

Sources wait instead of being refused, because a cluster that restarts behind one address must be able to connect. Each
source has its own bucket, so that a flood from one address does not delay the others.
"""

from itertools import islice

_MAX_SOURCES = 4_096


class TokenBucket:
    """The tokens of one source: ``rate`` new ones a second, at most ``burst``.

    >>> bucket = TokenBucket(rate=2.0, burst=1, now=0.0)
    >>> bucket.take(0.0), bucket.take(0.0), bucket.take(0.0)
    (0.0, 0.5, 1.0)
    """

    __slots__ = ("_at", "_burst", "_level", "_rate")

    def __init__(self, rate: float, burst: int, now: float) -> None:
        self._rate = rate
        self._burst = burst
        self._level = float(burst)  # the tokens left, at most `burst`; negative while takers wait for theirs
        self._at = now

    def take(self, now: float) -> float:
        """Take a token, and return the delay in seconds until it may be used."""
        self._fill(now)
        self._level -= 1
        return max(0.0, -self._level / self._rate)

    def give_back(self) -> None:
        """Put an unused token back into the bucket."""
        self._level += 1

    def is_full(self, now: float) -> bool:
        """Return whether the bucket is full, so that the source may be forgotten."""
        self._fill(now)
        return self._level >= self._burst

    def _fill(self, now: float) -> None:
        self._level = min(self._burst, self._level + (now - self._at) * self._rate)
        self._at = now


class TokenBuckets:
    """The buckets of all sources. Each call is O(1), amortised."""

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = burst
        self._buckets: dict[str, TokenBucket] = {}
        self._sweep_at = 64  # the number of sources at which full buckets are removed

    def __len__(self) -> int:
        return len(self._buckets)

    def of(self, source: str, now: float) -> TokenBucket:
        """Return the bucket of a source."""
        bucket = self._buckets.get(source)
        if bucket is None:
            if len(self._buckets) >= self._sweep_at:
                self._sweep(now)
            bucket = self._buckets[source] = TokenBucket(self._rate, self._burst, now)
        return bucket

    def _sweep(self, now: float) -> None:
        self._buckets = {source: bucket for source, bucket in self._buckets.items() if not bucket.is_full(now)}
        if (over := len(self._buckets) - _MAX_SOURCES // 2) > 0:  # drop many at a time, so that sweeps are rare
            self._buckets = dict(islice(self._buckets.items(), over, None))
        self._sweep_at = min(_MAX_SOURCES, max(64, 2 * len(self._buckets)))
