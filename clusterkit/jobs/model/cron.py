"""The occurrences of a schedule, and which of them it enqueues next. Pure.

An expression that names all 24 hours follows elapsed time, and so does an interval. Any other expression follows the
local calendar: a time that the clocks skip occurs right after the change, and a time that they repeat occurs once.

A schedule's *cursor* is the time up to which its occurrences are dealt with. A cursor in the future means that a clock
is or was wrong, and nobody knows which clock. If a member with the faster clock still advances the schedule, all is
well. So a member only notes when it first saw the cursor ahead, and takes the cursor back if the cursor has not moved
for a whole period. The schedule then runs by the slower clock, and remembers how far the cursor had come. If the slower
clock was the wrong one, and is corrected to beyond that point, the schedule continues from there and repeats nothing.
"""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from math import floor, inf
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from clusterkit.errors import ConfigError
from clusterkit.jobs.model.cron_rules import interval_of, rule_of
from clusterkit.jobs.model.queues import takes
from clusterkit.jobs.model.records import (
    PROPOSED,
    RUNNING,
    WAITING,
    Declaration,
    JobRecord,
    ScheduleRecord,
    WorkerRecord,
    queue_in,
)
from clusterkit.jobs.model.transitions import expiring

LATE = 60.0  # seconds after which an occurrence counts as missed for missed="skip", and a cursor as ahead
MAX_COUNTED = 200  # occurrences that one step passes; each costs a tenth of a millisecond
_GRACE = 10.0  # seconds for which a member with a faster clock may be late
_HOURS = 24
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


def _iterate(expression: str, start: datetime) -> Any:
    try:
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - an optional dependency
    except ImportError as error:
        raise ConfigError("cron schedules need the package cronsim: pip install cronsim") from error
    try:
        return CronSim(expression, start)
    except (CronSimError, ValueError) as error:
        fields = "minute, hour, day of the month, month and day of the week"
        raise ConfigError(f"invalid cron expression {expression!r:.200}: {error}. Its fields are {fields}") from error


def zone_name(typed: str) -> str:
    """Return the name of a time zone as all members know it, whatever its letter case and surrounding spaces.

    >>> zone_name(" europe/berlin ")
    'Europe/Berlin'
    """
    name = typed.strip()
    return "UTC" if name.upper() == "UTC" else _zone_names().get(name.lower(), name)


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


def _zone(name: str) -> Any:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        hint = "give a name such as 'Europe/Berlin'; on a system without time zone data, install tzdata"
        raise ConfigError(f"unknown time zone {name!r:.200}: {hint}") from error


@lru_cache(4_096)
def following(expression: str, timezone: str, after: float) -> float:
    """Return the first occurrence after a Unix time; infinity if there is none. Raises `ConfigError`.

    An interval counts from ``after``, which is therefore the previous occurrence or the start of the schedule.

    >>> following("30 2 * * *", "UTC", 0.0)
    9000.0
    """
    if (interval := interval_of(expression)) is not None:
        return after + interval
    expression, zone = _ALIASES.get(expression, expression), _zone(timezone)
    start = datetime.fromtimestamp(after, zone)
    is_fixed = len(_iterate(expression, start).hours) < _HOURS
    if not is_fixed:  # cronsim has rules of its own for an hour that does not begin with a star
        fields = expression.split()
        expression = " ".join([*fields[:-4], "*", *fields[-3:]])
    for found in _iterate(expression, start.replace(tzinfo=None) if is_fixed else start):
        if (time := _local_time(found, zone) if is_fixed else found.timestamp()) > after:
            return float(time)
    return inf


def _local_time(naive: datetime, zone: Any) -> float:
    """Return the first moment at which the clocks of a zone show a time, or have jumped over it."""
    while datetime.fromtimestamp(time := naive.replace(tzinfo=zone).timestamp(), zone).replace(tzinfo=None) != naive:
        naive = naive.replace(second=0) + timedelta(minutes=1)
    return time


def latest(expression: str, timezone: str, first: float, now: float) -> float:
    """Return the last occurrence up to ``now``, given that ``first`` is an occurrence.

    It bisects, since downtime may be long.
    """
    if (interval := interval_of(expression)) is not None:
        return first + floor((now - first) / interval) * interval
    low, high = first, now
    while (found := following(expression, timezone, low)) <= high:
        middle = (found + high) // 2
        if (later := following(expression, timezone, middle)) <= high:
            low = later
        else:
            low, high = found, middle
    return low


class Declared(NamedTuple):
    """The declarations that the running workers have for one schedule.

    ``newest`` is the declaration that counts, and ``since`` is the time of the oldest. A saved schedule has no
    ``workers``.
    """

    newest: Declaration
    since: float
    workers: list[str]


