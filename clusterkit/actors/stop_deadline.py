"""The overtime of actors that have not stopped by their deadline. A node, a supervisor and ``node.stop`` all use it.

Until the deadline, an actor that was asked to stop handles its accepted messages. Then the *overtime* begins, in which
each actor goes through these phases:

1. *Ask.* Neighbours of one class are now asked together, when those before them have stopped. After `_TOGETHER` all
   that are left are asked, except for those that others may still need, which wait until `_LAST_CALL`.
2. *Drop.* The actor takes no more messages, and what it loses is logged. One that others have been sending to during
   the overtime may first drain until `_LAST_CALL`.
3. *Cancel.* Its running handlers are cancelled, so that ``terminate`` can run.
4. *Kill.* At `OVERTIME`, whatever still runs is cancelled, and that is logged.

The overtime gives ``terminate`` the time that it lost by waiting. One that began immediately has lost none, and is
cancelled at the deadline. Likewise, if one turn has lasted from before the stop until the *Cancel* phase, no backlog is
to blame, and the actor is killed without ``terminate``. Programs rely on that for ``node.stop`` and supervisors, so
only a closing node runs ``terminate`` even then.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import takewhile

from clusterkit.actors.ending import log_fields
from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN
from clusterkit.system.timer import ResettableTimer

logger = logging.getLogger("clusterkit.actors")

# Seconds after the deadline:
_TOGETHER = 0.5
_LAST_CALL = 1.3
OVERTIME = 1.85  # a closing node needs the rest of two seconds to leave its ring

_LAST_MESSAGES = 0.1  # seconds to drain for an actor that is asked to stop during the overtime
_LAST_HANDLER = 0.15  # seconds in which a short handler can finish, instead of being cut in half
_TICK = 0.01  # seconds


class StopDeadline:
    """The deadline of some actors and their descendants. The owner asks them to stop, and then calls `cancel`.

    ``actors`` returns those that are still running, the oldest first. ``limit`` names the time that they had, and the
    setting that raises it. ``killed`` is called with each actor that is killed.
    """

    def __init__(
        self,
        actors: Callable[[], Iterable[Process]],
        deadline: float,
        limit: str,
        killed: Callable[[Process], object] = lambda _: None,
    ) -> None:
        self._actors = actors
        self._deadline = deadline
        self._limit = limit
        self._killed = killed
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._timers = [self._loop.call_at(deadline, self._begin_overtime)]
        self._next_tick = ResettableTimer(self._loop)
        self._received: dict[Process, int] = {}  # how many messages each had accepted at the deadline
        self._drop_at: dict[Process, float] = {}  # for each that has been asked to stop, in loop time

    def cancel(self) -> None:
        """Do nothing more."""
        self._next_tick.cancel()
        for timer in self._timers:
            timer.cancel()

    def _begin_overtime(self) -> None:
        running = in_stop_order(self._actors())
        for process in running:
            self._received[process] = _count_received(process)
            if process.mailbox.closing:
                self._drop_at[process] = self._deadline
            if process.terminating_since is not None:
                lost = max(0.0, process.terminating_since - self._began)
                self._timers.append(self._loop.call_at(self._deadline + min(lost, OVERTIME), self._kill, process))
        self._timers.append(self._loop.call_at(self._deadline + OVERTIME, self._kill_all))
        self._tick()

    def _tick(self) -> None:
        time = max(self._loop.time(), self._deadline)
        self._next_tick.call_later(_TICK, self._tick)
        running = in_stop_order(self._actors())
        for process in self._to_ask(running, time - self._deadline):
            if process.parent is None:
                process.stop(SHUTDOWN)
            else:
                process.parent.actor._clusterkit_stop_child(process)  # noqa: SLF001 - the runtime's own callback
        for process in running:
            if process.mailbox.closing and not (process.is_exiting or process.is_killed):
                self._end_draining(process, time)

    def _to_ask(self, running: list[Process], overtime: float) -> list[Process]:
        """Return the actors whose turn has come. That of a supervisor comes when its children have stopped."""
        leaves = [process for process in running if not process.has_children]
        waiting = [process for process in leaves if not process.mailbox.closing]
        if overtime >= _LAST_CALL or not waiting:
            return waiting
        kind = type(leaves[0].actor)
        first = takewhile(lambda process: type(process.actor) is kind, leaves)
        chosen = [process for process in first if not process.mailbox.closing and not self._is_in_use(process)]
        if overtime >= _TOGETHER:
            chosen += [process for process in waiting if has_terminate(process) and not self._is_in_use(process)]
        return list(dict.fromkeys(chosen)) or ([] if leaves[0].mailbox.closing else leaves[:1])

    def _is_in_use(self, process: Process) -> bool:
        return _count_received(process) > self._received.get(process, 0)

    def _end_draining(self, process: Process, time: float) -> None:
        """Take an actor that has been asked to stop through the phases *Drop* and *Cancel*."""
        if process not in self._drop_at:
            drains_until = self._deadline + _LAST_CALL if self._is_in_use(process) else time
            self._drop_at[process] = max(time, drains_until) + _LAST_MESSAGES
        if time < self._drop_at[process]:
            return
        if not process.is_overdue:
            log_unfinished(process, self._limit)
            process.stop_draining()
        if not process.started.done():
            self._kill(process)  # ``terminate`` runs only after a complete ``init``
        elif time >= self._drop_at[process] + _LAST_HANDLER:
            is_stuck = process.current is not None and process.since <= self._began
            if is_stuck and not process.kernel.links.leaving:
                self._kill(process)
            else:
                process.cancel_handlers()

    def _kill_all(self) -> None:
        self.cancel()
        for process in in_stop_order(self._actors()):
            self._kill(process)

    def _kill(self, process: Process) -> None:
        if process.task is None or process.task.done():
            return
        if not process.is_killed:  # by another deadline that it is subject to
            when = "before its terminate has finished" if process.is_exiting else "without running terminate"
            text = "actor %s (%s) of %s did not stop within %s, and is cancelled %s"
            logger.warning(text, *_who(process), self._limit, when, extra=log_fields(process))
            process.kill()
        self._killed(process)


def log_unfinished(process: Process, limit: str) -> None:
    """Log the messages and handlers that an actor has not finished in time, if there are any."""
    queued, running = process.mailbox.messages, process.running_handlers
    if queued or running:
        text = "actor %s (%s) of %s did not stop within %s. Messages dropped: %d. Handlers still running: %d"
        logger.warning(text, *_who(process), limit, queued, running, extra=log_fields(process))


def in_stop_order(actors: Iterable[Process]) -> list[Process]:
    """Return some actors and their descendants: the newest first, and children before their parent."""
    found: list[Process] = []
    for process in reversed(list(actors)):
        if process.has_children:
            found += in_stop_order(process.children)
        if process.task is None or not process.task.done():
            found.append(process)
    return found


def _count_received(process: Process) -> int:
    return process.handled + len(process.mailbox)


def has_terminate(process: Process) -> bool:
    """Return whether an actor's class defines ``terminate``."""
    return type(process.actor).terminate is not GenServer.terminate


def _who(process: Process) -> tuple[str, str, str]:
    return process.mailbox.shown, type(process.actor).__name__, process.kernel.id.name
