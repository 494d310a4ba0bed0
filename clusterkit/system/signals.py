"""SIGINT and SIGTERM: the program awaits the first signal, and a second one terminates the process immediately.

Linux ignores both signals for process 1 (the first process of a container) unless it installs a handler, so this module
installs one. Every command imports it at its start, so it imports asyncio only where that is needed.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

from clusterkit.core.contexts import contextmanager

_BOTH = (signal.SIGINT, signal.SIGTERM)


async def wait_for_signal() -> str:
    """Wait for SIGINT or SIGTERM and return its name. A second signal terminates the process immediately."""
    import asyncio  # noqa: PLC0415

    loop = asyncio.get_running_loop()
    came: asyncio.Future[str] = loop.create_future()

    def caught(which: signal.Signals) -> None:
        if not came.done():
            came.set_result(which.name)
        for number in _BOTH:  # restores the default action, so the next signal terminates the process
            loop.remove_signal_handler(number)
        if is_first_process():
            end_at_next_signal()

    for number in _BOTH:
        loop.add_signal_handler(number, caught, number)
    try:
        return await came
    finally:
        for number in _BOTH:
            loop.remove_signal_handler(number)


@contextmanager
def also_at_signal(callback: Callable[[], object], *, signals: Iterable[signal.Signals] = _BOTH) -> Iterator[None]:
    """Call ``callback`` on the event loop at each of these signals, in addition to the installed handler.

    A signal without a handler keeps its default action. Only the main thread receives signals, so this does nothing in
    other threads.
    """
    import asyncio  # noqa: PLC0415

    loop = asyncio.get_running_loop()
    former: dict[signal.Signals, Any] = {}

    def caught(number: int, frame: FrameType | None) -> None:
        loop.call_soon_threadsafe(callback)
        former[signal.Signals(number)](number, frame)

    if threading.current_thread() is threading.main_thread():
        former.update((which, handler) for which in signals if callable(handler := signal.getsignal(which)))
    for which in former:
        signal.signal(which, caught)
    try:
        yield
    finally:
        for which, handler in former.items():
            if signal.getsignal(which) is caught:
                signal.signal(which, handler)


def end_at_next_signal() -> None:
    """Make the next SIGINT or SIGTERM terminate the process."""
    for which in _BOTH:
        signal.signal(which, _end if is_first_process() else signal.SIG_DFL)


def is_first_process() -> bool:
    """Return whether this is the first process of a container, or of the machine."""
    return os.getpid() == 1


def _end(number: int, _: object) -> None:
    os._exit(128 + number)  # as shells report a signal
