"""Background jobs and cron for synchronous code."""

import builtins
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Literal, TypedDict, TypeVar, Unpack, overload
from zoneinfo import ZoneInfo

from clusterkit.errors import ConfigError
from clusterkit.jobs import handle, queue
from clusterkit.jobs.cron import following
from clusterkit.jobs.definition import job_type
from clusterkit.jobs.info import JobCounts, JobInfo, ScheduleInfo
from clusterkit.jobs.member import DEFAULT_CONCURRENCY
from clusterkit.node import Node
from clusterkit.sync.shared import SharedNode
from clusterkit.sync.source import Source, Wrapper, blocking

R = TypeVar("R")


class JobHandle(Wrapper[handle.JobHandle[R]]):
    """A `clusterkit.jobs.JobHandle` with blocking methods."""

    def __init__(self, source: Source, job_id: str, job: Any) -> None:
        super().__init__(source, lambda cluster: cluster.jobs.handle(job_id, job))
        self.id = job_id

    def __repr__(self) -> str:
        return f"<sync.JobHandle {self.id!r}>"

    def result(self, timeout: float | None = None) -> R:
        """Wait for the job and return its result. Raises `JobFailed`, `JobCancelled` and `TimeoutError`."""
        return self._run(lambda target: target.result(timeout))

    def watch(self) -> Iterator[JobInfo]:
        """Yield the state of the job now and after each change, such as progress, until it has ended."""
        return self._iterate(lambda target: target.watch(), 1)

    info = blocking(handle.JobHandle[Any].info)
    cancel = blocking(handle.JobHandle[Any].cancel)
    retry = blocking(handle.JobHandle[Any].retry)
    purge = blocking(handle.JobHandle[Any].purge)


class JobQueue(Wrapper[queue.JobQueue]):
    """A `clusterkit.jobs.JobQueue` with blocking methods."""

    def __init__(self, source: Source) -> None:
        super().__init__(source, lambda cluster: cluster.jobs)

    @overload
    def enqueue(self, job: Callable[..., Coroutine[Any, Any, R]], /, *args: Any, **kwargs: Any) -> JobHandle[R]: ...
    @overload
    def enqueue(self, job: Callable[..., R], /, *args: Any, **kwargs: Any) -> JobHandle[R]: ...
    @overload
    def enqueue(self, job: str, /, *args: Any, **kwargs: Any) -> JobHandle[Any]: ...
    def enqueue(self, job: Any, /, *args: Any, **kwargs: Any) -> JobHandle[Any]:
        """Store a job and return its handle. ``id``, ``delay``, ``at`` and ``priority`` are options, not arguments."""
        return JobHandle(self._source, self._run(lambda target: target.enqueue(job, *args, **kwargs)).id, job)

    @overload
    def handle(self, job_id: str, job: Callable[..., Coroutine[Any, Any, R]], /) -> JobHandle[R]: ...
    @overload
    def handle(self, job_id: str, job: Callable[..., R], /) -> JobHandle[R]: ...
    @overload
    def handle(self, job_id: str, /) -> JobHandle[Any]: ...
    def handle(self, job_id: str, job: Any = None, /) -> JobHandle[Any]:
        """Refer to a job by its id. With its function, the result has the annotated type instead of a plain one."""
        return JobHandle(self._source, job_id, job)

    def list(self, job: queue.JobName | None = None, *, state: str | None = None, after: str = "") -> Iterator[JobInfo]:
        """Iterate over the jobs of one name or all, in one state or all, in the order of their ids."""
        return self._iterate(lambda target: target.list(job, state=state, after=after))

    def counts(self) -> builtins.list[JobCounts]:
        """Count the jobs of each name by state."""
        return self._run(lambda target: target.counts())

    def schedules(self) -> builtins.list[ScheduleInfo]:
        """List the cron schedules with their next occurrence."""
        return self._run(lambda target: target.schedules())

    retry_all = blocking(queue.JobQueue.retry_all)
    cancel_all = blocking(queue.JobQueue.cancel_all)
    purge = blocking(queue.JobQueue.purge)


class CronOptions(TypedDict, total=False):
    """The options of `clusterkit.jobs.Jobs.cron`."""

    timezone: str | ZoneInfo
    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None
    name: str | None
    missed: Literal["once", "skip", "all"]
    overlap: bool
    work: bool


class Jobs(JobQueue):
    """The jobs of a `clusterkit.sync.Node`. `work` and `cron` take effect in each process when its node is open."""

    def __init__(self, shared: SharedNode) -> None:
        super().__init__(shared.node)
        self._shared = shared

    def work(self, *jobs: Callable[..., Any], concurrency: int = DEFAULT_CONCURRENCY) -> None:
        """Run jobs of these functions, at most ``concurrency`` at a time in each process."""
        if not jobs:
            raise ConfigError("work() needs the functions that this member should run, as in work(thumbnail)")

        async def set_up(node: Node) -> None:
            node.jobs.work(*jobs, concurrency=concurrency)

        self._shared.on_open(("work", *(job_type(job).name for job in jobs)), set_up)

    def cron(self, job: Callable[..., Any], expression: str, **options: Unpack[CronOptions]) -> None:
        """Enqueue a job at each occurrence of a cron expression, once in the cluster."""
        following(str(expression), str(options.get("timezone", "UTC")), 0.0)  # reports an invalid one now
        key = "cron", options.get("name") or job_type(job).name
        self._shared.on_open(key, lambda node: node.jobs.cron(job, expression, **options))

    def remove_schedule(self, name: str) -> bool:
        """Stop declaring a schedule in this process. Return whether it is gone, because no other member declares it."""
        self._shared.forget(("cron", name))
        return self._shared.run(lambda node: node.jobs.remove_schedule(name))
