"""Deadlines of published messages, with one timer for all.

Nearly all messages are answered long before their deadline. So the timer is set for the earliest one, and looks for the
next only when it fires: after 5 seconds, by default.
"""

import asyncio
from math import inf
from typing import Protocol

_PERIOD = 0.01  # seconds between two searches; a timeout may come this much late


class Expiring(Protocol):
    """Something with a deadline."""

    def expire(self) -> None:
        """End because the deadline has passed."""


class Timeouts:
    """Calls `Expiring.expire` at each deadline. A search is O(n)."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._deadlines: dict[Expiring, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf

    def add(self, thing: Expiring, deadline: float) -> None:
        """Let a thing expire at ``deadline``, unless it is discarded before."""
        self._deadlines[thing] = deadline
        if deadline < self._timer_at:
            self._set_timer(deadline)

    def discard(self, thing: Expiring) -> None:
        """Remove a thing, if it is there."""
        self._deadlines.pop(thing, None)

    def _set_timer(self, at: float) -> None:
        self.close()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._search)

    def _search(self) -> None:
        now = self._loop.time()
        for thing in [thing for thing, deadline in self._deadlines.items() if deadline <= now]:
            del self._deadlines[thing]
            thing.expire()
        self._timer_at = inf
        if self._deadlines:
            self._set_timer(max(min(self._deadlines.values()), now + _PERIOD))

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = None, inf
