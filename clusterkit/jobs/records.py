"""The stored format of jobs. Pure.

==================  ==========================================================================================
``job/<id>/``       a `JobRecord`. The last slash lets a watch follow exactly one job.
``worker/<id>``     a `WorkerRecord`, which expires unless its worker renews it: the worker's lease
``cron/<name>``     a `ScheduleRecord`
``limit/<name>``    the tokens of the attempts that count towards a job's ``cluster_concurrency``
==================  ==========================================================================================

Each value is a list that begins with `FORMAT`. A value of another format is never changed. Times are Unix times, and
0.0 or an empty string stands for "none".
"""

from typing import Any, Final, NamedTuple, TypeVar

from clusterkit.errors import ValueUnreadable

FORMAT: Final = 1
JOB, WORKER, CRON, LIMIT = "job/", "worker/", "cron/", "limit/"

PROPOSED: Final = "proposed"  # an occurrence that its schedule has not confirmed yet; users never see it
WAITING: Final = "waiting"
RUNNING: Final = "running"
DONE: Final = "done"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
FINAL: Final = frozenset({DONE, FAILED, CANCELLED})

DEFAULT_KEEP: Final = 3_600.0  # seconds


class JobRecord(NamedTuple):
    """One job. A worker sets ``retries`` to ``keep`` from its own code when it claims the job."""

    name: str
    state: str = WAITING
    args: bytes = b""
    kwargs: bytes = b""
    priority: int = 0
    enqueued: float = 0.0
    due: float = 0.0
    """The time before which it must not start. A job without one does not depend on the producer's clock."""
    schedule: str = ""
    retries: int = 0
    backoff: float = 0.0
    max_backoff: float = 0.0
    keep: float = DEFAULT_KEEP
    attempts: int = 0
    losses: int = 0
    """How many attempts ended because their worker was lost."""
    avoid: str = ""
    """The fingerprint of a version of the function that its arguments do not fit."""
    token: str = ""
    """The unique id of the last attempt, ``<worker id>/<number>``, or of a proposal."""
    started: float = 0.0
    finished: float = 0.0
    progress: float = 0.0
    total: float = 0.0
    message: str = ""
    error: str = ""
    traceback: str = ""
    result: bytes = b""

    @property
    def ready_at(self) -> float:
        """When the job could first have started, which is its place in the queue."""
        return max(self.enqueued, self.due)

    @property
    def worker(self) -> str:
        """The id of the worker of the last attempt."""
        return worker_of(self.token)


class Declaration(NamedTuple):
    """A schedule as a member's code defines it. ``since`` is the time of its call of ``cron``."""

    job: str
    expression: str
    timezone: str = "UTC"
    missed: str = "once"
    overlap: bool = False
    args: bytes = b""
    kwargs: bytes = b""
    priority: int = 0
    since: float = 0.0


class ScheduleRecord(NamedTuple):
    """How far a schedule has come. All occurrences up to ``cursor`` were enqueued or passed over."""

    expression: str
    timezone: str
    job: str
    cursor: float
    last_id: str = ""
    """The job of the last occurrence."""
    last_token: str = ""
    """The proposal of that job which this schedule has confirmed."""


class WorkerRecord(NamedTuple):
    """The lease of a member: the fingerprint of each job by name, and its schedules by name."""

    jobs: dict[str, str]
    schedules: dict[str, Declaration]


R = TypeVar("R", JobRecord, Declaration, ScheduleRecord)
_TYPES = {kind: [int, *kind.__annotations__.values()] for kind in (JobRecord, Declaration, ScheduleRecord)}


def job_key(job_id: str) -> str:
    """Return the key of a job."""
    return f"{JOB}{job_id}/"


def job_id_of(key: str) -> str:
    """Return the id in the key of a job."""
    return key[len(JOB) : -1]


def worker_of(token: str) -> str:
    """Return the worker id in the token of an attempt.

    It is ``<member>/<incarnation>``, or with a database a label of `clusterkit.locks.processes`.
    """
    return token.rpartition("/")[0]


def member_of(worker: str) -> str:
    """Return the name of the member in a worker id."""
    return worker.partition("/")[0]


def dump(record: JobRecord | Declaration | ScheduleRecord) -> list[Any]:
    """Return the stored value of a record."""
    return [FORMAT, *record]


def load(kind: type[R], key: str, value: Any) -> R:
    """Return the record in a stored value. Raises `ValueUnreadable`."""
    if type(value) is not list or list(map(type, value)) != _TYPES[kind] or value[0] != FORMAT:
        raise _unreadable(key)
    return tuple.__new__(kind, value[1:])


def state_in(value: Any) -> Any:
    """Return the state in the stored value of a job, without checking the rest."""
    return value[2] if type(value) is list and len(value) > 2 else None


def dump_worker(record: WorkerRecord) -> list[Any]:
    """Return the stored value of a lease."""
    return [FORMAT, record.jobs, {name: dump(declaration) for name, declaration in record.schedules.items()}]


def load_worker(key: str, value: Any) -> WorkerRecord:
    """Return the record in a lease. Raises `ValueUnreadable`."""
    match value:
        case [version, dict(jobs), dict(schedules)] if version == FORMAT:
            return WorkerRecord(jobs, {name: load(Declaration, key, fields) for name, fields in schedules.items()})
    raise _unreadable(key)


def load_holders(key: str, value: Any) -> list[str]:
    """Return the tokens in the value of a limit, which may be missing. Raises `ValueUnreadable`."""
    match value:
        case None:
            return []
        case [version, *tokens] if version == FORMAT:
            return tokens
    raise _unreadable(key)


def _unreadable(key: str) -> ValueUnreadable:
    text = f"the record {key!r:.200} is not in format {FORMAT} of jobs; if a later release wrote it, upgrade clusterkit"
    return ValueUnreadable(text, key=key)
