"""Jobs and schedules as programs and operators see them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import chain
from math import inf
from typing import Any, NamedTuple

from clusterkit.base.added_fields import with_added_fields
from clusterkit.core.values.payload import PayloadError, decode_plain
from clusterkit.errors import ConfigError
from clusterkit.jobs.model.backlog import SCHEDULED
from clusterkit.jobs.model.cron import Declared, following, marks_of
from clusterkit.jobs.model.cron_rules import rule_of
from clusterkit.jobs.model.django_tasks import task_in
from clusterkit.jobs.model.queues import DEFAULT, takes
from clusterkit.jobs.model.records import (
    CANCELLED,
    DONE,
    FAILED,
    FINAL,
    MISSED,
    RUNNING,
    WAITING,
    Declaration,
    JobRecord,
    ScheduleRecord,
    WorkerRecord,
    member_of,
    queue_in,
)
from clusterkit.jobs.model.times import cursor_of
from clusterkit.jobs.model.transitions import is_expired

EXPIRED = "expired"
STATES = (SCHEDULED, WAITING, RUNNING, DONE, FAILED, CANCELLED, EXPIRED)
_NEVER = 253e9  # late in the year 9987: the due time of a job that waits only for its children is beyond it


@with_added_fields
@dataclass(frozen=True, slots=True)
class JobProgress:
    """The last progress that a job has reported. ``total`` is None if it is unknown."""

    done: float
    total: float | None = None
    message: str = ""
    details: str = ""


@with_added_fields
@dataclass(frozen=True, slots=True)
class JobInfo:
    """The state of one job. Its arguments and result are plain values here; `JobHandle.result` restores types."""

    id: str
    name: str
    state: str
    """"scheduled" (waiting, and not due yet), "waiting", "running", "done", "failed", "cancelled" or "expired"."""
    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    attempts: int
    worker: str | None
    """The member that runs, or ran, the last attempt."""
    schedule: str | None
    enqueued_at: datetime
    due_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    progress: JobProgress | None
    result: Any
    error: str | None
    """The exception of the last failed attempt, as ``"ValueError: ..."``."""
    traceback: str | None
    parent: str | None = None
    """The id of the job whose step has enqueued this one."""
    key: str | None = None
    """The job's ``concurrency_key``."""
    waiting_for: str | None = None
    """Why the job cannot continue yet, as text for people.

    That is "its children", "a value for 'approval'", "the end of the sleep 'pause'", several of these, or "a worker
    that its arguments fit".
    """
    awaited_values: tuple[str, ...] = ()
    """The names for which the job waits in ``run.wait``; only the first names, if there are many."""
    unique_key: str | None = None
    """The job's ``unique_key``, or a digest of the arguments by which it is unique."""
    expires_at: datetime | None = None
    """The deadline for the start of the job. It may have passed."""
    queue: str | None = None
    """The queue that the job's producer has named. With None, it is in the queue that the workers' ``@job`` names."""
    task: str | None = None
    """The path of the Django task that the job runs; None for an ordinary job."""

    @property
    def is_finished(self) -> bool:
        """Whether the job is done, failed, cancelled or expired."""
        return self.state in FINAL or self.state == EXPIRED

    @property
    def cursor(self) -> str:
        """The ``after`` that continues a listing of the newest jobs, even if this job is gone or retried by then.

        It is a string that you can put into a URL.
        """
        return cursor_of(self.id, self.enqueued_at)


@with_added_fields
@dataclass(frozen=True, slots=True)
class JobCounts:
    """The number of jobs of one name in each state."""

    name: str
    scheduled: int
    waiting: int
    running: int
    done: int
    failed: int
    cancelled: int
    workers: list[str]
    """The members that run jobs of this name. Without any, the waiting jobs are waiting for a worker."""
    oldest_id: str | None
    oldest_age: float
    """The seconds for which the oldest waiting job has been ready to start; 0 without one."""
    paused: bool = False
    unfit: int = 0
    """How many of the waiting jobs have arguments that fit no running worker."""
    expired: int = 0
    queues: dict[str, int] = field(default_factory=dict)
    """The number of waiting jobs in each queue. A queue is listed while it has jobs of this name that are not done."""
    unserved: list[str] = field(default_factory=list)
    """The queues with waiting jobs that no running worker takes."""


