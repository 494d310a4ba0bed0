"""Moves the committed rows of an outbox into the store of jobs. Any number of members may do this, and any may die.

Storing a job and then deleting its row is not enough. If the drainer dies or is paused in between, the job may run and
expire, and would then be stored again. So a row takes four steps:

1. Its job is stored as a placeholder with a random mark. A placeholder neither runs nor expires.
2. The row gets that mark, unless it has a mark already. This succeeds once, and is the decision.
3. The placeholder with the row's mark is replaced by the job. Any other placeholder of that row is deleted.
4. The row is deleted.

Once a row has a mark, no new placeholder can get that mark. So if a marked row has no placeholder, step 3 was done,
whatever became of the job.

Unique jobs wait before step 3 until the pass has read all rows, so that a job cannot start while its duplicates still
arrive. Meanwhile the placeholders of those duplicates are replaced by cancelled jobs.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from clusterkit.errors import Conflict, MessageTooLarge, ValueUnreadable
from clusterkit.jobs.model.outbox import DUPLICATE, Placeholder, Row, hold, placeholder_in
from clusterkit.jobs.model.records import TENTATIVE, JobRecord, job_in, job_key
from clusterkit.jobs.model.uniqueness import as_duplicate, duplicates, outlasting
from clusterkit.jobs.storage.adding import Adder
from clusterkit.jobs.storage.table import JobTable, Stored
from clusterkit.runtime import entropy, gather_all, wall_time

T = TypeVar("T")

PAGE = 200  # rows
_MAX_PAGES = 25  # for which unique jobs wait, since rows may arrive as fast as they are moved
UNREADABLE = "it is not in a known format; if a later release wrote it, upgrade the workers"


class Outbox(Protocol):
    """A table of rows. Its methods see only committed rows, and wait for no transaction that is inserting others."""

    name: str
    is_missing: bool
    """Whether the table did not exist at the last `read`."""

    async def read(self, after: str, limit: int) -> list[Row]:
        """Return the first ``limit`` rows whose ids follow ``after``."""

    async def rows_of(self, job_id: str) -> list[Row]:
        """Return the rows of one job id, in their order. This may read the whole table."""

    async def count(self) -> int:
        """Return the number of rows."""

    async def mark(self, ids: list[str], mark: str) -> dict[str, str]:
        """Give ``mark`` to each of these rows that has no mark yet. Return the mark of each row that exists."""

    async def delete(self, ids: list[str]) -> None:
        """Delete rows."""

    def close(self) -> None:
        """Release the outbox's connection, if it has its own."""


class _Decided(NamedTuple):
    """A row after step 2. ``mark`` is empty if the row is gone."""

    job_id: str
    record: JobRecord
    mark: str


