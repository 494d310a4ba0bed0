"""The index of jobs by the time at which they were enqueued, for listing the newest first.

This index has its own tables and its own position in the change log, apart from the index of the queue. That keeps it
right, whichever process has changed a job. It is filled only when there are many jobs, so other programs do not pay for
its upkeep. It is in use once its summary has a value.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, TypedDict

from clusterkit.errors import StoreError
from clusterkit.jobs.model.backlog import SCHEDULED
from clusterkit.jobs.model.index_plan import Summary
from clusterkit.jobs.model.records import WAITING
from clusterkit.jobs.model.times import TimePlace, time_rows
from clusterkit.jobs.storage.log import JobLog
from clusterkit.runtime import entropy, now, wall_time
from clusterkit.services.store.sql import job_tables as sql
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.job_tables import (
    MAX_NEWEST,
    TIME_TABLES,
    Write,
    has_job_tables,
    prepare_job_tables,
    write_job_rows,
)

TRY_AGAIN = 60.0
"""The seconds after which an index looks whether an administrator has created its tables."""
_FRESH = 5.0  # seconds for which upkeep leaves the log unread, so that a job that ends meanwhile costs one row

Query = Callable[..., Awaitable[Sequence[Sequence[Any]]]]


class Newest(TypedDict):
    """A page of the newest jobs."""

    places: list[Sequence[Any]] | None
    """The fields of each `TimePlace`, newest first. None while the index is being built: ask again."""
    more: bool


async def find_newest(query: Query, name: str | None, states: Sequence[str], before: TimePlace) -> Newest:
    """Return the newest jobs before a place, of one name or all, in some states as users see them."""
    wall, found = wall_time(), []
    dues = {WAITING: (-inf, wall), SCHEDULED: (wall, inf)}
    names = (name.encode(), name.encode()) if name else (b"", b"\xff")
    if WAITING in states and SCHEDULED in states:  # either alone would pass over all jobs of the other
        states, dues = [state for state in states if state != SCHEDULED], {}
    for state in states:
        stored, due = WAITING if state == SCHEDULED else state, dues.get(state, (-inf, inf))
        rows = await query(sql.NEWEST, stored, before.enqueued, before.key.encode(), *names, *due)
        found += [(enqueued, key.decode()) for enqueued, key in rows]
    return Newest(places=[*map(list, sorted(found, reverse=True)[:MAX_NEWEST])], more=len(found) >= MAX_NEWEST)


class TimeIndex:
    """The index in a database. The methods raise `NoQuorum` and `StoreError`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._log = JobLog(database, sql.TIME_IDS_AFTER)
        self._updating = asyncio.Lock()
        self._is_usable = False
        self._try_at = 0.0

    async def is_usable(self, *, creates: bool) -> bool:
        """Return whether this database role may write the index. Without ``creates``, the index must also be in use."""
        if self._is_usable or now() < self._try_at:
            return self._is_usable
        if not (creates or await has_job_tables(self._database, TIME_TABLES)):
            return False
        try:
            if creates or any(value for _, value in await self._database.query(sql.TIME_SUMMARY)):
                await prepare_job_tables(self._database, TIME_TABLES)
                self._is_usable = True
        except StoreError as error:
            if error.reason != "unusable":
                raise
            self._try_at = now() + TRY_AGAIN
        return self._is_usable

    async def keep_up(self, deadline: float, *, creates: bool, will_trim: bool) -> None:
        """Update the index from the change log before the log is trimmed, unless another member has just done so."""
        if await self.is_usable(creates=creates):
            _, summary = await self._read_summary()
            if summary.scanned is not None or not 0 <= wall_time() - summary.caught_up_at < _FRESH:
                await self.complete(deadline, will_trim=will_trim)

    async def complete(self, deadline: float, *, will_trim: bool = False) -> bool:
        """Take in the changes that were made before the call. Return False if records are left at the deadline."""
        async with self._updating:
            self._log.begin_update()
            while True:
                revision, summary = await self._read_summary()
                changes = await self._log.changes(summary)
                if changes.jobs or changes.has_scanned or changes.moves_mark(summary.mark, will_trim=will_trim):
                    rows, removed = time_rows(changes.jobs)
                    summary = summary._replace(mark=changes.mark, scanned=changes.scanned, caught_up_at=wall_time())
                    write = Write(revision, entropy(8), summary.dump(), removed, rows)
                    if not await write_job_rows(self._database, write, TIME_TABLES):  # another member was faster
                        if changes.has_scanned and now() >= deadline:
                            return False
                        continue
                if not changes.has_more and (changes.scanned is None or now() >= deadline):
                    return changes.scanned is None

    async def _read_summary(self) -> tuple[bytes, Summary]:
        [(revision, value)] = await self._database.query(sql.TIME_SUMMARY)
        return bytes(revision), Summary.load(value)
