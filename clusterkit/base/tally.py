"""Counts events by kind. Beyond a maximum number of kinds, the least recent kind is forgotten."""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass


@dataclass(slots=True)
class Counted[K: Hashable]:
    """The number of events of one kind, the time and the ``text`` of the last one, and their largest ``size``."""

    kind: K
    count: int = 0
    at: float = 0.0
    size: float = 0.0
    text: str = ""


class RecentCounts[K: Hashable]:
    """The ``limit`` most recent kinds of event, and how often each happened. `add` is O(1).

    >>> tally = RecentCounts[str](limit=2)
    >>> for second, kind in enumerate(["a", "b", "b", "c"]):
    ...     tally.add(kind, float(second))
    >>> [(entry.kind, entry.count, entry.at) for entry in tally]
    [('c', 1, 3.0), ('b', 2, 2.0)]
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._kinds: OrderedDict[K, Counted[K]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._kinds)

    def __iter__(self) -> Iterator[Counted[K]]:
        """Iterate over all kinds, the latest first."""
        return reversed(self._kinds.values())

    def add(self, kind: K, now: float, size: float = 0.0, text: str = "", count: int = 1) -> None:
        """Count events of a kind."""
        counted = self._kinds.get(kind)
        if counted is None:
            counted = self._kinds[kind] = Counted(kind)
            if len(self._kinds) > self._limit:
                self._kinds.popitem(last=False)
        else:
            self._kinds.move_to_end(kind)
        counted.count += count
        counted.at, counted.text = now, text
        counted.size = max(counted.size, size)
