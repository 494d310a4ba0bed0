"""The state of an event loop that asyncio does not publish."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop
"""Returns the loop of this thread, or None. It is in ``asyncio.__all__``, despite its name."""

enter_task: Any = getattr(asyncio.tasks, "_enter_task", None)
leave_task: Any = getattr(asyncio.tasks, "_leave_task", None)
"""Given a loop and a task, these record that the task becomes, or stops being, the current task. They may be None."""

run_callback: Callable[[asyncio.Handle], None] = asyncio.Handle._run
"""Runs the callback of a handle, as a loop does. The frames outside this function belong to the loop."""


def may_have_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Return False if no callback is waiting for the loop's next iteration. Only asyncio's own loops show that."""
    return bool(getattr(loop, "_ready", True))


def mark_scheduled(timer: Any, *, is_scheduled: bool) -> None:
    """Record whether a timer is in its loop's queue. The loop counts the cancelled timers in its queue."""
    timer._scheduled = is_scheduled


def timers_of(loop: asyncio.AbstractEventLoop) -> Iterable[asyncio.TimerHandle]:
    """Return the timers of one of asyncio's own loops, also the cancelled ones that it has not dropped yet."""
    return getattr(loop, "_scheduled", ())


def descriptors_of(loop: Any) -> list[str]:
    """Describe the descriptors that one of asyncio's own loops watches, and its open transports."""
    selector = getattr(loop, "_selector", None)
    if selector is None or selector.get_map() is None:
        return []
    wake_up = loop._ssock.fileno()
    watched = [f"descriptor {key.fd}: {key.fileobj!r}" for key in selector.get_map().values() if key.fd != wake_up]
    # A transport that neither reads nor writes at the moment is in no selector.
    transports = sorted(getattr(loop, "_transports", {}).items())
    return watched + [f"transport {transport!r}" for _, transport in transports if not transport.is_closing()]
