"""The changes that the page can make. Each returns a sentence about what it did, or raises a `ClusterError`.

A change gets its subject, and the fields that the page showed of that subject. If these have changed since, the change
is refused. A confirmation that stayed open, or a request that is repeated, therefore never affects a later holder of a
lock, a later run of a job, or another schedule of the same name.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from clusterkit.dashboard.cluster import Cluster
from clusterkit.errors import NoSuchMethod, UsageError

Expected = Mapping[str, Any]
_TIMEOUT = 15.0  # seconds


async def retry_job(cluster: Cluster, job_id: str, expected: Expected) -> str:
    """Enqueue a failed, cancelled or expired job again."""
    if not await _change_job(cluster, "retry", job_id, expected):
        raise UsageError("only failed, cancelled and expired jobs can be retried")
    return "The job was enqueued again."


async def cancel_job(cluster: Cluster, job_id: str, expected: Expected) -> str:
    """Cancel a job that has not ended."""
    if not await _change_job(cluster, "cancel", job_id, expected):
        raise UsageError("the job has already ended")
    return "The job was cancelled."


async def _change_job(cluster: Cluster, command: str, job_id: str, expected: Expected) -> int:
    job = (await cluster.call("jobs", "show", {"id": job_id}, timeout=_TIMEOUT))["job"]
    if not _matches(job, expected):
        raise UsageError("the job was enqueued again after the page showed it, so nothing was changed")
    return (await cluster.call("jobs", command, {"id": job_id}, timeout=_TIMEOUT))["changed"]


def _matches(found: Mapping[str, object], expected: Expected) -> bool:
    return all(found.get(field) == value for field, value in expected.items())


async def pause_jobs(cluster: Cluster, name: str, _expected: Expected) -> str:
    """Start no more jobs of a name."""
    await cluster.call("jobs", "pause", {"name": name}, timeout=_TIMEOUT)
    return "The jobs are paused."


async def resume_jobs(cluster: Cluster, name: str, _expected: Expected) -> str:
    """Start the jobs of a paused name again."""
    await cluster.call("jobs", "resume", {"name": name}, timeout=_TIMEOUT)
    return "The jobs are no longer paused."


async def pause_schedule(cluster: Cluster, name: str, expected: Expected) -> str:
    """Pause a saved schedule, so that it enqueues no jobs."""
    await _change_schedule(cluster, "schedule", name, expected, changes={"paused": True})
    return "The schedule is paused."


async def resume_schedule(cluster: Cluster, name: str, expected: Expected) -> str:
    """Resume a paused schedule."""
    await _change_schedule(cluster, "schedule", name, expected, changes={"paused": False})
    return "The schedule is no longer paused."


async def remove_schedule(cluster: Cluster, name: str, expected: Expected) -> str:
    """Remove a schedule that no member declares."""
    if not (await _change_schedule(cluster, "unschedule", name, expected))["changed"]:
        raise UsageError("a running member declares this schedule: remove it from the code")
    return "The schedule was removed."


async def _change_schedule(
    cluster: Cluster, command: str, name: str, expected: Expected, **options: object
) -> Mapping[str, Any]:
    [schedule] = (await cluster.call("jobs", "schedule", {"name": name}, timeout=_TIMEOUT))["schedules"]
    if not _matches(schedule, expected):
        raise UsageError("the schedule was saved again after the page showed it, so nothing was changed")
    return await cluster.call("jobs", command, {"name": name, **options}, timeout=_TIMEOUT)


async def free_lock(cluster: Cluster, name: str, expected: Expected) -> str:
    """Take a lock from the holders that the page showed, whose highest ``token`` is expected."""
    if not re.fullmatch("[0-9]{1,19}", token := str(expected.get("token"))):
        raise UsageError("the request does not name the lock's holder: reload the page")
    try:
        answer = await cluster.call("free_lock", name, int(token), timeout=_TIMEOUT)
    except NoSuchMethod:  # previous_release: free by token
        raise UsageError("the connected member runs 0.12, so free the lock with `clusterkit locks --free`") from None

    if answer["kept"]:
        outcome = "the lock was freed only in part" if answer["freed"] else "the lock was not freed"
        raise UsageError(
            f"{outcome}: {', '.join(answer['kept'])} cannot be interrupted from here."
            " If a holder has died, it loses the lock when its lease ends"
        )
    if not answer["freed"]:
        cause = "has another holder now" if answer["was"] == "held" else "is no longer held"
        raise UsageError(f"the lock {cause}, so nothing was freed")
    return "The lock was freed."


CHANGES: Mapping[str, Callable[[Cluster, str, Expected], Awaitable[str]]] = {
    "retry": retry_job,
    "cancel": cancel_job,
    "pause": pause_jobs,
    "resume": resume_jobs,
    "pause-schedule": pause_schedule,
    "resume-schedule": resume_schedule,
    "remove-schedule": remove_schedule,
    "free": free_lock,
}
