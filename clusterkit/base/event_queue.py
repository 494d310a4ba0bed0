"""Queues between a source of events and one reader, which may be slow.

An `EventQueue` is bounded. Each implementation decides what to do when it is full, but the reader always gets a
`Lagged` when events are missing. `LatestEvents` drops the oldest event;
`clusterkit.services.registry.offers.UnreadEvents` merges events.
"""

from collections import deque
from dataclasses import dataclass
from typing import Protocol, TypeVar

from clusterkit.base.checks import check_count

E = TypeVar("E")


@dataclass(frozen=True, slots=True)
class Lagged:
    """A reader was too slow and missed ``missed`` events."""

    missed: int


class EventQueue(Protocol[E]):
    """The unread events of one reader."""

    def put(self, event: E) -> None:
        """Add an event."""

    def take(self) -> E | Lagged | None:
        """Remove and return the next event; None when the queue is empty."""


class LatestEvents[E]:
    """A queue of at most ``limit`` events that drops the oldest one when it is full.

    >>> queue = LatestEvents(2)
    >>> for event in "abc":
    ...     queue.put(event)
    >>> queue.take(), queue.take(), queue.take(), queue.take()
    (Lagged(missed=1), 'b', 'c', None)
    """

    def __init__(self, limit: int) -> None:
        self._events: deque[E] = deque(maxlen=check_count("limit", limit))
        self._missed = 0

    def put(self, event: E) -> None:
        """Add an event."""
        self._missed += len(self._events) == self._events.maxlen
        self._events.append(event)

    def take(self) -> E | Lagged | None:
        """Remove and return the next event; first a `Lagged` if events were dropped since the last call."""
        if self._missed:
            missed, self._missed = self._missed, 0
            return Lagged(missed)
        return self._events.popleft() if self._events else None
