"""Stops one actor, or all actors of a node, and waits for them. `clusterkit.actors.stop_deadline` limits the time.

A closing node stops its actors in these phases:

1. *Settle.* All actors keep running for a moment while some have work, because a handler may need any of them.
2. *Stop.* The program's actors stop one after the other, the newest first, because an actor may need an earlier one,
   even in its ``terminate``. Each first handles its queued messages.
3. The node's own actors stop likewise. The program's actors may need them, even if they were started on first use.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable

from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN
from clusterkit.actors.stop_deadline import OVERTIME, StopDeadline, has_terminate, in_stop_order, log_unfinished
from clusterkit.runtime import now
from clusterkit.system.signals import wait_for_signal

logger = logging.getLogger("clusterkit.node")

_OWN = "clusterkit."  # the name prefix of the node's own actors
_KILL_TIMEOUT = 1.0  # seconds an actor has to exit after it is cancelled
_SETTLE = 2.0  # seconds at most
_SETTLE_SHARE = 0.25  # of the time until the deadline, if that is less
_OWN_TIMEOUT = 0.3  # seconds that the node's own actors have at least; they normally need none
_POLL = 0.02  # seconds between two looks at the actors that are being waited for


async def stop_one(process: Process, timeout: float) -> None:
    """Wait for an actor that was asked to stop within ``timeout`` seconds. With 0, it gets no overtime."""
    limit = f"{timeout:g} s (the timeout of node.stop)"
    if timeout <= 0:
        if not await process.join(0):
            log_unfinished(process, limit)
            await _kill([process])
        return
    overtime = StopDeadline(lambda: [process], now() + timeout, limit)
    try:
        if not await process.join(timeout + OVERTIME + _KILL_TIMEOUT):
            _log_stuck(process)
    finally:
        overtime.cancel()


async def stop_all(
    of_program: Callable[[], list[Process]], of_node: Callable[[], list[Process]], deadline: float, limit: str
) -> None:
    """Stop the actors of a node that closes normally. The functions list those without a parent, the oldest first."""
    settled_by = now() + min(_SETTLE, (deadline - now()) * _SETTLE_SHARE)
    first = next(iter(in_stop_order(of_program())), None)  # it is about to drain anyway
    await wait_until_none(of_program, lambda process: process.has_work and process is not first, settled_by)
    await _stop_in_order(of_program, max(deadline, now()), limit)
    await _stop_in_order(of_node, max(deadline, now() + _OWN_TIMEOUT), limit)


async def wait_until_none(
    actors: Callable[[], list[Process]], is_busy: Callable[[Process], bool], deadline: float
) -> list[Process]:
    """Wait until none of some actors and their descendants is busy. Return those that still are at the deadline."""
    while True:
        busy = [process for process in in_stop_order(actors()) if is_busy(process)]
        if not busy or now() >= deadline:
            return busy
        await asyncio.sleep(min(_POLL, deadline - now()))


async def _stop_in_order(actors: Callable[[], list[Process]], deadline: float, limit: str) -> None:
    """Stop actors, the newest first. One that a handler starts meanwhile follows the actor of that handler."""
    overtime = StopDeadline(actors, deadline, limit)
    asked: set[Process] = set()
    waiting = actors()
    try:
        while waiting and now() < deadline + OVERTIME:
            process = waiting.pop()
            asked.add(process)
            if not (process.is_exiting or process.is_overdue):
                process.stop(SHUTDOWN)
            await _wait_for_turn(process, waiting, deadline)
            waiting += process.started_late
            if not waiting:
                waiting = [process for process in actors() if process not in asked]
        await _wait_for_exit(actors, deadline + OVERTIME + _KILL_TIMEOUT)
    finally:
        overtime.cancel()


async def _wait_for_turn(process: Process, waiting: list[Process], deadline: float) -> None:
    """Wait until the next actor may stop, which is normally when this one has.

    So that two slow actors can both finish, one that has used half of its time without sending to the others continues
    next to them. That applies to its last activity: its ``terminate``, or a backlog if it has no ``terminate``.
    """
    began, handled_before = now(), process.handled
    since: float | None = None
    received = 0
    while not await process.join(min(_POLL, deadline + OVERTIME - now())) and now() < deadline + OVERTIME:
        if since is None:
            has_long_backlog = not has_terminate(process) and process.handled > handled_before + 1
            since = began if has_long_backlog else process.terminating_since
            received = _count_handled(waiting) if since is not None else 0
        elif (since + deadline) / 2 <= now() < deadline and _may_stop_early(waiting, received):
            return


def _may_stop_early(actors: list[Process], handled: int) -> bool:
    """Return whether some actors are not in use, and have a ``terminate`` that would gain from more time."""
    return _count_handled(actors) == handled and any(map(has_terminate, in_stop_order(actors)))


def _count_handled(actors: list[Process]) -> int:
    return sum(process.handled for process in in_stop_order(actors))


async def _wait_for_exit(actors: Callable[[], list[Process]], deadline: float) -> None:
    while running := actors():
        if now() >= deadline:
            for process in running:
                _log_stuck(process)
            return
        await asyncio.wait([process.task for process in running if process.task], timeout=deadline - now())


async def abort_all(processes: Iterable[Process], deadline: float) -> None:
    """Stop the actors of a node that closes after an exception: in the usual order, without draining or overtime.

    A slow actor gets half of the remaining time. After that it keeps running while the next one is stopped.
    """
    top = [process for process in reversed(list(processes)) if process.parent is None]
    top.sort(key=is_own)
    for process in top:
        process.stop(SHUTDOWN, drain=False)
        await process.join(max(0.0, deadline - now()) / 2)
    if tasks := [process.task for process in top if process.task is not None and not process.task.done()]:
        _, late = await asyncio.wait(tasks, timeout=max(0.0, deadline - now()))
        await _kill([process for process in top if process.task in late])


async def _kill(processes: list[Process]) -> None:
    for process in processes:
        process.kill()
    deadline = now() + _KILL_TIMEOUT
    for process in processes:
        if not await process.join(max(0.0, deadline - now())):
            _log_stuck(process)


def is_own(process: Process) -> bool:
    """Return whether an actor belongs to the node, and not to its program."""
    return (process.mailbox.name or "").startswith(_OWN)


async def signal_of_main() -> str:
    """Wait for SIGINT or SIGTERM and return its name. Outside the main thread, which gets no signals, wait forever."""
    if threading.current_thread() is not threading.main_thread():
        await asyncio.Event().wait()
    return await wait_for_signal()


def _log_stuck(process: Process) -> None:
    text = "%s does not stop because it ignores cancellation: its code must re-raise CancelledError"
    logger.error(text, process.mailbox.shown)
