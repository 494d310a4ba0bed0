"""`HybridClock`, a hybrid logical clock: timestamps that follow the wall clock and never go backwards.

A stamp is a 64-bit integer: milliseconds since the Unix epoch in the upper 48 bits,
a counter in the lower 16 (Kulkarni et al., "Logical Physical Clocks", 2014). Stamps
are ordered by this value, the same on every node. If the counter overflows, it
carries into the milliseconds, and the order stays correct.

Rules:

- A new stamp is greater than every stamp issued or observed before.
- A stamp that is more than ``max_skew`` ahead of the reader's time is reported
  and not followed, because one wrong clock must not move all others into the future.
- Time is an argument, in seconds since the Unix epoch. It may go backwards.

Not promised: that stamps of different nodes are never equal (add the node to
break ties), or that a greater stamp means knowledge of a smaller stamp.
"""

from collections.abc import Mapping
from typing import Any, Self

from clusterkit.base.checks import Duration, to_seconds
from clusterkit.clocks.vector import checked_time
from clusterkit.errors import ArgumentTypeError, ConfigError

_COUNTER_BITS = 16
_STAMPS = 1 << 64
_LATEST = 2.0**48 / 1000  # seconds; the last time with a stamp


class HybridClock:
    """The hybrid clock of one node.

    Stamps from other nodes are followed only if they are at most ``max_skew`` seconds ahead of this node's time.

    >>> clock = HybridClock(max_skew=60.0)
    >>> first = clock.tick(1000.0)
    >>> clock.tick(999.0) > first
    True
    >>> clock.observe(stamp_at(1030.0), 1000.0)
    0.0
    >>> clock.tick(1000.0) > stamp_at(1030.0)
    True
    """

    __slots__ = ("_last", "_max_skew")

    def __init__(self, max_skew: Duration = 60.0) -> None:
        max_skew = to_seconds("max_skew", max_skew)
        if not max_skew >= 0:
            raise ConfigError(f"max_skew must be 0 or more seconds, not {max_skew}")
        self._max_skew = max_skew
        self._last = 0  # the latest stamp, issued or followed

    @property
    def last(self) -> int:
        """The greatest stamp that this clock has issued, or has accepted in `observe`; 0 at first.

        >>> HybridClock().last
        0
        """
        return self._last

    def tick(self, now: float, after: int = 0) -> int:
        """Return a new stamp, greater than ``after`` and than all stamps issued or followed before.

        ``after`` is the greatest stamp that the new event replaces. If ``after`` is more than ``max_skew`` ahead of
        ``now``, the new stamp still exceeds it, but later stamps need not.
        Raises `ConfigError` if the stamp does not fit into 64 bits.

        >>> clock = HybridClock()
        >>> far = stamp_at(5000.0)
        >>> clock.tick(1000.0, after=far) == far + 1
        True
        >>> clock.tick(1000.0) < far
        True
        """
        if type(now) is float and 0.0 <= now < _LATEST and type(after) is int and after == 0:  # the fast path
            stamp = int(now * 1000) << _COUNTER_BITS
            if stamp <= self._last:
                stamp = self._last + 1
            if stamp < _STAMPS:
                self._last = stamp
                return stamp
        own = max(stamp_at(now), self._last + 1)
        drawn = max(own, _checked(after) + 1)
        if drawn >= _STAMPS:
            raise ConfigError(f"no 64-bit stamp is left above {drawn - 1}")
        self._last = drawn if self._excess(drawn, now) == 0 else own
        return drawn

    def observe(self, stamp: int, now: float) -> float:
        """Follow the stamp of another node, so that later stamps are greater, and return 0.0.

        A stamp more than ``max_skew`` ahead of ``now`` is not followed, and the result is its lead in seconds.
        Raises `TypeError` or `ConfigError` for an invalid stamp.

        >>> HybridClock(max_skew=60.0).observe(stamp_at(1100.0), 1000.0)
        100.0
        """
        is_valid = type(stamp) is int and type(now) is float and 0 <= stamp < _STAMPS and 0.0 <= now < _LATEST
        if is_valid and (stamp >> _COUNTER_BITS) - int(now * 1000) <= 1000 * self._max_skew:  # the fast path
            self._last = max(self._last, stamp)
            return 0.0
        excess = self._excess(_checked(stamp), now)
        if excess == 0:
            self._last = max(self._last, stamp)
        return excess

    def to_dict(self) -> dict[str, Any]:
        """Return plain data for JSON or msgpack.

        >>> HybridClock().to_dict()
        {'last': 0, 'max_skew': 60.0}
        """
        return {"last": self._last, "max_skew": self._max_skew}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Self:
        """Read the output of `to_dict`; raises `ConfigError` for anything else.

        >>> HybridClock.from_dict({"last": 7, "max_skew": 1.0}).last
        7
        """
        try:
            clock = cls(data["max_skew"])
            clock._last = _checked(data["last"])
        except (KeyError, TypeError, ValueError) as error:
            raise ConfigError(f"not the data of a hybrid clock: {error!r}") from error
        return clock

    def _excess(self, stamp: int, now: float) -> float:
        ahead = ((stamp >> _COUNTER_BITS) - (stamp_at(now) >> _COUNTER_BITS)) / 1000
        return ahead if ahead > self._max_skew else 0.0


def stamp_at(now: float) -> int:
    """Return the smallest stamp of a time in seconds since the Unix epoch; earlier times count as 0.

    >>> stamp_at(1.5) == 1500 << 16
    True
    """
    return _checked(max(0, int(checked_time(now) * 1000)) << _COUNTER_BITS)


def time_of(stamp: int) -> float:
    """Return the time of a stamp in seconds, to the millisecond.

    >>> time_of(stamp_at(1.5) + 7)
    1.5
    """
    return (stamp >> _COUNTER_BITS) / 1000


def _checked(stamp: int) -> int:
    if type(stamp) is not int:
        raise ArgumentTypeError(f"a stamp must be an int, not {type(stamp).__name__}: {stamp!r}")
    if not 0 <= stamp < _STAMPS:
        raise ConfigError(f"a stamp must be in range(2**64), not {stamp}")
    return stamp
