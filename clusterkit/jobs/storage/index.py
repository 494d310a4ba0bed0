"""The index of jobs: their order in the queue, their numbers, and their ids by name and state.

It has one row for each job, derived from the job's record, and one *summary*. Every step writes some rows and the summary
atomically, over the revision of the summary that it has read. So any number of members may keep it up to date, and each
may stop at any moment. It is only advice: a job is claimed, changed and shown by its record. This file
reads and writes, and `clusterkit.jobs.model.index_plan` decides.

A `DatabaseIndex` is stored, and follows the change log, which has the writes of every release. If it has missed a part of
the log, or is new, it also goes through all records, and is not complete meanwhile. A `MemoryIndex` has the same tables in
memory, and is fed from a watch.
"""

import asyncio
import logging
import sqlite3
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from heapq import merge
from itertools import islice, starmap
from math import inf
from typing import Any

from clusterkit.errors import StoreError
from clusterkit.jobs.model.backlog import END, LINKED, MAX_INLINE, SCHEDULED, Offer, Place, Refill, offer_of
from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.model.index_plan import Changes, Row, Summary, Written, offer_in, plan_scan, plan_step, ready_since
from clusterkit.jobs.model.records import JOB, WAITING, JobRecord, job_in
from clusterkit.runtime import entropy, now, wall_time
from clusterkit.store.client.pages import KeyUpdate
from clusterkit.store.sql import job_tables as sql
from clusterkit.store.sql.database import Database
from clusterkit.store.sql.dialect import Quick
from clusterkit.store.sql.feed import newest_mark, read_changes, read_page
from clusterkit.store.sql.job_tables import (
    MAX_FOUND,
    MAX_STEP,
    Write,
    create_in_sqlite,
    create_job_tables,
    query_in_sqlite,
    write_in_sqlite,
    write_job_rows,
)

logger = logging.getLogger("clusterkit.jobs")

PREFIX = f"{STORE}\0{JOB}"
"""Of the whole keys of jobs. An id in the index is the rest of such a key, so that both have one order."""
_READS = 8  # of the log in one step, if they have few jobs: one that is claimed and finished costs one row
_FRESH = 2.0  # seconds for which upkeep relies on the last member that has caught up
_UPKEEP = 5.0  # seconds for which it goes through records at a time
_TRY_AGAIN = 60.0  # seconds after which it looks whether an administrator has created the tables


def _names(name: str | None) -> tuple[bytes, bytes]:
    """Return the range of the stored names of one job, with any needs after a tab, or of all jobs."""
    return (name.encode(), name.encode() + b"\n") if name else (b"", b"\xff")


