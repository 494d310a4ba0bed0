"""The keys whose alarms are overdue, and the order in which they are woken. This module is pure.

After downtime all alarms may be overdue. Starting their actors together would make calls wait behind all of them, and
time out. So each key that is woken takes one of a limited number of slots, and the oldest alarm gets the next free one.
A key keeps its slot until its alarms are done, but for at most 10 s, so that handlers that hang do not stop the rest. A
message starts a key out of turn, and with it its alarms.
"""

from sortedcontainers import SortedList

LONGEST_SLOT = 10.0
"""The seconds after which a key must give up its slot, so that handlers that hang do not stop the other alarms."""


class AlarmBacklog:
    """The overdue keys of one class, of which at most ``limit`` have a slot.

    >>> backlog = AlarmBacklog(limit=1)
    >>> backlog.add("new", since=20.0), backlog.add("old", since=10.0)
    (None, None)
    >>> backlog.take(now=0.0), backlog.take(now=0.0)
    ('old', None)
    >>> backlog.remove("old")
    >>> backlog.take(now=0.0)
    'new'
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._order: SortedList[tuple[float, str]] = SortedList()
        self._waiting: dict[str, float] = {}  # the same keys as in `_order`; none of them has a slot
        self._slots: dict[str, float] = {}  # by key: when it was taken

    def __bool__(self) -> bool:
        return bool(self._waiting or self._slots)

    @property
    def is_ready(self) -> bool:
        """Whether a key is waiting and a slot is free."""
        return bool(self._waiting) and len(self._slots) < self._limit

    def add(self, key: str, since: float) -> None:
        """Queue a key, which gives up its slot or its former place."""
        self.remove(key)
        self._waiting[key] = since
        self._order.add((since, key))

    def take(self, now: float) -> str | None:
        """Give a slot to the oldest key and return that key, if `is_ready`."""
        if not self.is_ready:
            return None
        _, key = self._order.pop(0)
        del self._waiting[key]
        self._slots[key] = now
        return str(key)

    def remove(self, key: str) -> None:
        """Forget a key, and free its slot."""
        self._slots.pop(key, None)
        if (since := self._waiting.pop(key, None)) is not None:
            self._order.remove((since, key))

    def note_running(self, key: str, now: float) -> None:
        """Note that a key's actor is working on its alarms.

        A key with a slot keeps it for up to `LONGEST_SLOT`. A key that waits for a slot leaves the queue.
        """
        if key not in self._slots or now >= self._slots[key] + LONGEST_SLOT:
            self.remove(key)
