"""What happens to actors that have not stopped by their deadline. A node, a supervisor and ``node.stop`` all use this.

Until the deadline, an actor that was asked to stop handles its accepted messages. Then the *overtime* begins:

==========  ==================================================================================================
seconds     phase
==========  ==================================================================================================
0           *Drop.* The actors that were asked to stop take no more messages. What they lose is logged.
0.15        *Cancel.* Their running handlers are cancelled, so that ``terminate`` can run.
0.3         *Together.* Until now actors were stopped in their order. All that remain are asked at once.
0.4, 0.55   *Drop* and *Cancel* for those.
1.85        *Kill.* Whatever still runs is cancelled, and that is logged.
==========  ==================================================================================================

The overtime gives ``terminate`` the time that it lost by waiting. One that began at once has lost none, and is
cancelled at the deadline. Likewise, if one turn has lasted from before the stop until the *Cancel* phase, no backlog is
to blame, and the actor is killed without ``terminate``. Programs rely on that for ``node.stop`` and supervisors, so
only a closing node runs ``terminate`` even then.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Any

from clusterkit.actors.ending import log_fields
from clusterkit.actors.process import Process
from clusterkit.actors.signals import SHUTDOWN

logger = logging.getLogger("clusterkit.actors")

IN_ORDER = 0.3  # seconds of overtime during which actors still stop one after the other
OVERTIME = 1.85  # a closing node needs the rest of two seconds to leave its ring
_LAST_MESSAGES = 0.1  # seconds to drain for an actor that is asked to stop together with all others
_LAST_HANDLER = 0.15  # seconds in which a short handler can finish, instead of being cut in half


class StopDeadline:
    """The deadline of some actors and their descendants. The owner asks them to stop, and calls `cancel` when they have.

    ``actors`` returns the actors that are still running. ``limit`` names the time that they had, and the setting that
    raises it. ``killed`` is called with each actor that is cancelled for good.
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

    def cancel(self) -> None:
        """Do nothing more."""
        for timer in self._timers:
            timer.cancel()

    def _after(self, overtime: float, phase: Callable[..., None], *args: Any) -> None:
        self._timers.append(self._loop.call_at(self._deadline + overtime, phase, *args))

    def _begin_overtime(self) -> None:
        for process in self._running():
            if process.terminating_since is not None:
                lost = max(0.0, process.terminating_since - self._began)
                self._after(min(lost, OVERTIME), self._kill, process)
        self._after(_LAST_HANDLER, self._cancel_handlers)
        self._after(IN_ORDER, self._stop_together)
        self._after(IN_ORDER + _LAST_MESSAGES, self._drop_messages)
        self._after(IN_ORDER + _LAST_MESSAGES + _LAST_HANDLER, self._cancel_handlers)
        self._after(OVERTIME, self._kill_all)
        self._drop_messages()

    def _running(self) -> list[Process]:
        return with_descendants(self._actors())

    def _drop_messages(self) -> None:
        for process in self._running():
            if not process.mailbox.closing or process.is_exiting or process.is_overdue:
                continue
            log_unfinished(process, self._limit)
            if process.started.done():
                process.stop_draining()
            else:
                self._kill(process)  # ``terminate`` runs only after a complete ``init``

    def _cancel_handlers(self) -> None:
        for process in self._running():
            if not process.is_overdue or process.is_exiting:
                continue
            is_stuck = process.current is not None and process.since <= self._began
            if is_stuck and not process.kernel.links.leaving:
                self._kill(process)
            else:
                process.cancel_handlers()

    def _stop_together(self) -> None:
        for process in self._actors():
            if not process.mailbox.closing:
                process.stop(SHUTDOWN)
            process.actor._clusterkit_stop_children()  # noqa: SLF001 - the runtime's own callback

    def _kill_all(self) -> None:
        for process in self._running():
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


def with_descendants(actors: Iterable[Process]) -> list[Process]:
    """Return some actors, their children, and so on."""
    found = list(actors)
    for process in found:
        found.extend(process.children if process.has_children else ())
    return found


def _who(process: Process) -> tuple[str, str, str]:
    return process.mailbox.shown, type(process.actor).__name__, process.kernel.id.name
