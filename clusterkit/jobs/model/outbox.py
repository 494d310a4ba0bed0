"""The rows of an outbox, and the placeholders through which their jobs enter the store. Pure.

A row holds a prepared job in the format of `clusterkit.jobs.model.records`. Its *placeholder* is that job in the state
*tentative*, which users do not see and workers do not run. Unlike other tentative jobs, a placeholder does not expire.
`clusterkit.jobs.transactions.draining` has the protocol.
"""

from typing import Final, NamedTuple

from msgpack import packb

from clusterkit.jobs.model.records import HELD, TENTATIVE, JobRecord, dump
from clusterkit.jobs.model.uniqueness import propose

OUTBOX: Final = "outbox/"
"""The prefix of the key that a producer writes in the store of jobs to announce rows. The outbox's name follows."""
DUPLICATE: Final = "duplicate"
"""The mark of a row whose job id was taken."""

_TIME_DIGITS = 14


class Row(NamedTuple):
    """One job in an outbox."""

    id: str
    """The row's own id, which is unique even if the job's id is not. Ids sort in the order of the enqueuing calls."""
    job_id: str
    record: bytes
    mark: str = ""
    """Empty until a drainer sets it, which happens once.

    It is then the mark of the only placeholder that may become the job, or `DUPLICATE`.
    """


class Placeholder(NamedTuple):
    """The contents of a placeholder's token."""

    row: str
    mark: str
    outbox: str


def new_row(job_id: str, record: JobRecord, chance: bytes) -> Row:
    """Return the outbox row of a prepared job. ``chance`` has up to 12 random bytes that make the row's id unique."""
    return Row(f"{round(record.enqueued * 1e6):0{_TIME_DIGITS}x}{chance.hex()}", job_id, packb(dump(record)))


def time_of(row_id: str) -> float:
    """Return when the job of a row was prepared; 0.0 if the id is not one of ours."""
    try:
        return int(row_id[:_TIME_DIGITS], 16) / 1e6
    except ValueError:
        return 0.0


def hold(record: JobRecord, placeholder: Placeholder) -> JobRecord:
    """Return a tentative copy of ``record`` whose token names ``placeholder``."""
    return propose(record, HELD + " ".join(placeholder))


def placeholder_in(record: JobRecord) -> Placeholder | None:
    """Return the row, mark and outbox that a placeholder's token names; None for any other job."""
    fields = record.token.removeprefix(HELD).split(" ", 2)
    return Placeholder(*fields) if record.state == TENTATIVE and len(fields) == len(Placeholder._fields) else None
