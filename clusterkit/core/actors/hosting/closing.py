"""Lets the actors of a node that leaves or closes finish their work, and stops them when it closes.

`clusterkit.core.actors.running.stop_policy` makes the decisions.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import takewhile

from clusterkit.core.actors.close_plan import ClosePlan
from clusterkit.core.actors.hosting.table import ActorTable
from clusterkit.core.actors.running import stop_policy
from clusterkit.core.actors.running.process import Process
from clusterkit.core.actors.running.stop_policy import BacklogPeriod, OvertimeLimits, Progress
from clusterkit.core.actors.running.stopping import (
    POLL,
    StopDeadline,
    abort_all,
    in_stop_order,
    is_own,
    look_at_working,
    settle,
    stop_in_order,
    wait_until,
)
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.runtime import Tasks, now

logger = logging.getLogger("clusterkit.actors")


class ClosingActors:
    """The actors of one node, as its leave or its close sees them."""

    def __init__(self, table: ActorTable, kernel: Kernel, plan: ClosePlan) -> None:
        self._table = table
        self._plan = plan
        self._name = kernel.id.name
        self._timeout = kernel.config.drain_timeout
        self._limit = f"{self._timeout:g} s (Config.drain_timeout)"
        self.backlog = BacklogPeriod([], now(), self._timeout)  # of the last `finish_queued`

    def _of_program(self) -> list[Process]:
        return [process for process in self._table.processes.values() if process.parent is None and not is_own(process)]

    def _of_node(self) -> list[Process]:
        return [process for process in self._table.processes.values() if process.parent is None and is_own(process)]

    # -- while the whole node works

    async def wait_for_stragglers(self) -> None:
        """Wait briefly for late requests, whose senders chose this node just before it withdrew.

        Return immediately if none of the program's actors has handled a message recently.
        """
        since = now() - stop_policy.RECENTLY
        if any(process.handled and process.since >= since for process in in_stop_order(self._of_program())):
            await asyncio.sleep(stop_policy.STRAGGLERS)

    async def finish_queued(self, deadline: float) -> None:
        """Wait while the program's actors, apart from the caller, work off their `BacklogPeriod`."""
        working = await self._look()
        backlog = self.backlog = BacklogPeriod(working, now(), self._timeout)
        if queued := sum(actor.queued for actor in working):
            logger.info("the actors of %s first handle their %d queued messages", self._name, queued)

        while not backlog.is_over(working, now(), deadline):
            await asyncio.sleep(min(POLL, deadline - now()))
            working = await self._look()

    async def _look(self) -> list[Progress]:
        actors = await look_at_working(self._of_program, but=self._table.current)
        casts = (Progress.of_casts(-number, *describe()) for number, describe in enumerate(self._plan.casts, 1))
        return actors + [backlog for backlog in casts if backlog.queued]

    async def finish_backlog(self, deadline: float) -> None:
        """Wait until the program's actors have no queued messages. A long poll delays this only briefly.

        The time of `finish_queued` counts too.
        """
        deadline -= self.backlog.duration
        for process in await self._wait_while(lambda one: one.has_backlog and not one.progress.is_stalled, deadline):
            text = "actor %s of %s is still busy, with %d queued messages, but the before_leave callbacks must begin"
            logger.warning(text, process.mailbox.shown, self._name, process.mailbox.messages)
        await self.finish_work(min(deadline, now() + stop_policy.CONCURRENT - self.backlog.duration))

    async def finish_accepted(self, deadline: float) -> list[str]:
        """Wait for the queued messages that `finish_queued` has left, and name the actors that still have some."""
        late = await self._wait_while(
            lambda process: bool(process.mailbox.messages) and self._is_late(process), deadline
        )
        names = [f"its actor {process.mailbox.shown}" for process in late]

        # Their handlers have made casts to actors by key, which need the ring too.
        goals = {describe: describe().finished + describe().open for describe in self._plan.casts}

        def are_handled() -> bool:
            casts = ((describe(), goal) for describe, goal in goals.items())
            return all(one.finished >= goal or one.silence > stop_policy.SILENT_KEYS for one, goal in casts)

        await wait_until(are_handled, deadline)
        return names if are_handled() else [*names, "its outbox for actors by key"]

    async def finish_work(self, deadline: float, latest: float = 0.0) -> None:
        """Wait until the program's actors have finished all their messages, except the actor that calls this.

        The messages that they had accepted before `finish_queued` have until ``latest``.
        """
        await self._wait_while(lambda process: process.has_work, deadline)
        await self._wait_while(self._is_late, latest)

    def _is_late(self, process: Process) -> bool:
        """Return whether an actor still works on what it had accepted before `finish_queued`."""
        return process.has_work and not process.progress.is_stalled and self.backlog.remains(process.progress)

    async def _wait_while(self, is_busy: Callable[[Process], bool], deadline: float) -> list[Process]:
        """Wait while an actor of the program is busy, apart from the caller. Return the actors that are still busy."""
        me = self._table.current

        def busy() -> list[Process]:
            return [process for process in in_stop_order(self._of_program()) if is_busy(process) and process is not me]

        await wait_until(lambda: not busy(), deadline)
        return busy()

    # -- stopping

    async def drain_program(self, deadline: float) -> None:
        """Drain and stop the actors that the program has started, when the node closes normally."""
        await settle(self._of_program, deadline, self.backlog.time_to_settle)
        self._plan.has_last_work = any(one.has_work or one.has_terminate for one in in_stop_order(self._of_program()))
        overtime, tasks = stop_policy.overtime_of_node(self._timeout), Tasks("stop")
        tasks.spawn(self._cut_backlog(deadline - self.backlog.worked, overtime), "backlog")
        try:
            lost = max(0.0, self._timeout - (deadline - now()))  # to waits and hand-overs
            await stop_in_order(self._of_program, max(deadline, now()), self._limit, overtime, lost)
        finally:
            await tasks.aclose()

    async def _cut_backlog(self, deadline: float, overtime: OvertimeLimits) -> None:
        """Cut short work from before the close that misses ``deadline``, when its actor is next to stop.

        The wait for that work has moved the deadline of the stop, so that each ``terminate`` keeps its time. The work
        itself must not get its time twice.
        """
        await asyncio.sleep(deadline - now())
        late = list(in_stop_order(self._of_program()))
        while late := [process for process in late if self._is_late(process)]:
            waiting = (process for process in in_stop_order(self._of_program()) if not process.is_stopping_owned)
            due = list(takewhile(self._is_late, waiting))[::-1]
            await StopDeadline(due.copy, now(), self._limit, limits=overtime).enforce()
            await asyncio.sleep(POLL)

    async def stop_rest(self, deadline: float, *, drain: bool) -> None:
        """Stop the node's own actors, and without ``drain`` also the program's actors."""
        if drain:
            await stop_in_order(self._of_node, max(deadline, now() + stop_policy.OWN_ACTORS), self._limit)
        else:
            await abort_all(self._table.processes.values(), deadline)
