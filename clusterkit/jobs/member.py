"""`Jobs`, which is ``node.jobs``: the queue, and a member's part in running jobs and schedules."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Literal, Protocol, cast
from zoneinfo import ZoneInfo

from clusterkit.actors.host import Host
from clusterkit.errors import ClusterError, ConfigError, NoQuorum, UsageError
from clusterkit.jobs.attempt import JobStats
from clusterkit.jobs.constants import STORE
from clusterkit.jobs.cron import following
from clusterkit.jobs.definition import JobType, check_int, check_name
from clusterkit.jobs.dispatcher import SERVER, Dispatcher, Dispatchers, JobServer
from clusterkit.jobs.info import JobCounts
from clusterkit.jobs.liveness import Liveness
from clusterkit.jobs.queue import JobQueue
from clusterkit.jobs.records import CRON, Declaration, WorkerRecord
from clusterkit.jobs.schedules import Schedules
from clusterkit.jobs.worker import Worker
from clusterkit.runtime import Tasks, now, wall_time
from clusterkit.store.stores import Stores

DEFAULT_CONCURRENCY = 10
_MAX_CRON_ARGUMENTS = 4_096  # bytes; they are part of every renewal of the lease
_JOIN_WAIT, _JOIN_TICK = 1.0, 0.01  # seconds
_SENIORITY = 1e9  # seconds, with a database: an earlier release would dispatch without this member's schedules


class StoreHost(Host, Protocol):
    """A node whose stores are open."""

    store: Stores


class Jobs(JobQueue):
    """Background jobs and cron: ``node.jobs``. See docs/jobs.md."""

    def __init__(self, node: Host, tasks: Tasks) -> None:
        self._node = node
        self._stores = cast("StoreHost", node).store
        super().__init__(self._stores(STORE), max_value=self._stores.max_value, parent=tasks)
        self._tasks = tasks
        self._dispatchers = Dispatchers(node)
        self._liveness = Liveness(node)
        self._dispatcher = Dispatcher(node, self._table, self._liveness, self._dispatchers.is_senior, tasks)
        self._worker: Worker | None = None
        self._is_closing = False
        node.ring.presence.follow(self._look)
        for member in node.ring.members:
            self._dispatchers.look(member.name)

    def work(self, *jobs: Callable[..., Any], concurrency: int = DEFAULT_CONCURRENCY) -> None:
        """Run jobs of these functions on this member from now on, at most ``concurrency`` at a time.

        The functions of one call share the slots; call it again to give others their own. Raises `ConfigError` for a
        function without ``@job``, and for one that this member already runs with other settings.
        """
        if not jobs:
            raise ConfigError("work() needs the functions that this member should run, as in work(thumbnail)")
        kinds = [self._function_type(job) for job in jobs]
        concurrency = check_int(concurrency, "concurrency", 1)
        self._become_worker().add(kinds, concurrency)

    def _watch_cost(self) -> int:
        return 1 if self._stores.holding() is None else len(self._node.ring)

    def _function_type(self, job: Any) -> JobType:
        if isinstance(job, str):
            raise ConfigError(f"a member needs the function of a job to run it, not its name {job!r:.80}")
        return self._type_of(job)

    async def cron(  # noqa: PLR0913 - keyword options
        self,
        job: Callable[..., Any],
        expression: str,
        *,
        timezone: str | ZoneInfo = "UTC",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        name: str | None = None,
        missed: Literal["once", "skip", "all"] = "once",
        overlap: bool = False,
        work: bool = True,
    ) -> None:
        """Enqueue a job at each occurrence of a cron expression, once in the cluster, while any member declares it.

        - ``name`` identifies the schedule; by default it is the job's name. A later call with the same ``name`` replaces it.
        - ``missed``: of the occurrences that passed during downtime, the last one runs ("once"), or none ("skip"), or "all".
        - ``overlap``: without it, an occurrence counts as missed while the previous run is unfinished.
        - ``work``: whether this member also runs the job, as after `work`.

        Raises `ConfigError` for an invalid expression, zone or option, and `TypeError` for arguments that do not fit.
        """
        kind = self._function_type(job) if work else self._type_of(job)
        declaration = self._declaration(kind, expression, timezone, args, {} if kwargs is None else kwargs)
        if missed not in ("once", "skip", "all"):
            raise ConfigError(f"missed is {missed!r:.80}: it must be 'once', 'skip' or 'all'")
        declaration = declaration._replace(missed=str(missed), overlap=bool(overlap))
        schedule = kind.name if name is None else check_name(name, "schedule name")
        worker = self._become_worker()
        former = worker.lease.record.schedules.get(schedule)
        if former is not None and former._replace(since=declaration.since) == declaration:
            declaration = former
        elif former is not None and name is None:
            raise ConfigError(f"{kind.name} has another schedule on this member: give each one a name=")
        if work:
            worker.add([kind], DEFAULT_CONCURRENCY, is_implicit=True)
        worker.lease.record.schedules[schedule] = declaration
        worker.lease.publish()
        if self._has_storage():
            with suppress(NoQuorum):  # the declaration counts as soon as the store answers
                await worker.lease.renew()
                await Schedules(self._table).define(schedule, declaration)

    def _declaration(
        self, kind: JobType, expression: str, timezone: str | ZoneInfo, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Declaration:
        if not isinstance(expression, str):
            raise ConfigError(f"invalid cron expression {expression!r:.80}: it must be a string such as '0 3 * * *'")
        if not isinstance(args, list | tuple):
            raise ConfigError(f"args is {args!r:.80}: it must be a list or a tuple")
        if not isinstance(kwargs, Mapping):
            raise ConfigError(f"kwargs is {kwargs!r:.80}: it must be a dict")
        expression, zone, wall = " ".join(expression.split()), str(timezone), wall_time()
        if following(expression, zone, wall) == inf:
            raise ConfigError(f"the cron expression {expression!r:.200} never occurs")
        packed, named = self._pack(kind, args, dict(kwargs), _MAX_CRON_ARGUMENTS)
        return Declaration(
            kind.name, expression, zone, args=packed, kwargs=named, priority=kind.options.priority, since=wall
        )

    async def remove_schedule(self, name: str) -> bool:
        """Stop declaring a schedule on this member. Return whether it is gone, because no other member declares it.

        A schedule that is only removed from the code stops too, but stays listed for a week. Raises `NoQuorum`.
        """
        check_name(name, "schedule name")
        if self._worker is not None and self._worker.lease.record.schedules.pop(name, None) is not None:
            await self._worker.lease.renew()
        if any(name in record.schedules for record in (await self._workers()).values()):
            return False
        await self._table.store.delete(CRON + name)
        return True

    # -- taking part

    def _become_worker(self) -> Worker:
        node = self._node
        node.kernel.check_loop()
        if self._is_closing:
            raise UsageError(f"node {node.kernel.id.name} is closing or closed: it takes no new jobs")
        if self._worker is None:
            self._worker = Worker(
                node, self._liveness.own_id(), self._table, self._dispatchers, self._max_payload, self._tasks
            )
            node.spawn(JobServer(self._dispatcher, self._worker.check), SERVER)
            self._tasks.spawn(self._start(self._worker), "start")
        return self._worker

    def _has_storage(self) -> bool:
        return bool(self._node.ring.id) or self._stores.is_used

    async def _start(self, worker: Worker) -> None:
        """Start working. A node that is about to join a ring should not create a store of its own first."""
        deadline = now() + _JOIN_WAIT
        while not self._has_storage() and now() < deadline:  # noqa: ASYNC110 - briefly, and only outside a ring
            await asyncio.sleep(_JOIN_TICK)
        if (sessions := self._liveness.sessions) is not None:
            with suppress(ClusterError):  # others then wait for the lease if this process is killed
                await sessions.begin(worker.lease.worker)
        worker.start()
        self._announce(wall_time() - (0.0 if sessions is None else _SENIORITY))

    def _announce(self, since: float | None) -> None:
        self._node.ring.presence.put(SERVER, since)
        self._look(self._node.kernel.id.name)

    def _look(self, name: str) -> None:
        self._dispatchers.look(name)
        if self._dispatchers.is_senior():
            self._dispatcher.start()
        self._dispatcher.member_changed()

    # -- reports

    async def counts(self) -> list[JobCounts]:
        """Count the jobs of each name by state, and say how long the oldest has waited and who runs them.

        The dispatcher answers from memory, and may be a moment behind. Without any worker all jobs are read.
        """
        counts = await self._dispatchers.counts()
        return await super().counts() if counts is None else counts

    async def _workers(self) -> dict[str, WorkerRecord]:
        workers = await super()._workers()
        return {worker: record for worker, record in workers.items() if not self._liveness.seems_dead(worker)}

    def measure(self) -> tuple[list[JobCounts], Mapping[str, JobStats]]:
        """Return the queues, if this member is the one to report them, and its own attempts. For the metrics."""
        ranked = self._dispatchers.ranked
        if not ranked:
            self._dispatcher.want()  # a queue without any worker matters most
        is_reporter = not ranked or ranked[0].name == self._node.kernel.id.name
        return (is_reporter and self._dispatcher.counts()) or [], self._worker.stats if self._worker else {}

    async def aclose(self) -> None:
        """Let running jobs finish or requeue them. The node calls this when it closes."""
        self._is_closing = True
        try:
            await self._tasks.aclose()
            self._announce(None)
            await self._dispatcher.aclose()
            if self._worker is not None:
                await self._worker.aclose()
        finally:
            await super().aclose()
            if self._liveness.sessions is not None:
                with suppress(ClusterError):
                    await self._liveness.sessions.aclose()
