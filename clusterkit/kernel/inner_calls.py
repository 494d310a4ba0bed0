"""Calls between actors of one node that are handled before their callers wait.

The loop would let an idle actor begin in its next iteration, and the caller go on in the one after that. Here the actor
takes its first step inside of the call, and the answer is often there when the call returns.

Rules: no more than 4 such calls run inside of each other, so the stack stays short; and after a millisecond of them one
call goes through the loop, so that a caller in a tight loop does not keep other tasks from running. So does a call
made while an exception is handled: the actor would see it in `sys.exception`, and as the ``__context__`` of its errors.
"""

import asyncio
import sys

from clusterkit.kernel.waiter import Waiter, resume
from clusterkit.runtime import clock

_MOST_DEEP = 4
_MOST_SPENT = 0.001  # seconds
_LEAST_SPENT = 0.00002  # seconds that each call counts at least, because simulated time stands still


class InnerCalls:
    """The calls of one node that are handled in this way now."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._now = clock()
        self._depth = 0
        self._spent = 0.0

    @property
    def is_allowed(self) -> bool:
        """Whether the next call may be one."""
        if self._spent >= _MOST_SPENT:
            self._spent = 0.0
            return False
        return self._depth < _MOST_DEEP and sys.exception() is None

    def run(self, reader: Waiter) -> None:
        """Let an actor handle its new message up to the first wait."""
        began = self._now()
        self._depth += 1
        try:
            resume(self._loop, (reader,))
        finally:
            self._depth -= 1
        self._spent += self._now() - began + _LEAST_SPENT