def declared_schedules(workers: Mapping[str, WorkerRecord]) -> dict[str, Declared]:
    """Return the schedules that any of ``workers`` declares, by schedule name."""
    found: dict[str, list[tuple[float, str, Declaration]]] = {}
    for worker, record in workers.items():
        for name, declaration in record.schedules.items():
            found.setdefault(name, []).append((declaration.since, worker, declaration))
    return {
        name: Declared(max(entries)[2], min(entries)[0], [worker for _, worker, _ in entries])
        for name, entries in found.items()
    }


class Marks(NamedTuple):
    """The ``job`` field of a `ScheduleRecord`: the job's name, and after tabs any times that concern a wrong clock.

    Whoever advances the schedule normally writes only the name. A write that drops the times is safe.
    """

    job: str
    noticed: float = 0.0
    """When the cursor was found in the future, by the clock of the member that found it."""
    reached: float = 0.0
    """Where the cursor was before it was taken back."""

    @property
    def text(self) -> str:
        """The text that is stored in the ``job`` field of the schedule's record."""
        return "\t".join(map(str, self)) if self.noticed or self.reached else self.job


def marks_of(record: ScheduleRecord) -> Marks:
    """Read the ``job`` field of a schedule."""
    job, *times = record.job.split("\t")
    return Marks(job, *map(float, times[:2]))


class Plan(NamedTuple):
    """The next step of a schedule: write ``record`` unless it is None, and look again at ``wake_at``."""

    record: ScheduleRecord | None
    enqueues: bool = False
    """Whether the cursor of the record is an occurrence to enqueue."""
    wake_at: float = inf


def redefine(stored: ScheduleRecord | None, declared: Declaration, now: float) -> ScheduleRecord | None:
    """Return the record to store for a new or changed schedule, or None if ``stored`` matches ``declared``.

    After a change of the timing or zone, occurrences count from ``now``, so that a deploy does not cause a run. They
    also count from ``now`` after the end of a pause.
    """
    rule, text = rule_of(declared.expression), (declared.expression, declared.timezone)
    if stored is None:
        return ScheduleRecord(*text, declared.job, now if rule.is_saved else declared.since)
    if (stored.expression, stored.timezone, marks_of(stored).job) == (*text, declared.job):
        return None
    former = rule_of(stored.expression)
    continues = (former.timing, stored.timezone) == (rule.timing, declared.timezone) and not former.is_paused
    job = Marks(declared.job, reached=marks_of(stored).reached).text
    cursor = stored.cursor if continues else max(stored.cursor, now)
    return ScheduleRecord(*text, job, cursor, stored.last_id, stored.last_token)


class Turn(NamedTuple):
    """The times that keep a dispatcher's own delay from counting as downtime, while a schedule waits for its turn."""

    busy_since: float = inf
    """Since when the dispatcher has been busy with schedules. The occurrences after that are taken one by one."""
    up_since: float = inf
    """Since when the dispatcher's member has been a worker that can write to the store, without a gap."""


def plan(
    stored: ScheduleRecord | None,
    declared: Declaration,
    since: float,
    now: float,
    *,
    is_busy: bool,
    turn: Turn = Turn(),  # noqa: B008 - it is immutable
) -> Plan:
    """Return the `Plan` for a schedule's next step: the record to store, and whether to enqueue a job.

    ``since`` is the time since which running members have declared the schedule, and ``is_busy`` says whether the
    schedule's last job is unfinished.
    """
    # A new or changed schedule is only stored in this step, and a paused schedule enqueues nothing.
    rule, record = rule_of(declared.expression), redefine(stored, declared, now)
    if stored is None or record is not None or rule.is_paused:
        return Plan(record)

    timing, reached = (rule.timing, declared.timezone), marks_of(stored).reached
    first = following(*timing, stored.cursor)
    if is_ahead(stored, now) or 0 < reached <= now:
        return _follow_clock(stored, first - stored.cursor, now)
    if first > now:
        return Plan(None, wake_at=first)

    # An occurrence is due. If the last run is in its way, it waits, unless it is to be skipped.
    is_blocked = is_busy and not declared.overlap
    if is_blocked and declared.missed != "skip":
        return Plan(None)

    # Move the cursor to the last occurrence that was missed. With missed="all" move it to the first, unless the cursor
    # has been taken back. Occurrences that only had to wait for the dispatcher were not missed, and so get a step each.
    until = now if is_blocked else min(now, max(first, since, turn.busy_since))
    occurrence = first if declared.missed == "all" and not reached else latest(*timing, first, until)
    is_late = occurrence < min(now, *turn) - LATE or occurrence < since <= now
    is_skipped = declared.missed == "skip" and (is_blocked or is_late)
    return Plan(stored._replace(cursor=occurrence, job=Marks(declared.job, 0.0, reached).text), not is_skipped)


