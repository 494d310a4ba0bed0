"""The rows of ``clusterkit status`` about slow handlers, jobs, caches, locks and subscribers, and about unsaved state.

Any of these may be intended, so their problems are warnings. The rows read only this node's memory: they send no
message and use no lock backend, so they also work while the cluster does not.
"""

import asyncio
import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, NamedTuple

from clusterkit.base.commands import command_line
from clusterkit.base.introspection.frames import waiting_places
from clusterkit.base.text import counted, span
from clusterkit.clocks.hybrid import time_of
from clusterkit.core.actors.running.process import Process
from clusterkit.jobs.capability import LazyJobs
from clusterkit.jobs.model.constants import UNPLANNED
from clusterkit.node.admin.caches import counts_of, find_groups
from clusterkit.node.admin.status.problems import Problem, Thresholds, positional
from clusterkit.node.admin.status.rows import Row
from clusterkit.node.admin.topics import SUBSCRIBER
from clusterkit.node.admin.views import find_process
from clusterkit.runtime import failed_tasks, now, wall_time
from clusterkit.services.keyed.placement.owners import SERVER_PREFIX
from clusterkit.services.keyed.running.activation import Activation
from clusterkit.services.keyed.state.storage import shown_key
from clusterkit.services.store.ring import RingBackend

_BURST = 1.0  # seconds for which a subscriber's queue may be more than half full
_LIBRARIES = ("asyncio", "clusterkit", "contextlib")  # their frames do not say where a handler waits
_MAX_TRACED = 32  # handlers whose position is looked up
_SHORT_WORD = re.compile(r"[!-~]{1,40}")
_LOSSES = {
    "dropped": "its queue was full; read faster, or subscribe with a higher limit",
    "disconnected": "its queue was full, so it was disconnected",
    "missed": "they did not arrive, or could not be read on this node",
}


class _Running(NamedTuple):
    process: Process
    handler: str
    seconds: float
    task: asyncio.Task[Any] | None


class StuckHandlers(Row):
    """Handlers that have not returned, of plain actors and of actors by key."""

    name = "handlers"
    fine = "none stuck"

    def problems(self, _since: float, thresholds: Thresholds) -> Iterator[Problem]:
        """List the stuck handlers, starting with the handlers that hold up the most messages."""
        stuck = [run for run in self._running(thresholds) if run.seconds > self._limit(run, thresholds)]
        stuck.sort(key=lambda run: (-len(run.process.mailbox), -run.seconds))
        for rank, run in enumerate(stuck):
            who, command, advice = self._identify(run.process)
            where = _position(run.task) if rank < _MAX_TRACED else ""
            failed = f"; a task of it has failed: {run.process.task_failure}" if run.process.task_failure else ""
            why = f"for {span(run.seconds)}{where}, with {run.process.mailbox.depth(now())} waiting{failed}{advice}"
            yield Problem(f"{who} is stuck in {run.handler}", why, harmless=True, command=command)

    def _running(self, thresholds: Thresholds) -> Iterator[_Running]:
        """List the running handlers. By default, a concurrent handler counts only if no caller waits for it."""
        for actor in self._node.inspect():
            if (actor.handler is None and not actor.beside) or (actor.name or "").startswith("clusterkit."):
                continue
            if (process := find_process(self._node, actor.serial)) is None:
                continue
            if (current := process.current) is not None:
                task = process.background.running.get(current, process.task)
                yield _Running(process, current.handler, now() - process.since, task)
            for request, task in process.background.running.items():
                is_awaited = request.deadline is not None and request.deadline > now()
                if request is not current and (thresholds.handler is not None or not is_awaited):
                    yield _Running(process, request.handler, now() - process.background.since[request], task)

    def _limit(self, run: _Running, thresholds: Thresholds) -> float:
        if thresholds.handler is not None:
            return thresholds.handler
        handler = type(run.process.actor).__handlers__.get(run.handler)
        return max(self._node.kernel.config.call_timeout, (handler.timeout if handler else None) or 0.0)

    def _identify(self, process: Process) -> tuple[str, tuple[str, ...], str]:
        """Return the name of an actor, the command that shows it, and any advice on how to free it."""
        kind, name = type(process.actor).__name__, process.mailbox.name
        if isinstance(process, Activation) and process.parent is not None:
            class_name = process.parent.mailbox.shown.removeprefix(SERVER_PREFIX)
            key = process.key if _SHORT_WORD.fullmatch(process.key) else "KEY"  # the text may be wrapped or cut
            advice = f"; free it with `{command_line(('actor', 'kill', *positional(class_name, key)))}`"
            return f"{shown_key(class_name, process.key)} ({kind})", ("actors", *positional(class_name)), advice
        who = f"{name} ({kind})" if name is not None else f"actor #{process.mailbox.serial} ({kind})"
        return who, ("-d", self._node.kernel.id.name, "actors"), ""


def _position(task: asyncio.Task[Any] | None) -> str:
    """Return the innermost line of the user's code at which a task is waiting."""
    places = [place for place in waiting_places(task and task.get_coro()) if place.package not in _LIBRARIES]
    return f" at {PurePath(places[-1].file).name}:{places[-1].line}" if places else ""


class HeldLocks(Row):
    """Locks that this node, or a client that is connected to it, has held for long. Leaders are never reported."""

    name = "locks"
    fine = "none held for long"

    def problems(self, _since: float, thresholds: Thresholds) -> Iterator[Problem]:
        """List the locks that have been held for more than ``thresholds.lock`` seconds, the longest held first."""
        for held in sorted(self._node.locks.holdings(), key=lambda held: -held.seconds):
            if held.is_election or held.seconds <= thresholds.lock:
                continue
            what = f"lock {held.name!r} has been held for {span(held.seconds)}"
            if held.client is None:
                why = "if its holder is stuck, free it, which cancels the holder's block"
                yield Problem(what, why, harmless=True, command=("locks", f"--free={held.name}"))
            else:
                why = f"by the client {held.client}; if that program is stuck, stop it"
                yield Problem(what, why, harmless=True, command=("locks",))


