"""The states of a job and the changes between them. Pure.

::

    waiting --claim--> running --succeed--> done
       ^                  |------fail, lose (no retries left)--> failed
       '--fail, lose, release--'

`cancel` ends a waiting or running job, `expire` cancels a job that has not started in time, and `retry` lets a failed
or cancelled job wait again. Each function returns the next record, which the caller writes only over the version that
it has read. So only the current attempt can record an outcome.
"""

from typing import Any, NamedTuple

from clusterkit.base.backoff import delay_after
from clusterkit.jobs.model.records import (
    AHEAD,
    CANCELLED,
    DEADLINE,
    DEFAULT_KEEP,
    DONE,
    FAILED,
    FINAL,
    HELD,
    MISSED,
    NOT_UNIQUE,
    ONCE,
    RUNNING,
    TENTATIVE,
    UNIQUE,
    VALUES,
    WAITING,
    JobRecord,
    changed,
    member_of,
)

_MAX_VERSIONS = 16  # that a job remembers as unfit
_TENTATIVE_TTL = 60.0  # seconds
_JITTER = 0.25  # the share by which a delay may be longer
_NOT_REQUEUED = ". It does not start again, because it has requeue=False, or is a Celery task without acks_late=True"


class Policy(NamedTuple):
    """The options of a job that are stored with it, so that a member without its code can apply them."""

    retries: int = 3
    backoff: float = 1.0
    max_backoff: float = 600.0
    keep: float = DEFAULT_KEEP


def retry_delay(record: JobRecord, chance: float) -> float:
    """Return the seconds before the next attempt. ``chance``, from 0 to 1, spreads jobs that failed together.

    >>> [retry_delay(JobRecord("f", backoff=1.0, max_backoff=5.0, attempts=n), 0.0) for n in (1, 2, 3, 4)]
    [1.0, 2.0, 4.0, 5.0]
    """
    delay = delay_after(max(record.attempts - 1, 0), record.backoff, record.max_backoff)
    return min(record.max_backoff, delay * (1 + _JITTER * chance))


def ttl_of(record: JobRecord) -> float | None:
    """Return the seconds after which a record expires.

    Failed jobs stay until they are retried or purged, and a child is deleted with the steps of its parent.
    """
    if record.state in (DONE, CANCELLED):
        return None if record.parent or record.unsettled else record.keep
    return _TENTATIVE_TTL if record.state == TENTATIVE and not record.token.startswith(HELD) else None


def is_held_by(record: JobRecord, token: str) -> bool:
    """Return whether the job is running, and its current attempt has ``token``."""
    return record.state == RUNNING and record.token == token


def claim(record: JobRecord, token: str, policy: Policy, now: float) -> JobRecord:
    """Begin an attempt of a waiting job. The attempt is counted now, because a job may kill its worker."""
    return changed(
        record,
        state=RUNNING,
        token=token,
        attempts=record.attempts + 1,
        started=now,
        first_started=_first_start(record),
        progress=0.0,
        total=0.0,
        message="",
        details="",
        waits_for="",
        waits_at="",
        unsettled=False,
        retries=policy.retries,
        backoff=policy.backoff,
        max_backoff=policy.max_backoff,
        keep=policy.keep,
    )


def _first_start(record: JobRecord) -> float:
    """Return a time that is not after the first run of a job that is not running, or 0.0 if it has had no run."""
    if record.first_started or not record.started:
        return record.first_started
    # A stored record may lack ``first_started`` even after several runs.
    return record.kept_place or (record.started if record.attempts <= 1 else record.created or record.enqueued)


def require(record: JobRecord, feature: str, *, is_needed: bool = True) -> JobRecord:
    """Add one of the `clusterkit.jobs.model.records.FEATURES` to a job's needs, or remove it unless it ``is_needed``.

    A worker that lacks a needed feature does not get the job.
    """
    others = set(record.needs.split()) - {feature}
    return record._replace(needs=" ".join(sorted(others | {feature} if is_needed else others)))


