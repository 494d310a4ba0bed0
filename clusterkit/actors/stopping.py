"""What ends a node, and how its actors stop in time: asked first, then cancelled; what ignores that is logged.

Why one after the other: an actor may need one that was started before it, in its ``terminate`` too.
Why there is a deadline: one actor that waits for a dead node would keep the process alive.
"""

import asyncio
import logging
import threading
from collections.abc import Iterable

from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN
from clusterkit.runtime import now
from clusterkit.signals import wait_for_signal

logger = logging.getLogger("clusterkit.node")

_OWN = "clusterkit."  # the names of the node's own actors begin with it
_PATIENCE = 1.0  # seconds to end after a cancellation


async def stop_all(processes: Iterable[Process], deadline: float, *, drain: bool) -> None:
    """Stop actors, each after what waits in its mailbox, in the reverse of the order in which they started.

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
    for task in late:
        task.cancel()
    if late:
        _, stuck = await asyncio.wait(late, timeout=_PATIENCE)
        for task in stuck:
            _log_stuck(task.get_name())


async def end_in_time(process: Process, timeout: float) -> None:
    """Wait for the end of an actor that was asked to stop; cancel it after ``timeout`` seconds."""
    if not await process.join(timeout):
        process.kill()
        if not await process.join(_PATIENCE):
            _log_stuck(process.mailbox.shown)


async def signal_of_main() -> str:
    """Wait for SIGINT or SIGTERM and return its name. The main thread alone gets any."""
    if threading.current_thread() is not threading.main_thread():
        await asyncio.Event().wait()
    return await wait_for_signal()


def _log_stuck(shown: str) -> None:
    logger.error("%s does not end: it swallows its cancellation", shown)
