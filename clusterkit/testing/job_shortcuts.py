"""What `clusterkit.testing.IsolatedJobs` leaves out when it runs a job: limits, processes, threads and waiting."""

from collections.abc import Callable
from copy import copy

from clusterkit.jobs.declaring.definition import JobOptions, JobType
from clusterkit.jobs.model.history import NEVER
from clusterkit.jobs.model.records import JobRecord
from clusterkit.jobs.storage.family import Families
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.storage.waking import is_lingering
from clusterkit.runtime import Threads, wall_time


def simplified(kind: JobType) -> JobType:
    """Return a copy of a job type without limits and without a process of its own.

    The test's mocks and transaction exist only in the test's process.
    """
    options, simple = kind.options, copy(kind)
    simple.options = JobOptions(options.name, options.policy, options.timeout, options.retry_on, unfit_timeout=0.0)
    return simple


class CallersThread(Threads):
    """Replaces the pool of a worker, so that plain functions run in the thread where ``start`` runs them."""

    def __init__(self, start: Callable[[Callable[[], object]], None]) -> None:
        super().__init__(1, "clusterkit/job")
        self._start = start

    def start(self, work: Callable[[], object]) -> None:
        """Pass ``work`` to the ``start`` function that was given to the constructor, which chooses the thread."""
        self._start(work)


def has_timeout(record: JobRecord) -> bool:
    """Return whether only the timeout of a ``wait``, ``call`` or ``map`` makes a job due."""
    is_sleeping = any(line.startswith("sleep ") for line in record.waits_at.split("\n"))
    return bool(record.waits_for) and not (is_sleeping or is_lingering(record))


async def wake(table: JobTable, job_id: str, record: JobRecord) -> None:
    """Make a job due now, which ends its initial delay, its wait for a retry or its sleep."""
    for key, step in (await Families(table).stored_steps(record.generation)).items():
        if 0 < step.until <= record.due:
            await table.store.put(key, step._replace(until=step.at).dump())
    await table.change(job_id, lambda now: now._replace(due=wall_time()) if now == record else None)


def may_wake(record: JobRecord, *, is_early: bool) -> bool:
    """Return whether a test skips the wait of a job.

    The wait for a retry or a sleep is always skipped. With ``is_early``, so is any other wait that has an end time.
    """
    return record.due < NEVER and (is_early or bool(record.token and not has_timeout(record)))
