"""The options and the replies of the requests about jobs. `clusterkit.node.admin.jobs` describes the commands."""

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict


class JobOptions(TypedDict, total=False):
    """The options of a command. The node checks each value when it uses it, because a client can send anything."""

    id: str
    name: str | None
    state: str | None
    after: str
    limit: int
    value: Any
    value_id: str
    prefix: str
    changes: dict[str, Any]
    forget_failures: bool | list[str]
    repeat_calls: bool
    accept_arguments: bool


class CountsRow(TypedDict):
    """The jobs of one name: see `clusterkit.jobs.model.info.JobCounts`."""

    name: str
    scheduled: int
    waiting: int
    running: int
    done: int
    failed: int
    cancelled: int
    workers: list[str]
    oldest_id: str | None
    oldest_age: float
    paused: bool
    unfit: int
    expired: int
    queues: dict[str, int]
    unserved: list[str]


def count_of(row: CountsRow, states: Iterable[str]) -> int:
    """Return the number of jobs in these states. A name that is not a state counts as none."""
    return sum(count for state in states if isinstance(count := row.get(state), int))


class ProgressRow(TypedDict):
    """The last progress of a job: see `clusterkit.jobs.model.info.JobProgress`."""

    done: float
    total: float | None
    message: str


class JobRow(TypedDict):
    """A job in a list: see `clusterkit.jobs.model.info.JobInfo`."""

    id: str
    name: str
    state: str
    attempts: int
    worker: str | None
    enqueued_at: float
    progress: ProgressRow | None
    error: str | None
    waiting_for: str | None
    awaited_values: Sequence[str]
    queue: str | None
    task: str | None


class JobDetails(JobRow):
    """A job with its large fields. A field that does not fit into the reply is replaced with a string."""

    args: Any
    kwargs: Any
    result: Any
    traceback: str | None


class StepRow(TypedDict):
    """A step of a job, with the ``counts`` of its children by state, and the states of a few ``children`` by id."""

    name: str
    kind: str
    at: float
    until: float | None
    result: Any
    has_result: bool
    error: str | None
    job: str | None
    counts: dict[str, int]
    children: dict[str, str]


class ScheduleRow(TypedDict):
    """A schedule: see `clusterkit.jobs.model.info.ScheduleInfo`."""

    name: str
    job: str
    expression: str
    timezone: str
    members: list[str]
    next_at: float | None
    saved: bool
    paused: bool


class OutboxRow(TypedDict):
    """An outbox that has rows or cannot be read. ``waiting`` is None if the number of its rows is unknown."""

    name: str
    has_worker: bool
    waiting: int | None
    oldest_id: str
    oldest_age: float
    error: str


class CountsReply(TypedDict, total=False):
    """The reply to the command ``counts``."""

    at: float
    jobs: list[CountsRow]


class JobsReply(TypedDict, total=False):
    """The reply to any other command. `clusterkit.node.admin.jobs` lists the keys that each command returns."""

    at: float
    jobs: list[JobRow]
    schedules: list[ScheduleRow]
    outboxes: list[OutboxRow]
    job: JobDetails
    steps: list[StepRow]
    more: bool
    changed: int
    skipped: int
    awaited_values: list[str]
    warning: str | None
    next: str | None
    is_sorting: bool
    minutes: list[list[float]]