def accept_values(record: JobRecord, generation: str) -> JobRecord | None:
    """Prepare a job for the first value that is sent to it.

    Return None if the job is prepared already, or is neither waiting nor running.
    """
    if record.state not in (WAITING, RUNNING) or (record.generation and VALUES in record.needs.split()):
        return None
    return require(record._replace(generation=record.generation or generation), VALUES)


def keep_values(record: JobRecord, stored: JobRecord) -> JobRecord:
    """Return an attempt's next ``record``, with the changes that `accept_values` has made to the ``stored`` record."""
    if VALUES not in stored.needs.split():
        return record
    record = record._replace(generation=stored.generation, unsettled=record.unsettled or record.state in FINAL)
    return record if record.state == DONE else require(record, VALUES)


def _is_linked(record: JobRecord) -> bool:
    return bool(record.parent or record.generation)


def suspend(record: JobRecord, due: float, waits_for: str, waits_at: str = "") -> JobRecord:
    """End an attempt without counting it. The job waits until ``due``, or until a child or a value wakes it.

    The job keeps its place in the queue.
    """
    return release(record._replace(first_started=record.first_started or record.started))._replace(
        kept_place=record.place, due=due, waits_for=waits_for, waits_at=waits_at, unsettled=bool(waits_for)
    )


def progress(record: JobRecord, *, resets_retries: bool) -> JobRecord:
    """Note that the running attempt has stored a new step or wait.

    The job has then got past whatever killed its workers, so its losses are forgotten.
    """
    return record._replace(losses=0, attempts=1 if resets_retries else record.attempts)


def as_child(record: JobRecord, parent_id: str, parent: JobRecord) -> JobRecord:
    """Return ``record`` as a child of the job ``parent``.

    The child takes its parent's place in the queue, unless it has a concurrency key, whose jobs must stay in order.
    """
    if record.key or parent.place >= record.enqueued:
        return record._replace(parent=parent_id)
    return record._replace(parent=parent_id, enqueued=parent.place, created=record.enqueued)


def with_key(record: JobRecord, key: str) -> JobRecord:
    """Give a waiting job the key that a worker has computed.

    A child that has not started gives its parent's place back.
    """
    if key and record.created and not record.token:
        record = record._replace(enqueued=record.created, created=0.0)
    return record._replace(key=key)


def succeed(record: JobRecord, result: bytes, now: float, *, orders: Any = None) -> JobRecord:
    """Record the result of an attempt."""
    if record.needs:
        record = changed(record, done_in=record.queue)
    return changed(
        record,
        state=DONE,
        result=result,
        finished=now,
        error="",
        traceback="",
        unsettled=_is_linked(record),
        needs="",
        orders=orders or {},
    )


def give_up(record: JobRecord, error: str, traceback: str, now: float) -> JobRecord:
    """Record a failure that is not retried."""
    return record._replace(state=FAILED, error=error, traceback=traceback, finished=now, unsettled=_is_linked(record))


def fail(record: JobRecord, error: str, traceback: str, now: float, chance: float) -> JobRecord:
    """Record a failed attempt, and plan the next one if retries are left."""
    if record.attempts > record.retries:
        return give_up(record, error, traceback, now)
    due = now + retry_delay(record, chance)
    return record._replace(state=WAITING, error=error, traceback=traceback, due=due, expires=0.0)


def lose(record: JobRecord, now: float, chance: float) -> JobRecord:
    """End an attempt whose worker is gone.

    After its first loss a job restarts immediately, even without retries: the function may never have been called. That
    is likely if the job was claimed ahead of its slot, so such an attempt does not count. A lost job is not claimed
    ahead again. With ``requeue=False`` the job fails, since the function may have been called.
    """
    error = f"WorkerLost: {member_of(record.worker)} died or stopped responding during attempt {record.attempts}"
    lost = record._replace(losses=record.losses + 1, error=error, traceback="", expires=0.0)
    if record.token.endswith(ONCE):
        return give_up(lost, error + _NOT_REQUEUED, "", now)
    if record.token.endswith(AHEAD):
        return release(lost)
    return fail(lost, error, "", now, chance) if record.losses and record.attempts > 1 else lost._replace(state=WAITING)