class SlowSubscribers(Row):
    """Subscribers that have fallen behind or lost messages. A loss is reported even after its subscriber has ended."""

    name = "subscribers"
    fine = "none behind"

    def problems(self, since: float, thresholds: Thresholds) -> Iterator[Problem]:
        """List the recent losses, and then the subscribers with old unread messages."""
        subscriptions = self._node.topic.subscriptions
        for seen in subscriptions.losses:
            topic, name, cause = seen.kind
            if seen.at >= since and name != SUBSCRIBER:
                what = f"{_subscriber(topic, name)} lost {counted(seen.count, 'message')}"
                yield Problem(what, _LOSSES[cause], at=seen.at, harmless=True, command=self._command(topic))
        for subscription in subscriptions:
            if (oldest := subscription.oldest) is None or subscription.name == SUBSCRIBER:
                continue
            # Not `sent_at`: the subscriber is not to blame for the time that a message has waited in a client.
            age, unread, limit = wall_time() - time_of(oldest.stamp), subscription.unread, subscription.limit
            if age > thresholds.subscriber or (age > _BURST and unread > max(1, limit // 2)):
                what = f"{_subscriber(subscription.topic, subscription.name)} is {span(age)} behind"
                why = counted(unread, "unread message") + ("" if subscription.keeps_packed else f", of at most {limit}")
                yield Problem(what, why, harmless=True, command=self._command(subscription.topic))

    def _command(self, topic: str) -> tuple[str, ...]:
        only = () if "\0" in topic else positional(topic)  # no argument of a program can contain a NUL
        return "-d", self._node.kernel.id.name, "topics", *only


def _subscriber(topic: str, name: str | None) -> str:
    return f"subscriber {name[:64]!r} of {topic[:128]!r}" if name else f"a subscriber of {topic[:128]!r}"


class LingeringJobs(Row):
    """Functions of jobs that keep running after a timeout or a cancellation, because a thread cannot be stopped."""

    name = "job threads"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the jobs that still run after their timeout or cancellation, the longest overdue first."""
        jobs = LazyJobs.of(self._node).used
        for job, ended in jobs.lingering().items() if jobs else ():
            name = f"{job.name} {job.task}".rstrip()
            what = f"{name} ({job.id}) still runs {span(now() - ended)} after its timeout or cancellation"
            why = "it holds a slot until it returns; @job(process=True) would stop it"
            yield Problem(what, why, harmless=True, command=("jobs", "show", *positional(job.id)))


class FailingJobs(Row):
    """Attempts that failed on this node, jobs whose workers this node found lost, and schedules that it cannot run."""

    name = "job failures"

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the recent failures by job name, each with the latest error."""
        jobs = LazyJobs.of(self._node).used
        if jobs is None:
            return
        table = jobs._table  # noqa: SLF001 - hidden from programs
        for obstacle in table.unplanned:
            if obstacle.at >= now() - UNPLANNED:
                what = f"cannot run schedules such as {obstacle.text!r}"
                yield Problem(what, obstacle.kind, harmless=True, command=("jobs", "schedules"))
        for seen in table.failures:
            name, is_final = seen.kind
            if seen.at >= since:
                what = f"{name} failed" if is_final else f"{name} failed and was to be retried"
                state = ["--state=failed"] if is_final else []  # a retried job may be in any state by now
                command = ("jobs", "list", *state, f"--name={name}")
                yield Problem(what, seen.text, seen.count, seen.at, harmless=True, command=command)


class FailingCaches(Row):
    """Caches whose loads have failed on this node, or were too slow for its readers."""

    name = "caches"

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the recent failures by cache, each with the latest error."""
        for name, group in find_groups(self._node).items():
            for seen in counts_of(group).problems:
                if seen.at >= since:
                    what, command = f"cache {name!r} {seen.kind}", ("cache", "stats", *positional(name))
                    yield Problem(what, seen.text, seen.count, seen.at, harmless=True, command=command)


class FailedTasks(Row):
    """Internal tasks of clusterkit on the node's event loop that have ended with an unexpected error."""

    name = "own tasks"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the failed tasks, however long ago they failed, because most are never started again."""
        why = "its work may have stopped: see the log, and restart this process"
        for name, error in failed_tasks().items():
            yield Problem(f"task {name} has ended with {error}", why, harmless=True)


class UnsavedState(Row):
    """State that a restart would lose: replicas that are only in memory, or whose disk has failed."""

    name = "persistence"
    fine = "nothing is kept only in memory"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List what this node would lose."""
        backend = self._node.store.backend
        if not isinstance(backend, RingBackend) or (holding := backend.holding()) is None:
            return
        member, path = backend.service.member, self._node.ring.state_directory.path
        if member.failure is not None:
            what = "its state directory cannot be used, so it holds no replicas"
            yield Problem(what, str(member.failure), harmless=True, command=("store", "status"))
        elif delay := member.disk_delay:
            yield Problem(f"its disk has not finished a write to {path}", delay, harmless=True)
        elif member.file is not None and member.file.is_removed:
            what, why = f"its state directory {path} was removed", "export the store before you stop this member"
            command = ("store", "export", "from-memory.backup")
            yield Problem(what, why, harmless=not member.refuses_writes, command=command)
        elif holding.keys and not member.presence.is_durable:
            what, why = "keys would not survive a full restart", "set state_dir or database"
            yield Problem(what, why, harmless=True, command=("store", "export", "from-memory.backup"))
