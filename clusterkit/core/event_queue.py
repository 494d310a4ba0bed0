"""Queues between a source of events and one reader, which may be slow.

An `EventQueue` has a bound. What it does there is its own choice, but the reader always learns from a `Lagged` that
events are missing. `LatestEvents` drops the oldest event; `clusterkit.registry.offers.Backlog` merges events.
"""

from collections import deque
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

from clusterkit.errors import ConfigError

E = TypeVar("E")


@dataclass(frozen=True, slots=True)
class Lagged:
    """A reader was too slow: ``missed`` events are lost to it."""

    missed: int


class EventQueue(Protocol[E]):
    """The unread events of one reader."""

    def put(self, event: E) -> None:
        """Add an event."""

    def take(self) -> E | Lagged | None:
        """Remove and return the next event; None when the queue is empty."""


def check_bound(most: int) -> int:
    """Return the maximum number of unread events; raises `ConfigError` unless it is an int of at least 1."""
    if type(most) is not int or most < 1:
        raise ConfigError(f"most is {most!r}: it must be a whole number from 1")
    return most


class LatestEvents(Generic[E]):
    """A queue of at most ``most`` events that drops the oldest one when it is full.

    >>> queue = LatestEvents(2)
    >>> for event in "abc":
    ...     queue.put(event)
    >>> queue.take(), queue.take(), queue.take(), queue.take()
    (Lagged(missed=1), 'b', 'c', None)
    """

    def __init__(self, most: int) -> None:
        self._events: deque[E] = deque(maxlen=check_bound(most))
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
