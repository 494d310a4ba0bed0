"""Runs a coroutine with its own context variables, but in the task that awaits it.

A new task would also give it a context. But an actor is recognised by its task, and a local call would have to wait
for the event loop.
"""

from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any


class InContext:
    """An awaitable that takes each step of a coroutine in ``context``."""

    def __init__(self, context: Context, coroutine: Coroutine[Any, Any, Any]) -> None:
        run: Callable[..., Any] = context.run
        self._coroutine = coroutine
        self.send = partial(run, coroutine.send)
        self.throw = partial(run, coroutine.throw)
        self.close = partial(run, coroutine.close)

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def __getattr__(self, name: str) -> Any:
        """Show the coroutine's frames to `clusterkit.core.kernel.waits` and other code that inspects a waiting task."""
        return getattr(self._coroutine, name)