class JobIndex(ABC):
    """The logic that both kinds of index share. The methods raise `NoQuorum` and `StoreError`."""

    def __init__(self) -> None:
        self.summary = Summary(Counter())
        self.is_behind = False
        """Whether `update` has left due jobs, or records to go through, for its next call."""
        self.needs_reload = True
        """Whether there were surprises that `update` has not returned. A dispatcher resets this."""
        self._updating = asyncio.Lock()
        self._goal = 0  # the stamp up to which the current `update` reads the log

    @abstractmethod
    async def _query(self, statement: str, *arguments: Any) -> Sequence[Sequence[Any]]: ...

    @abstractmethod
    async def _write(self, write: Write) -> bool: ...

    @abstractmethod
    async def _changes(self, summary: Summary, /) -> Changes:
        """Return the next changes that an index with this summary lacks."""

    @abstractmethod
    async def _whole(self, rows: list[Row]) -> dict[bytes, Offer]:
        """Return the offers of those jobs whose records are at hand."""

    # -- keeping it up to date

    async def _read_summary(self) -> bytes:
        [(revision, value)] = await self._query(sql.SUMMARY)
        summary = Summary.load(value)
        self.needs_reload |= summary.surprises != self.summary.surprises
        self.summary = summary
        return bytes(revision)

    async def update(self, *, takes_due: bool = False) -> list[Offer]:
        """Take in all changes that were made before the call. With ``takes_due``, return the jobs that became ready."""
        due: list[Row] = []
        async with self._updating:
            self._goal = 0
            while await self._step(due):
                if len(due) > MAX_STEP:
                    due, self.needs_reload = [], True
        self.needs_reload |= bool(due) and not takes_due
        return await self._offers(due) if takes_due else []

    async def _step(self, became_due: list[Row]) -> bool:
        """Apply some changes, and return whether there are more."""
        revision, wall = await self._read_summary(), wall_time()
        changes = await self._changes(summary := self.summary)
        due = [*map(Row._make, await self._query(sql.DUE, wall))] if summary.has_scheduled else []
        former = await self._query(sql.GROUPS_OF, [key.encode() for key in changes.jobs]) if changes.jobs else ()
        self.is_behind = len(due) == MAX_STEP or changes.scanned is not None
        self.needs_reload |= changes.has_scanned
        if (plan := plan_step(summary, changes, starmap(Row, former), due, wall)) is not None:
            if not await self._write(Write(revision, entropy(8), plan.summary.dump(), plan.removed, plan.rows)):
                return True
            self.summary = plan.summary
            became_due += plan.became_due
        return changes.has_more

    # -- for the dispatcher

    async def _offers(self, rows: list[Row]) -> list[Offer]:
        whole = await self._whole(rows) if rows else {}
        return [offer_in(row, whole.get(row.id)) for row in rows]

    async def next_of(self, refill: Refill) -> tuple[list[Offer], Place]:
        """Return the next jobs of a line, and the place up to which these are all."""
        line, (rank, ready, after) = f"{refill.name}\t{refill.lane}".encode(), refill.after
        keys = refill.key.encode() or [key.encode() for key in refill.other_keys]
        statement = sql.NEXT_OF_KEY if refill.key else sql.NEXT_OF_OTHER_KEYS if keys else Quick(sql.NEXT_OF_OTHER_KEYS)
        found = await self._query(statement, line, rank, ready, after.encode(), keys, refill.size)
        rows: list[Any] = list(map(Row._make, found))
        horizon = (rows[-1].rank, rows[-1].ready, rows[-1].id.decode()) if len(rows) == refill.size else END
        return await self._offers(rows), horizon

    async def next_due(self) -> float:
        """Return when the first scheduled job becomes ready."""
        return min((due for (due,) in await self._query(sql.NEXT_DUE)), default=inf)

    async def active(self) -> list[str]:
        """Return the ids of the jobs that are running, proposed or unsettled."""
        return [row_id[:-1].decode() for (row_id,) in await self._query(sql.ACTIVE)]

    # -- reports, as of the last `update`

    async def tally(self) -> list[list[Any]]:
        """Return the fields of a `clusterkit.jobs.model.info.Tally` for each state, name and lane."""
        rows, wall, counts = [], wall_time(), self.summary.groups
        for (state, name, lane), number in counts.items():
            line = f"{name}\t{lane}".encode()
            found = [*await self._query(sql.FIRST_READY, line)] if state == WAITING else []
            if found and LINKED in lane.split():  # these go to the front, so the one that is ready longest may be last
                found += await self._query(sql.LAST_READY, line)
            ready, row_id = min(((ready_since(row), row.id) for row in map(Row._make, found)), default=(inf, b"/"))
            rows.append([state, name, lane, number, ready, row_id[:-1].decode()])
        for name in dict.fromkeys(name for state, name, _ in counts if self.is_behind and state == SCHEDULED):
            [(due,)] = await self._query(sql.COUNT_DUE, wall, *_names(name))
            rows += [SCHEDULED, name, "", -due, inf, ""], [WAITING, name, "", due, inf, ""]
        return rows

    async def find(self, name: str | None, states: list[str], after: str) -> list[str]:
        """Return the first ids after one among the jobs of one name or all, in some states."""
        present, wall = {state for state, other, _ in self.summary.groups if name in (None, other)}, wall_time()
        searches = [(state, wall if state == SCHEDULED else -1.0, inf) for state in states]
        if WAITING in states:
            searches += [(SCHEDULED, -1.0, wall)] if self.is_behind else []
        start, names = (after and f"{after}/").encode(), _names(name)
        pages = [
            await self._query(sql.FIND, state, start, *names, *dues) for state, *dues in searches if state in present
        ]
        return [row_id[:-1].decode() for (row_id,) in islice(merge(*(map(tuple, page) for page in pages)), MAX_FOUND)]


