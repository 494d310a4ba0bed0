"""The trace of a simulation: its events in order, with their virtual times.

Two runs are the same if their traces are the same, and the digest stands for the whole trace. So an event contains only
what the seed decides: names, counts and times, but never an ``id()``, a ``hash()`` or the default ``repr`` of an
object.
"""

import hashlib
from collections.abc import Callable, Iterator

Fact = str | int | float
Event = tuple[float, str, tuple[Fact, ...]]


class Trace:
    """A list of events: ``(seconds, kind, facts)``.

    >>> trace = Trace(clock=lambda: 1.5)
    >>> trace.add("cut", "a", "b")
    >>> print(trace)
        1.500000  cut a b
    >>> trace.digest()
    '7987bb79a48521eb'
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._events: list[Event] = []

    def add(self, kind: str, *facts: Fact) -> None:
        """Append an event with the current time."""
        self._events.append((self._clock(), kind, facts))

    def digest(self) -> str:
        """Return 16 hex digits for all events so far. O(number of events)."""
        return hashlib.blake2b(repr(self._events).encode(), digest_size=8).hexdigest()

    def __iter__(self) -> Iterator[Event]:
        return iter(self._events)

    def __len__(self) -> int:
        return len(self._events)

    def __str__(self) -> str:
        return "\n".join(f"{at:12.6f}  {kind} {' '.join(map(str, facts))}".rstrip() for at, kind, facts in self)