class Drain:
    """One pass over an outbox.

    It begins at the first row, because transactions do not commit in the order of their ids.
    """

    def __init__(self, table: JobTable, outbox: Outbox) -> None:
        self.moved = 0
        self.refused: dict[str, str] = {}
        """Why some rows stay, by their ids."""
        self._table = table
        self._outbox = outbox
        self._decided: dict[str, _Decided] = {}  # the rows that have yet to be deleted, by their ids
        self._stored: dict[str, Stored] = {}  # their placeholders as they were last seen
        self._settled: set[str] = set()  # those of them for which step 3 is done

    async def run(self) -> int:
        """Move all rows that can be moved, and return their number.

        Raises the errors of the store and of the outbox.
        """
        after, pages = "", 0
        while rows := await self._outbox.read(after, PAGE):
            pages += 1
            await self._move(rows, keeps_unique=len(rows) == PAGE and pages % _MAX_PAGES != 0)
            if len(rows) < PAGE:
                break
            after = rows[-1].id
        await self._finish(keeps_unique=False)
        return self.moved

    async def run_for(self, rows: list[Row]) -> None:
        """Move some rows ahead of the others. Raises as `run` does."""
        await self._move(rows, keeps_unique=False)

    async def _move(self, rows: list[Row], *, keeps_unique: bool) -> None:
        firsts: dict[str, Row] = {}  # the first row gets a job id, and the others follow when it has
        jobs = {}
        for row in rows:
            if (record := job_in(row.record)) is None:
                self.refused[row.id] = UNREADABLE
            else:
                jobs[row] = record
                firsts.setdefault(row.job_id, row)
        await self._decide({row: jobs.pop(row) for row in firsts.values()})
        done = await self._finish(keeps_unique=keeps_unique)
        await self._decide({row: record for row, record in jobs.items() if firsts[row.job_id].id in done})
        if jobs:
            await self._finish(keeps_unique=keeps_unique)

    async def _decide(self, jobs: dict[Row, JobRecord]) -> None:
        """Store the placeholders of some rows, and mark those rows: steps 1 and 2 of the module's docstring."""
        marks = {row.id: row.mark for row in jobs if row.mark}
        new, fresh, wanted = {row.id: row for row in jobs if not row.mark}, entropy(8).hex(), dict[str, list[str]]()
        held = await self._each(new, lambda row_id: self._hold(new[row_id], jobs[new[row_id]], fresh))
        for row_id, mark in zip(new, held, strict=True):
            if mark:
                wanted.setdefault(mark, []).append(row_id)
        for mark, ids in wanted.items():
            marks |= dict.fromkeys(ids, "") | await self._outbox.mark(ids, mark)
        self._decided |= {row.id: _Decided(row.job_id, jobs[row], marks[row.id]) for row in jobs if row.id in marks}

    async def _finish(self, *, keeps_unique: bool) -> set[str]:
        """Turn the placeholders of the rows that `_decide` has processed into jobs, and delete those rows.

        These are steps 3 and 4 of the module's docstring. Return the ids of the deleted rows. With ``keeps_unique``,
        one row of each unique key stays for a later call.
        """
        unique = [(row_id, row.record) for row_id, row in self._decided.items() if row.record.is_unique]
        groups = {group[0]: group for group in duplicates(unique, wall_time())}
        firsts = await self._each(groups, lambda first: self._collapse(groups[first]))
        kept = set(firsts) if keeps_unique else set()
        ready, done = [row_id for row_id in self._decided if row_id not in kept], set()
        for start in range(0, len(ready), PAGE):
            await self._each(page := ready[start : start + PAGE], self._settle)
            if page := [row_id for row_id in page if row_id not in self.refused]:
                await self._outbox.delete(page)
                self.moved += len(page)
                done.update(page)
        for row_id in ready:
            del self._decided[row_id]
            self._settled.discard(row_id)
        return done

    async def _each(self, row_ids: Iterable[str], step: Callable[[str], Awaitable[T]]) -> list[T | None]:
        """Await ``step`` for some rows concurrently, so that their writes share commits.

        If a row itself causes an error, it is added to `refused`, and its result is None.
        """

        async def guarded(row_id: str) -> T | None:
            try:
                return await step(row_id)
            except (ValueError, ValueUnreadable, MessageTooLarge) as error:
                self.refused[row_id] = str(error)
                return None

        return await gather_all(map(guarded, row_ids))

    async def _hold(self, row: Row, record: JobRecord, mark: str) -> str:
        """Store a row's placeholder, or find the placeholder that another drainer has stored for it.

        Return the mark that the row should get; empty if the row has to wait or is `refused`.
        """
        held = hold(record, Placeholder(row.id, mark, self._outbox.name))
        while True:
            with suppress(Conflict):
                self._stored[row.id] = Stored(held, await self._table.write(row.job_id, held, ""))
                return mark

            # The job's id is in use. If a job with the same name has it, the row is a duplicate.
            if (stored := await self._table.read(row.job_id)) is None:
                continue
            if (found := placeholder_in(stored.record)) is None:
                if stored.record.state == TENTATIVE:  # a producer is enqueueing a job with this id
                    return ""
                if stored.record.name == record.name:
                    return DUPLICATE
                self.refused[row.id] = f"the id {row.job_id!r} belongs to a job named {stored.record.name!r}"
                return ""

            # A placeholder has the id. If it is for another row, this row waits, unless that placeholder is abandoned.
            if found.row == row.id:
                self._stored[row.id] = stored
                return found.mark
            if not await self._is_abandoned(found):
                return ""
            with suppress(Conflict):
                await self._table.store.delete(job_key(row.job_id), version=stored.version)

    async def _is_abandoned(self, other: Placeholder) -> bool:
        """Return whether the placeholder of another row with the same job id can never become a job."""
        if other.outbox != self._outbox.name:
            return False
        return (await self._outbox.mark([other.row], other.mark)).get(other.row) != other.mark

    async def _placeholder(self, row_id: str) -> Stored | None:
        """Return a row's placeholder if it has the row's mark; the result may be out of date.

        Otherwise step 3 counts as done for the row, and a placeholder of the row with another mark is deleted.
        """
        row, seen = self._decided[row_id], self._stored.pop(row_id, None)
        while stored := seen or await self._table.read(row.job_id):
            if (found := placeholder_in(stored.record)) is None or found.row != row_id:
                break
            if found.mark == row.mark:
                return stored
            with suppress(Conflict):
                await self._table.store.delete(job_key(row.job_id), version=stored.version)
                break
            seen = None
        self._settled.add(row_id)
        return None

    async def _collapse(self, group: list[str]) -> str | None:
        """Cancel the jobs of one group of `duplicates`, except the first that still has its placeholder.

        Return the id of that job's row, or None if no row is left.
        """
        while len(group) > 1 and not await self._renew(group[0], group[1:]):
            found = zip(group[1:], await self._each(group[1:], self._placeholder), strict=True)
            self._stored |= (left := {row_id: stored for row_id, stored in found if stored})
            group = [*left]
        if not group:
            return None
        await self._each(group[1:], partial(self._settle, duplicate_of=self._decided[group[0]].job_id))
        return group[0]

    async def _renew(self, row_id: str, others: list[str]) -> bool:
        """Write a row's placeholder again, with the deadline that its duplicates need. Return False if it is gone.

        Another drainer may be about to cancel this placeholder, as a duplicate of a job that it saw waiting before the
        other rows were committed. That job may have started too early to do the work of those rows. The new version
        makes that drainer look again.
        """
        while stored := await self._placeholder(row_id):
            record = stored.record
            for duplicate in (self._decided[other].record for other in others):
                if duplicate.enqueued >= record.enqueued:  # a call that replaces ends the earlier ones
                    record = outlasting(record, duplicate)
            with suppress(Conflict):
                version = await self._table.write(self._decided[row_id].job_id, record, stored.version)
                self._stored[row_id] = Stored(record, version)
                return True
        return False

    async def _settle(self, row_id: str, duplicate_of: str = "") -> None:
        """Replace a row's placeholder by its job, unless that is done: step 3 of the module's docstring.

        With ``duplicate_of``, the job is stored as a cancelled duplicate of the job with that id.
        """
        job_id, record, _ = self._decided[row_id]
        while row_id not in self._settled and (stored := await self._placeholder(row_id)):
            with suppress(Conflict):
                if duplicate_of:
                    await self._table.write(job_id, as_duplicate(record, duplicate_of, wall_time()), stored.version)
                if duplicate_of or await Adder(self._table, is_late=True).admit(job_id, stored, record):
                    self._settled.add(row_id)
