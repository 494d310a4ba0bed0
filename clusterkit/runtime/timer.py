"""A timer that can be set again and cancelled at any time, and that knows whether it is set."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from math import inf


class ResettableTimer:
    """At most one pending call on an event loop. Setting the timer replaces the call that is pending.

    The callback is given with each setting, and not to the constructor. An idle timer therefore does not refer to its
    owner, and forms no reference cycle with it. Without ``loop``, it uses the loop that is running when it is set.
    """

    __slots__ = ("_handle", "_loop", "at", "is_set")

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self._handle: asyncio.TimerHandle | None = None
        self.is_set = False  # already False while the callback runs
        self.at = inf  # on the loop's clock, and infinite unless the timer is set

    def call_at(
        self, at: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> None:
        """Set the timer for a time on the loop's clock."""
        loop = self._loop or asyncio.get_running_loop()
        self._replace(loop.call_at(at, self._fire, callback, args, context=context), at)

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> None:
        """Set the timer for ``delay`` seconds from now."""
        loop = self._loop or asyncio.get_running_loop()
        self._replace(loop.call_later(delay, self._fire, callback, args, context=context), loop.time() + delay)

    def cancel(self) -> None:
        """Cancel the pending call, if there is one."""
        if self._handle is not None:
            self._replace(None, inf)

    def _replace(self, handle: asyncio.TimerHandle | None, at: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle, self.at, self.is_set = handle, at, handle is not None

    def _fire(self, callback: Callable[..., object], args: tuple[object, ...]) -> None:
        self._handle, self.at, self.is_set = None, inf, False
        callback(*args)
