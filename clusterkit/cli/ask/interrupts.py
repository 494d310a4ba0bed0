"""Run a coroutine so that Ctrl-C always cancels it cleanly, and catch the signals that end a command.

asyncio does this once its loop is running. A `KeyboardInterrupt` before that point leaves a task that is never awaited,
which is then reported as an error or even runs while the loop is closing.
"""

import asyncio
import signal
from collections.abc import Coroutine, Iterable
from typing import Any

from clusterkit.core.values.codecs.singles import AS_LISTS


def run_work[T](runner: asyncio.Runner, work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` to completion. Where the system allows it, delay Ctrl-C until the work has started."""
    if not hasattr(signal, "pthread_sigmask"):
        return runner.run(work)
    former = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    async def begin() -> T:
        AS_LISTS.set(True)  # a command only prints the values that it gets
        signal.pthread_sigmask(signal.SIG_SETMASK, former)
        return await work

    try:
        return runner.run(begin())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)


def catch_signals(loop: asyncio.AbstractEventLoop, signals: Iterable[signal.Signals]) -> asyncio.Future[signal.Signals]:
    """Return a future that completes with the first of ``signals`` to arrive.

    Later signals are ignored until the loop closes, so that they do not interrupt the cleanup.
    """
    signalled: asyncio.Future[signal.Signals] = loop.create_future()

    def caught(which: signal.Signals) -> None:
        if not signalled.done():
            signalled.set_result(which)

    for which in signals:
        loop.add_signal_handler(which, caught, which)
    return signalled
