"""The order of jobs by the time at which they were enqueued, and the rows of the index that keeps it. Pure.

Times are whole microseconds here, as in `JobInfo.enqueued_at`, so that a cursor names a place exactly.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from math import modf
from typing import NamedTuple

from clusterkit.jobs.model.records import WAITING, JobRecord
from clusterkit.jobs.model.transitions import is_expired

_CURSOR = re.compile(r"@([0-9]{1,18})/(.+)", re.DOTALL)
_EPOCH = datetime.fromtimestamp(0, UTC)


class TimePlace(NamedTuple):
    """The place of a job in the order of time. A newer job has a greater place."""

    enqueued: int
    key: str
    """The end of the job's key: its id and a slash."""


NEWEST_PLACE = TimePlace(1 << 62, "")
"""Greater than the place of any job."""


class TimeRow(NamedTuple):
    """A job in the index by time."""

    id: bytes
    state: str
    """The state as users see it, except that a scheduled job counts as waiting."""
    name: bytes
    enqueued: int
    due: float


def enqueued_time(record: JobRecord) -> int:
    """Return when a job was enqueued, rounded as `datetime.fromtimestamp` rounds."""
    fraction, seconds = modf(record.created or record.enqueued)
    return int(seconds) * 1_000_000 + round(fraction * 1e6)


def time_place(job_id: str, record: JobRecord) -> TimePlace:
    """Return a job's place in the order by time: when the job was enqueued, and then its id."""
    return TimePlace(enqueued_time(record), f"{job_id}/")


def cursor_of(job_id: str, enqueued_at: datetime) -> str:
    """Return the string that names a job's place.

    >>> cursor_of("export-7", datetime(2026, 1, 1, tzinfo=UTC))
    '@1767225600000000/export-7'
    """
    return f"@{(enqueued_at - _EPOCH) // timedelta(microseconds=1)}/{job_id}"


def place_in(cursor: str) -> TimePlace | None:
    """Return the place that a string names; None if it is no cursor."""
    found = _CURSOR.fullmatch(cursor)
    return None if found is None else TimePlace(int(found[1]), f"{found[2]}/")


def time_rows(jobs: Mapping[str, tuple[str, JobRecord | None]]) -> tuple[list[TimeRow], list[bytes]]:
    """Return the rows for the jobs in `Changes.jobs` that exist, and the ids of the deleted jobs."""
    rows, removed = [], []
    for key, (_, record) in jobs.items():
        if record is None:
            removed.append(key.encode())
        else:
            state = "expired" if is_expired(record) else record.state
            due = record.due if state == WAITING else 0.0
            rows.append(TimeRow(key.encode(), state, record.name.encode(), enqueued_time(record), due))
    return rows, removed