def count_missed(stored: ScheduleRecord | None, step: Plan) -> int:
    """Return how many occurrences a step passes without a run. For a cron expression, at most `MAX_COUNTED`."""
    record = step.record
    if stored is None or record is None or marks_of(stored).reached:
        return 0
    if (stored.expression, stored.timezone) != (record.expression, record.timezone):
        return 0
    timing = rule_of(stored.expression).timing
    if (interval := interval_of(timing)) is not None:
        return max(0, round((record.cursor - stored.cursor) / interval) - step.enqueues)
    passed, time = 0, stored.cursor
    while passed < MAX_COUNTED + step.enqueues and (time := following(timing, stored.timezone, time)) <= record.cursor:
        passed += 1
    return passed - step.enqueues


def is_ahead(stored: ScheduleRecord, now: float) -> bool:
    """Return whether a schedule has been advanced by a clock that was well ahead of this one."""
    return stored.cursor > now + LATE


def _follow_clock(stored: ScheduleRecord, period: float, now: float) -> Plan:
    """Decide the next step of a schedule whose cursor is or was in the future; see the module's docstring."""
    job, noticed, reached = marks_of(stored)
    if 0 < reached <= now:  # this clock has caught up with the former cursor
        return Plan(stored._replace(job=job, cursor=max(stored.cursor, reached)))
    if not 0 < noticed <= now + LATE:
        return Plan(stored._replace(job=Marks(job, now, reached).text))
    if now < (deadline := noticed + period + _GRACE):
        return Plan(None, wake_at=min(deadline, stored.cursor))
    return Plan(stored._replace(job=Marks(job, 0.0, max(reached, stored.cursor)).text, cursor=noticed))


def is_stranded(run: JobRecord, stored: ScheduleRecord, now: float) -> bool:
    """Return whether a run waits for a time that came from a wrong clock. Such a run does not hold up its schedule."""
    return bool(marks_of(stored).reached) and run.state != RUNNING and min(run.started, run.due) > now + LATE


def is_leftover(run: JobRecord, declared: Declaration, workers: Iterable[WorkerRecord]) -> bool:
    """Return whether an unfinished run is from an earlier declaration, and no worker can execute it.

    Such a run does not hold up its schedule. A run of the current declaration does, or runs would pile up while there
    is no worker.
    """
    current = declared.job, declared.args, declared.kwargs, queue_in(rule_of(declared.expression).needs)
    if run.state == RUNNING or (run.name, run.args, run.kwargs, run.queue) == current:
        return False
    takers = (lease for lease in workers if run.name in lease.jobs and takes(lease.selections.get(run.name), run.needs))
    return all(lease.jobs[run.name] in run.avoid.split() for lease in takers)


def propose(name: str, declared: Declaration, occurrence: float, token: str) -> JobRecord:
    """Return the record of a proposed job for one ``occurrence`` of a schedule."""
    rule, packed = rule_of(declared.expression), (declared.args, declared.kwargs)
    record = JobRecord(declared.job, PROPOSED, *packed, declared.priority, occurrence, schedule=name, token=token)
    record = record._replace(needs=rule.needs)
    if rule.expires:
        record = expiring(record, occurrence + rule.expires)
    return record


def approval(proposal: JobRecord) -> str:
    """Return the ``last_token`` that a schedule stores to confirm a proposal.

    A stored proposal may be ``enqueued`` in the far future, and have the time of its occurrence in ``due``. The token
    that confirms such a proposal ends with a ``+``.
    """
    return proposal.token + "+" * bool(proposal.due)


def approved(proposal: JobRecord) -> JobRecord:
    """Return the waiting job that a proposal becomes. It is ``enqueued`` at its occurrence; see `approval`."""
    return proposal._replace(state=WAITING, token="", enqueued=proposal.due or proposal.enqueued, due=0.0)


def occurrence_id(schedule: str, occurrence: float, *, is_repeated: bool = False) -> str:
    """Return the id of the job of an occurrence.

    After the cursor was taken back, the usual id may be in use, so an occurrence that ``is_repeated`` gets a ``+``.

    >>> occurrence_id("report", 9000.0)
    'report@1970-01-01T02:30:00Z'
    """
    return f"{schedule}@{datetime.fromtimestamp(occurrence, UTC):%Y-%m-%dT%H:%M:%SZ}{'+' * is_repeated}"
