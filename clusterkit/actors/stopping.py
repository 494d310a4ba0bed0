"""Stops one actor, or all actors of a node, and waits for them. `clusterkit.actors.stop_policy` makes the decisions."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN
from clusterkit.actors.stop_policy import AFTER_KILL, OVERTIME, Overtime, OvertimeLimits, Phase, Settling, StopTurn
from clusterkit.runtime import now
from clusterkit.system.signals import wait_for_signal
from clusterkit.system.timer import ResettableTimer

logger = logging.getLogger("clusterkit.actors")
node_logger = logging.getLogger("clusterkit.node")

_OWN = "clusterkit."  # the name prefix of the node's own actors
_POLL = 0.02  # seconds between two looks at the actors; the overtime looks twice as often

Running = Callable[[], list[Process]]
"""Lists the actors of a stop that still run, the oldest first and without their descendants."""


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
        if not await process.join(timeout + OVERTIME.end + AFTER_KILL):
            _log_stuck(process)
    finally:
        overtime.cancel()


async def settle(actors: Running, deadline: float) -> None:
    """Let the actors of a closing node run until the first should stop."""
    settling = Settling([process.progress for process in in_stop_order(actors())], now(), deadline)

    def is_over() -> bool:
        return settling.is_over([process.progress for process in in_stop_order(actors()) if process.has_work], now())

    await wait_until(is_over, settling.ends_at)


async def stop_in_order(actors: Running, deadline: float, limit: str, limits: OvertimeLimits = OVERTIME) -> None:
    """Stop actors, the newest first. One that a handler starts meanwhile follows the actor of that handler."""
    overtime = StopDeadline(actors, deadline, limit, limits=limits)
    asked: set[Process] = set()
    waiting, end = actors(), deadline + limits.end

    def is_over(turn: StopTurn, process: Process) -> bool:
        handled = (other.handled for other in in_stop_order(waiting))
        have_terminate = (other.progress.has_terminate for other in in_stop_order(waiting))
        return turn.is_over(process.progress, handled, have_terminate, now())

    try:
        while waiting and now() < end:
            process = waiting.pop()
            asked.add(process)
            if process.phase is Phase.DRAINING or not process.mailbox.closing:
                process.stop(SHUTDOWN)
            await wait_until(partial(is_over, StopTurn(process.progress, now(), deadline), process), end, process)
            waiting += process.started_late
            if not waiting:
                waiting = [process for process in actors() if process not in asked]
        await _wait_for_exit(actors, end + AFTER_KILL)
    finally:
        overtime.cancel()


async def wait_until(condition: Callable[[], bool], deadline: float, process: Process | None = None) -> None:
    """Wait for a condition, the deadline, or the exit of a process. It polls, so that messages cost nothing extra."""
    if process is None and condition():
        return
    while (pause := min(_POLL, deadline - now())) > 0:
        has_exited = await (asyncio.sleep(pause, False) if process is None else process.join(pause))
        if has_exited or condition():
            return


async def _wait_for_exit(actors: Running, deadline: float) -> None:
    while running := actors():
        if now() >= deadline:
            for process in running:
                _log_stuck(process)
            return
        await asyncio.wait([process.task for process in running if process.task], timeout=deadline - now())


class StopDeadline:
    """Takes actors and their descendants through the overtime. The owner asks them to stop, and then calls `cancel`.

    ``limit`` names the time that they had, and the setting that raises it. ``killed`` gets each actor that is killed.
    """

    def __init__(
        self,
        actors: Running,
        deadline: float,
        limit: str,
        killed: Callable[[Process], object] = lambda _: None,
        limits: OvertimeLimits = OVERTIME,
    ) -> None:
        self._actors = actors
        self._limit = limit
        self._killed = killed
        self._end = deadline + limits.end
        self._timer = ResettableTimer()
        self._timer.call_at(deadline, self._begin, now(), deadline, limits)

    def cancel(self) -> None:
        """Do nothing more."""
        self._timer.cancel()

    def _begin(self, began: float, deadline: float, limits: OvertimeLimits) -> None:
        running = [process.progress for process in in_stop_order(self._actors())]
        self._tick(Overtime(running, began, deadline, limits), deadline)

    def _tick(self, overtime: Overtime, due: float) -> None:
        time = max(now(), due)  # a timer may fire slightly early
        if time < self._end:
            due = min(time + _POLL / 2, self._end)
            self._timer.call_at(due, self._tick, overtime, due)
        running = {process.progress: process for process in in_stop_order(self._actors())}
        for progress in overtime.to_ask(list(running), time):
            if (process := running[progress]).parent is None:
                process.stop(SHUTDOWN)
            else:
                process.parent.actor._clusterkit_stop_child(process)  # noqa: SLF001 - the runtime's own callback
        for progress, process in running.items():
            phase = overtime.phase_of(progress, time, is_node_closing=process.kernel.links.leaving)
            if phase > process.phase:
                self._advance(process, phase)
            elif time >= self._end:  # another deadline has killed it
                self._killed(process)

    def _advance(self, process: Process, phase: Phase) -> None:
        if process.phase < Phase.OVERDUE:
            log_unfinished(process, self._limit)
            process.stop_draining()
        if phase is Phase.CANCELLED:
            process.cancel_handlers()
        elif phase is Phase.KILLED:
            has_begun = process.phase is Phase.TERMINATING
            when = "before its terminate has finished" if has_begun else "without running terminate"
            text = "actor %s (%s) of %s did not stop within %s, and is cancelled %s"
            logger.warning(text, *_who(process), self._limit, when, extra=process.log_fields)
            process.kill()
            self._killed(process)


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
    deadline = now() + AFTER_KILL
    for process in processes:
        if not await process.join(max(0.0, deadline - now())):
            _log_stuck(process)


def in_stop_order(actors: Iterable[Process]) -> Iterator[Process]:
    """Yield some actors and their descendants: the newest first, and children before their parent."""
    for process in reversed(list(actors)):
        if process.has_children:
            yield from in_stop_order(process.children)
        if process.task is None or not process.task.done():
            yield process


def is_own(process: Process) -> bool:
    """Return whether an actor belongs to the node, and not to its program."""
    return (process.mailbox.name or "").startswith(_OWN)


async def signal_of_main() -> str:
    """Wait for SIGINT or SIGTERM and return its name. Outside the main thread, which gets no signals, wait forever."""
    if threading.current_thread() is not threading.main_thread():
        await asyncio.Event().wait()
    return await wait_for_signal()


def log_unfinished(process: Process, limit: str) -> None:
    """Log the messages and handlers that an actor has not finished in time, if there are any."""
    queued, running = process.mailbox.messages, process.running_handlers
    if queued or running:
        text = "actor %s (%s) of %s did not stop within %s. Messages dropped: %d. Handlers still running: %d"
        logger.warning(text, *_who(process), limit, queued, running, extra=process.log_fields)


def _who(process: Process) -> tuple[str, str, str]:
    return process.mailbox.shown, type(process.actor).__name__, process.kernel.id.name


def _log_stuck(process: Process) -> None:
    text = "%s does not stop because it ignores cancellation: its code must re-raise CancelledError"
    node_logger.error(text, process.mailbox.shown)
