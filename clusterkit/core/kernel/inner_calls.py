"""Runs local calls inline, before the caller suspends.

Through the event loop, an idle actor would start in the next iteration, and the caller would resume in the one after
that. Here the actor takes its first step inside the call, so the reply is often ready when the call returns.
Measured, a local call takes 18 us of CPU time instead of 28 us.

A call goes through the event loop after all in three cases:

- Four inline calls are already nested. This keeps the stack short.
- Inline calls have used one millisecond. This keeps a caller in a tight loop from starving other tasks.
- An exception is being handled. The actor would see it in `sys.exception` and as the ``__context__`` of its errors.
"""

import asyncio
import sys

from clusterkit.runtime import clock
from clusterkit.runtime.waiter import Waiter, resume

_MAX_DEPTH = 4
_MAX_SPENT = 0.001  # seconds
_LEAST_SPENT = 0.00002  # the minimum seconds counted per call, because simulated time does not advance


class InnerCalls:
    """Tracks the nesting depth and the time of one node's inline calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._now = clock()
        self._depth = 0  # inline calls on the stack now
        self._spent = 0.0  # seconds of inline calls since one was last refused for their time

    def is_allowed(self) -> bool:
        """Return whether the next call may run inline."""
        if self._spent >= _MAX_SPENT:
            self._spent = 0.0
            return False
        return self._depth < _MAX_DEPTH and sys.exception() is None

    def run(self, reader: Waiter) -> None:
        """Let an actor handle its new message until it first suspends."""
        began = self._now()
        self._depth += 1
        try:
            resume(self._loop, (reader,))
        finally:
            self._depth -= 1
        self._spent += self._now() - began + _LEAST_SPENT