def release(record: JobRecord) -> JobRecord:
    """Return a job to its place in the queue without counting the attempt, because its worker is stopping."""
    return record._replace(state=WAITING, attempts=record.attempts - 1, expires=0.0)


def abandon(record: JobRecord, now: float) -> JobRecord:
    """End an attempt that has started, when its worker is alive but cannot record the outcome.

    The returned job is back in the queue, or has failed if the attempt must not be repeated.
    """
    if not record.token.endswith(ONCE):
        return release(record)
    error = f"WorkerLost: {member_of(record.worker)} stopped at its job_drain_timeout, or a failover lost the outcome"
    return give_up(record, error + _NOT_REQUEUED, "", now)


def refuse(record: JobRecord, fingerprint: str, error: str, now: float, _chance: float = 0.0) -> JobRecord:
    """End an attempt whose arguments do not fit this version of the function.

    The attempt is not counted. `after_attempt` fails the job if it is still refused after its ``unfit_timeout``.
    """
    avoid = " ".join([*record.avoid.split()[-_MAX_VERSIONS:], fingerprint])
    return release(record)._replace(avoid=avoid, unfit_since=record.unfit_since or now, error=error, traceback="")


def reconsider(record: JobRecord, fingerprint: str) -> JobRecord:
    """Forget that a job's arguments did not fit a version of the function, before that version tries them again."""
    return record._replace(avoid=" ".join(other for other in record.avoid.split() if other != fingerprint))


def after_attempt(record: JobRecord, fingerprint: str, deadline: float, now: float) -> JobRecord:
    """Return the record after an attempt of a job whose arguments were refused in this or an earlier attempt.

    If the arguments fit the function's version ``fingerprint``, all refusals are forgotten. Otherwise the job fails
    once ``deadline`` has passed.
    """
    if fingerprint not in record.avoid.split():
        return record._replace(avoid="", unfit_since=0.0)
    return give_up(record._replace(attempts=record.attempts + 1), record.error, "", now) if now >= deadline else record


def cancel(record: JobRecord, now: float) -> JobRecord | None:
    """Cancel a job; None unless it is waiting or running."""
    if record.state not in (WAITING, RUNNING):
        return None
    return record._replace(state=CANCELLED, finished=now, waits_for="", waits_at="", unsettled=_is_linked(record))


def expiring(record: JobRecord, deadline: float) -> JobRecord:
    """Give a new job the time by which it must have started."""
    return require(record._replace(expires=deadline), DEADLINE)


def is_overdue(record: JobRecord, now: float) -> bool:
    """Return whether a job has not started in time, and still has to be dropped."""
    return 0 < record.expires <= now and record.state == WAITING


def expire(record: JobRecord, now: float) -> JobRecord:
    """Drop a waiting job. No stored state means expired, so it is stored as cancelled, with the need `MISSED`."""
    ended = cancel(record._replace(error="JobExpired: it did not start in time", traceback=""), now)
    assert ended is not None
    return require(ended, MISSED)


def is_expired(record: JobRecord) -> bool:
    """Return whether `expire` has ended a job."""
    return record.state == CANCELLED and MISSED in record.needs


def retry(record: JobRecord, now: float, *, repeat_calls: bool = False) -> JobRecord | None:
    """Enqueue a failed or cancelled job again, with all its retries and its stored steps; None in other states.

    The job loses its deadline and its unique key, which may belong to another job by now.
    """
    if record.state not in (FAILED, CANCELLED):
        return None
    return JobRecord(
        record.name,
        WAITING,
        record.args,
        record.kwargs,
        record.priority,
        now,
        schedule=record.schedule,
        keep=record.keep,
        headers=record.headers,
        orders=record.orders,
        key=record.key,
        has_no_key=record.has_no_key,
        generation=record.generation,
        parent=record.parent,
        first_started=0.0 if repeat_calls else _first_start(record),
        unique=record.unique and NOT_UNIQUE,
        needs=" ".join(word for word in record.needs.split() if word not in (UNIQUE, DEADLINE, MISSED)),
    )