class DatabaseIndex(JobIndex):
    """The index in a database. Each user in a process has an object of its own."""

    def __init__(self, database: Database) -> None:
        super().__init__()
        self._database = database
        self._is_usable = False
        self._try_at = 0.0

    async def is_usable(self, *, warns: bool = False) -> bool:
        """Create the tables if necessary, and return False if this role may not create or use them."""
        if not self._is_usable and now() >= self._try_at:
            try:
                await create_job_tables(self._database)
                await self._write(Write(b"never", b"", b"", [], []))
                self._is_usable = True
            except StoreError as error:
                if error.reason != "unusable":
                    raise
                self._try_at = now() + _TRY_AGAIN
                if warns:
                    logger.warning(
                        "the index of jobs is kept in memory, so its cost grows with the backlog. Let an administrator run"
                        " the statements about clusterkit_job that `clusterkit store ddl` prints. The cause: %s",
                        error,
                    )
        return self._is_usable

    async def complete(self, deadline: float = inf) -> None:
        """Update the index, and go through the records that it lacks until a deadline."""
        await self.update()
        while self.summary.scanned is not None and now() < deadline:
            await self.update()

    async def keep_up(self) -> None:
        """Follow the log unless another member does so, and do a part of what is left. For the database's upkeep."""
        with suppress(StoreError):  # the log is trimmed all the same, and the index is rebuilt when it works again
            if await self.is_usable():
                await self._read_summary()
                if not 0 <= wall_time() - self.summary.caught_up_at < _FRESH:
                    await self.complete(now() + _UPKEEP)

    async def _query(self, statement: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        return await self._database.query(statement, *arguments)

    async def _write(self, write: Write) -> bool:
        return await write_job_rows(self._database, write)

    async def _changes(self, summary: Summary) -> Changes:
        mark, scanned = summary.mark or await newest_mark(self._database), summary.scanned if summary.mark else ""
        latest: dict[str, tuple[str, bytes | None]] = {}
        for _ in range(_READS):
            updates, mark, has_more = await read_changes(self._database, PREFIX, mark)
            if updates is None:
                latest, scanned = {}, ""
            latest |= _written(updates or ())
            if not has_more or len(latest) >= 2 * MAX_STEP or len(updates or ()) < MAX_STEP:  # the last: large records
                break
        if has_more:  # writers must not keep an update from ending
            self._goal = self._goal or (await newest_mark(self._database)).stamp
            has_more = mark.stamp < self._goal
        has_scanned = scanned is not None
        if scanned is not None:
            indexed = [row_id.decode() for (row_id,) in await self._query(sql.IDS_AFTER, scanned.encode())]
            page = await read_page(self._database, PREFIX, PREFIX + scanned)
            found, scanned = plan_scan(indexed, MAX_STEP, _written(page.updates), page.last[len(PREFIX) :])
            latest |= found
        jobs = {key: (version, job_in(packed)) for key, (version, packed) in latest.items()}
        return Changes(jobs, mark, scanned, has_scanned, has_more)

    async def _whole(self, rows: list[Row]) -> dict[bytes, Offer]:
        prefix, offers = PREFIX.encode(), {}
        for key, version, value in await self._query(
            sql.SMALL_RECORDS, [prefix + row.id for row in rows], 2 * MAX_INLINE
        ):
            if (record := job_in(value)) is not None:
                offers[key[len(prefix) :]] = offer_of(key[len(prefix) : -1].decode(), version.hex(), record)
        return offers


def _written(updates: Sequence[KeyUpdate]) -> Written:
    return {update.key[len(PREFIX) :]: (update.version, update.packed) for update in updates}


class MemoryIndex(JobIndex):
    """The index of a dispatcher without a database, or without the right to create tables in it."""

    def __init__(self) -> None:
        super().__init__()
        self._db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._pending: dict[str, Offer | None] = {}
        self._waiting: dict[bytes, Offer] = {}
        create_in_sqlite(self._db)

    def put(self, job_id: str, offer: Offer | None) -> None:
        """Take a change of a job for the next `update`."""
        self._pending[job_id + "/"] = offer

    def close(self) -> None:
        """Free the memory."""
        self._db.close()

    async def _query(self, statement: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        return query_in_sqlite(self._db, statement, arguments)

    async def _write(self, write: Write) -> bool:
        is_written = write_in_sqlite(write, self._db)
        if self._pending:
            await asyncio.sleep(0)
        return is_written

    async def _changes(self, _summary: Summary, /) -> Changes:
        jobs: dict[str, tuple[str, JobRecord | None]] = {}
        for key in list(islice(self._pending, MAX_STEP // 4)):  # the event loop waits meanwhile
            offer = self._pending.pop(key)
            jobs[key] = ("", None) if offer is None else (offer.version, offer.record)
            self._waiting.pop(key.encode(), None)
            if offer is not None and offer.record.state == WAITING:
                self._waiting[key.encode()] = offer
        return Changes(jobs, has_more=bool(self._pending))

    async def _whole(self, rows: list[Row]) -> dict[bytes, Offer]:
        return {row.id: self._waiting[row.id] for row in rows if row.id in self._waiting}