@with_added_fields
@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """One schedule, with its arguments as plain values.

    If the schedule is neither declared nor saved, its options are unknown, and those fields have their defaults.
    """

    name: str
    job: str
    expression: str
    """A cron expression, or an interval such as "@every 1h30m"."""
    timezone: str
    members: list[str]
    """The running members that declare the schedule.

    A schedule that has no such member and is not saved enqueues nothing, and its ``next_at`` is None.
    """
    next_at: datetime | None
    """The next occurrence. It is in the past while the previous run delays it."""
    last_id: str | None
    """The id of the job of the last occurrence."""
    saved: bool = False
    """Whether the schedule is kept in the store. A member's declaration of the same name takes precedence."""
    paused: bool = False
    args: list[Any] = field(default_factory=list)
    kwargs: dict[str, Any] = field(default_factory=dict)
    missed: str = "once"
    overlap: bool = False
    priority: int = 0
    expires: float | None = None
    queue: str | None = None


class JobGroupCount(NamedTuple):
    """The number of jobs with one state, name and lane. For ready jobs, also the oldest and since when it is ready."""

    state: str
    name: str
    lane: str
    number: int = 0
    ready_at: float = inf
    oldest_id: str = ""


def state_of(record: JobRecord, wall: float) -> str:
    """Return the state of a job as users see it."""
    if record.state == WAITING and record.due > wall:
        return SCHEDULED
    return EXPIRED if is_expired(record) else record.state


def describe_job(job_id: str, record: JobRecord, wall: float) -> JobInfo:
    """Describe a job."""
    # Each line of `waits_at` has the kind of a wait and its name, as in "wait approval".
    is_suspended = record.state == WAITING and record.due > wall and record.waits_at
    waits = [line.partition(" ")[::2] for line in record.waits_at.split("\n")] if is_suspended else []
    args = _plain(record.args) or []
    has_progress = record.progress or record.total or record.message or record.details

    # Where a record has 0.0 or an empty string for "none", programs get None.
    return JobInfo(
        job_id,
        record.name,
        state_of(record, wall),
        args,
        _plain(record.kwargs) or {},
        record.priority,
        record.attempts,
        member_of(record.worker) or None,
        record.schedule or None,
        datetime.fromtimestamp(record.created or record.enqueued, UTC),
        _moment(record.due),
        _moment(record.started),
        _moment(record.finished),
        JobProgress(record.progress, record.total or None, record.message, record.details) if has_progress else None,
        _plain(record.result),
        record.error or None,
        record.traceback or None,
        record.parent or None,
        record.key or None,
        _waiting_for(record, waits) if record.state == WAITING else None,
        tuple(name for kind, name in waits if kind == "wait"),
        unique_key=record.unique.partition("\t")[0] or None,
        expires_at=_moment(record.expires),
        queue=record.queue or None,
        task=task_in(record.name, args) or None,
    )


def _waiting_for(record: JobRecord, waits: list[tuple[str, str]]) -> str | None:
    phrases = {"wait": "a value for {!r}", "sleep": "the end of the sleep {!r}"}
    if waits:
        return " or ".join(dict.fromkeys(phrases.get(kind, "its children").format(name) for kind, name in waits))
    if record.waits_for and not record.waits_at:  # a stored job may wait for children without `waits_at`
        return "its children"
    return "a worker that its arguments fit" if record.avoid else None


def takers(name: str, lane: str, workers: Mapping[str, WorkerRecord]) -> list[str]:
    """Return the workers that have a job's function, and take from the queue of a lane."""
    return [
        worker for worker, lease in workers.items() if name in lease.jobs and takes(lease.selections.get(name), lane)
    ]


