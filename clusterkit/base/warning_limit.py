"""Keeps a warning from being repeated: it is given once for each key, or once in each interval."""

from collections import OrderedDict
from collections.abc import Hashable
from math import inf


class WarningLimit:
    """Remembers which warnings were given. Threads may share it.

    It keeps the ``size`` latest keys, so that names from the program cannot fill the memory. With ``size=1`` and the
    text as the key, a warning is given whenever its text changes.

    >>> once = WarningLimit()
    >>> [once.allows(name) for name in ["a", "b", "a"]]
    [True, True, False]
    >>> each_minute = WarningLimit(interval=60.0)
    >>> [each_minute.allows(now=second) for second in [0.0, 59.0, 60.0]]
    [True, False, True]
    """

    __slots__ = ("_interval", "_quiet_until", "_size")

    def __init__(self, *, interval: float = inf, size: int = 1024) -> None:
        self._interval = interval
        self._size = size
        self._quiet_until: OrderedDict[Hashable, float] = OrderedDict()

    def __contains__(self, key: Hashable) -> bool:
        """Return whether a warning was given for the key. This lets a caller skip a costly check."""
        return key in self._quiet_until

    def allows(self, key: Hashable = None, *, now: float = 0.0) -> bool:
        """Return whether a warning for ``key`` is allowed now, and if so, record the warning as given.

        ``now`` is needed only if this limit has an ``interval``.
        """
        if now < self._quiet_until.get(key, -inf):
            return False
        self._quiet_until[key] = now + self._interval
        if len(self._quiet_until) > self._size:
            self._quiet_until.popitem(last=False)
        return True

    def reset(self) -> None:
        """Allow all warnings again, because their cause has passed."""
        self._quiet_until.clear()
