"""Stops a node's actors within a deadline: each is asked to stop, then cancelled, and logged if it ignores that.

Actors stop one after the other, because an actor may need an earlier one, even in its ``terminate``. Without the
deadline, one actor that waits for a dead node would keep the process alive.
"""

import asyncio
import logging
import threading
from collections.abc import Iterable

from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN
from clusterkit.runtime import now
from clusterkit.system.signals import wait_for_signal

logger = logging.getLogger("clusterkit.node")

_OWN = "clusterkit."  # the name prefix of the node's own actors
_KILL_TIMEOUT = 1.0  # seconds an actor has to exit after it is cancelled


async def stop_all(processes: Iterable[Process], deadline: float, *, drain: bool) -> None:
    """Stop actors in the reverse of their start order. With ``drain``, each first handles its queued messages.

    A slow actor gets half of the remaining time. After that it keeps running while the next one is stopped. The node's
    own actors stop after the program's actors, which may need them, even if they were started on first use.
    """
    top = [process for process in reversed(list(processes)) if process.parent is None]
    top.sort(key=lambda process: (process.mailbox.name or "").startswith(_OWN))
    for process in top:
        process.stop(SHUTDOWN, drain=drain)
        await process.join(max(0.0, deadline - now()) / 2)
    tasks = [process.task for process in top if process.task is not None and not process.task.done()]
    if not tasks:
        return
    _, late = await asyncio.wait(tasks, timeout=max(0.0, deadline - now()))
    for process in top:
        if process.task in late:
            process.kill()
    if late:
        _, stuck = await asyncio.wait(late, timeout=_KILL_TIMEOUT)
        for task in stuck:
            _log_stuck(task.get_name())


async def end_in_time(process: Process, timeout: float) -> None:
    """Wait for an actor that was asked to stop, and cancel it after ``timeout`` seconds."""
    if not await process.join(timeout):
        process.kill()
        if not await process.join(_KILL_TIMEOUT):
            _log_stuck(process.mailbox.shown)


async def signal_of_main() -> str:
    """Wait for SIGINT or SIGTERM and return its name. Outside the main thread, which gets no signals, wait forever."""
    if threading.current_thread() is not threading.main_thread():
        await asyncio.Event().wait()
    return await wait_for_signal()


def _log_stuck(shown: str) -> None:
    logger.error("%s does not stop because it ignores cancellation: its code must re-raise CancelledError", shown)