def fits_none(name: str, lane: str, workers: Mapping[str, WorkerRecord]) -> bool:
    """Return whether every worker that could take the jobs of a lane has a version that has refused them."""
    return all(workers[worker].jobs[name] in lane.split() for worker in takers(name, lane, workers))


def count_jobs(
    tally: Iterable[Sequence[Any]], workers: Mapping[str, WorkerRecord], paused: Collection[str], wall: float
) -> list[JobCounts]:
    """Count the jobs of each name that has jobs or workers, or is paused."""
    groups: dict[str, list[JobGroupCount]] = {
        name: [] for name in chain(paused, *(worker.jobs for worker in workers.values()))
    }
    for group in map(JobGroupCount._make, tally):
        if group.state == CANCELLED and MISSED in group.lane:  # as the index has it
            groups.setdefault(group.name, []).append(group._replace(state=EXPIRED))
        elif group.state in STATES:
            groups.setdefault(group.name, []).append(group)

    rows = []
    for name, found in sorted(groups.items()):
        # "" is the ordinary lane, whose workers are listed even if it has no jobs.
        served = {lane: takers(name, lane, workers) for lane in {"", *(g.lane for g in found if g.state not in FINAL)}}
        members, waiting = _members(chain(*served.values())), [g for g in found if g.state == WAITING and g.number]
        queues = sorted({queue_in(group.lane) for group in found} - {""})
        # If the name has no worker at all, `workers` shows that, and the default queue is not listed as well.
        unserved = {
            queue_in(g.lane) or DEFAULT for g in waiting if not served[g.lane] and (members or queue_in(g.lane))
        }

        ready_at, oldest_id = min(((group.ready_at, group.oldest_id) for group in found), default=(inf, ""))
        unfit = (g.number for g in waiting if served[g.lane] and fits_none(name, g.lane, workers))
        rows.append(
            JobCounts(
                name,
                **{state: sum(group.number for group in found if group.state == state) for state in STATES},
                workers=members,
                oldest_id=oldest_id or None,
                oldest_age=max(0.0, wall - ready_at),
                paused=name in paused,
                unfit=sum(unfit),
                queues={queue: sum(g.number for g in waiting if queue_in(g.lane) == queue) for queue in queues},
                unserved=sorted(unserved),
            )
        )
    return rows


def describe_schedule(
    name: str, record: ScheduleRecord, saved: Declaration | None, declared: Declared | None
) -> ScheduleInfo:
    """Describe a schedule."""
    rule, current = rule_of(record.expression), declared.newest if declared else saved
    try:
        next_at = following(rule.timing, record.timezone, record.cursor) if current and not rule.is_paused else inf
    except ConfigError:  # this program lacks cronsim or the time zone
        next_at = inf

    # The record has only the timing. The options come from a declaration or a saved definition, if there is any.
    members, job = _members(declared.workers if declared else ()), marks_of(record).job
    info = ScheduleInfo(name, job, rule.timing, record.timezone, members, _moment(next_at), record.last_id or None)
    if current is None:
        return info
    return replace(
        info,
        job=current.job,
        saved=saved is not None,
        paused=rule.is_paused,
        args=_plain(current.args) or [],
        kwargs=_plain(current.kwargs) or {},
        missed=current.missed,
        overlap=current.overlap,
        priority=current.priority,
        expires=rule.expires or None,
        queue=queue_in(rule.needs) or None,
    )


def _members(workers: Iterable[str]) -> list[str]:
    return sorted(set(map(member_of, workers)))


def _moment(time: float) -> datetime | None:
    return datetime.fromtimestamp(time, UTC) if 0 < time < _NEVER else None


def _plain(packed: bytes) -> Any:
    try:
        return decode_plain(packed) if packed else None
    except PayloadError:
        return None
