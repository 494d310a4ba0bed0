"""The bounded queue of one subscriber, with a `Lagged` wherever messages are missing.

Each gap has one `Lagged`, however many messages are missing. So a queue holds at most one `Lagged` more than messages.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Literal, get_args

from clusterkit.base.checks import check_count
from clusterkit.base.event_queue import Lagged
from clusterkit.errors import ConfigError

Overflow = Literal["drop_oldest", "drop_newest", "disconnect"]
LossCause = Literal["dropped", "disconnected", "missed"]


class MessageQueue[T]:
    """The unread messages of a subscriber. ``overflow`` is the policy for when ``limit`` messages are unread.

    Dropped messages are counted in ``counters["lagged"]``.

    >>> queue = MessageQueue(2, "drop_oldest")
    >>> for message in "abc":
    ...     queue.put(message)
    >>> queue.take(), queue.take(), queue.take(), queue.take()
    (Lagged(missed=1), 'b', 'c', None)
    """

    def __init__(self, limit: int, overflow: Overflow, counters: Counter[str] | None = None) -> None:
        self.limit = check_count("limit", limit)
        if overflow not in get_args(Overflow):
            raise ConfigError(f"overflow is {overflow!r}: it must be one of {', '.join(get_args(Overflow))}")
        self._overflow = overflow
        self.overflowed = False
        """Whether a message arrived while the queue was full, with ``overflow="disconnect"``."""
        self.missed = 0
        """How many messages are known to be missing; a gap of unknown length adds none."""
        self.on_loss: Callable[[LossCause, int], object] = lambda _cause, _count: None
        """Called with the cause and the number of messages whenever some are lost."""
        self._counters = Counter() if counters is None else counters
        self._items: deque[T | Lagged] = deque()
        self._gaps = 0
        self._history: deque[T | Lagged] | None = None

    def __len__(self) -> int:
        """Count the unread messages."""
        history = sum(not isinstance(item, Lagged) for item in self._history) if self._history else 0
        return len(self._items) - self._gaps + history

    def begin_with(self, history: Iterable[T | Lagged]) -> None:
        """Put earlier messages before all others. They do not count against the limit, and are never dropped."""
        items: deque[T | Lagged] = deque()
        for item in history:
            if isinstance(item, Lagged):
                self.missed += item.missed
                if items and isinstance(last := items[-1], Lagged):
                    items[-1] = Lagged(last.missed + item.missed)
                    continue
            items.append(item)
        self._history = items or None

    @property
    def ends_with_unknown_gap(self) -> bool:
        """Whether the last item is a ``Lagged(0)``, which a reader that takes only the messages would never reach."""
        return bool(self._gaps) and isinstance(last := self._items[-1], Lagged) and not last.missed

    @property
    def has_history(self) -> bool:
        """Whether the next item comes from the history that the queue began with."""
        return bool(self._history)

    @property
    def oldest(self) -> T | None:
        """The oldest unread message, apart from the history."""
        return next((item for item in self._items if not isinstance(item, Lagged)), None)

    def put(self, message: T) -> None:
        """Add a message, following ``overflow`` if the queue is full."""
        self.offer(message)

    def offer(self, message: T) -> bool:
        """Add a message, following ``overflow`` if the queue is full. Return whether the new message was queued."""
        if len(self._items) - self._gaps < self.limit:
            self._items.append(message)
            return True
        self._counters["lagged"] += 1
        if self._overflow == "drop_oldest":
            self._drop_oldest()
            self._items.append(message)
            return True
        if self._overflow == "drop_newest":
            self.put_gap(1, "dropped")
        else:
            self.overflowed = True
            self.on_loss("disconnected", 1)
        return False

    def put_gap(self, missed: int, cause: LossCause = "missed") -> None:
        """Add a gap after the queued messages. ``missed`` is the number of lost messages, or 0 if it is unknown."""
        self.missed += missed
        if missed:
            self.on_loss(cause, missed)
        if self._items and isinstance(last := self._items[-1], Lagged):
            self._items[-1] = Lagged(last.missed + missed)
        else:
            self._items.append(Lagged(missed))
            self._gaps += 1

    def _drop_oldest(self) -> None:
        """Drop the first message, and join the gaps around it."""
        self.missed += 1
        self.on_loss("dropped", 1)
        missed = 1
        if isinstance(first := self._items.popleft(), Lagged):
            missed += first.missed
            self._gaps -= 1
            self._items.popleft()
        if self._items and isinstance(after := self._items[0], Lagged):
            missed += after.missed
            self._items.popleft()
            self._gaps -= 1
        self._items.appendleft(Lagged(missed))
        self._gaps += 1

    def take(self) -> T | Lagged | None:
        """Remove and return the next message or gap, or None if the queue is empty."""
        if self._history:
            return self._history.popleft()
        if not self._items:
            return None
        item = self._items.popleft()
        if self._gaps and isinstance(item, Lagged):
            self._gaps -= 1
        return item
