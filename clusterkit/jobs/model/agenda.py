"""When each schedule has to be looked at next. Pure.

There may be hundreds of thousands of schedules, so no method takes time in proportion to their number.
"""

from collections.abc import Iterable
from math import inf, nextafter

from sortedcontainers import SortedList


class Agenda:
    """Names in the order of their times, and the names whose times have to be decided again.

    >>> agenda = Agenda()
    >>> for name, at in (("a", 1.0), ("b", 1.0), ("c", 1.0), ("tick", 2.0), ("later", 9.0)):
    ...     agenda.put(name, at)
    >>> agenda.due(5.0, limit=2)
    ['a', 'tick']
    """

    def __init__(self) -> None:
        self._times: dict[str, float] = {}
        self._order: SortedList[tuple[float, str]] = SortedList()
        self._changed: dict[str, None] = {}  # from the earliest change

    @property
    def next_at(self) -> float:
        """The earliest time at which a schedule is due; minus infinity if changed schedules need planning."""
        if self._changed:
            return -inf
        return self._order[0][0] if self._order else inf

    def put(self, name: str, at: float) -> None:
        """Record that the schedule ``name`` is due at the time ``at``. If ``at`` is infinity, remove the schedule."""
        if name in self._times:
            self._order.remove((self._times.pop(name), name))
        if at < inf:
            self._times[name] = at
            self._order.add((at, name))

    def mark(self, names: Iterable[str]) -> None:
        """Note that some schedules have changed."""
        for name in names:
            self._changed.pop(name, None)
            self._changed[name] = None

    def take_changed(self, limit: int) -> list[str]:
        """Remove and return the names that have changed most recently.

        At a start all schedules count as changed, and a new change should not have to wait for them.
        """
        return [self._changed.popitem()[0] for _ in range(min(limit, len(self._changed)))]

    def due(self, now: float, limit: int) -> list[str]:
        """Return up to ``limit`` names that are due.

        Half of them are the names that have been due longest, and half became due most recently, so that a frequent
        schedule does not wait for a backlog.
        """
        end = self._order.bisect_left((nextafter(now, inf), ""))
        oldest = min(end, limit - limit // 2)
        return [name for _, name in (*self._order[:oldest], *self._order[max(oldest, end - limit // 2) : end])]
