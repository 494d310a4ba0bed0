"""Run a coroutine so that Ctrl-C at any time ends it as a cancellation.

asyncio takes care of that once the loop runs. Before, a `KeyboardInterrupt` leaves behind what it has prepared: a task that
nobody awaits, which is reported, or even goes on while the loop is closed.
"""

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def run_work(runner: asyncio.Runner, work: Coroutine[Any, Any, T]) -> T:
    """Run work to its end, and hold Ctrl-C back until it has begun, if this system can."""
    if not hasattr(signal, "pthread_sigmask"):
        return runner.run(work)
    former = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    async def begin() -> T:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)
        return await work

    try:
        return runner.run(begin())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)
