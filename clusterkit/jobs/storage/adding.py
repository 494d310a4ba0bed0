"""Stores new jobs. An ordinary job takes one write, and a job with a deadline needs an expiry notice first.

For a unique job, `clusterkit.jobs.model.uniqueness.next_step` decides, and `Adder._perform` makes the writes.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from clusterkit.errors import ClusterError, Conflict, ValueUnreadable
from clusterkit.jobs.model import uniqueness
from clusterkit.jobs.model.records import TENTATIVE, JobRecord, job_key
from clusterkit.jobs.model.uniqueness import POINTERS, Pointer, Step, pointer_key
from clusterkit.jobs.storage.expiry import Expiry
from clusterkit.jobs.storage.table import BATCH, JobTable, Stored, check_owner
from clusterkit.runtime import entropy, gather_all, in_batches, wall_time
from clusterkit.services.store.limits import unpack
from clusterkit.services.store.table import Item

_TIDY_INTERVAL, _TIDY_PER_KEY = 300.0, 0.02  # seconds between two looks at all pointers, and more for each that stays


class Added(NamedTuple):
    """The job that will do the work of a new job: that job itself, or an earlier job of which it is a duplicate."""

    id: str
    is_duplicate: bool
    is_pending: bool = False
    """Whether the job depends on a transaction, and so enters the store later or never."""
    connections: Sequence[Any] = ()
    """The connections of Django that an async caller has in a transaction. They belong to another thread."""


class _Key(NamedTuple):
    """A unique key as a caller has read it: its pointer with the version, and the job that the pointer names."""

    version: str
    pointer: Pointer
    held: Stored | None


class _Call:
    """One call that may replace a job.

    ``later`` is the next such call for the same key, if it began before this call ended.
    """

    def __init__(self) -> None:
        self.later: _Call | None = None
        self.stored_as: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """The id of the job that has this call's arguments, or a later call's; empty if the call has failed."""


class Adder:
    """Adds the jobs of one producer. Its methods raise the errors of the store, and `Conflict` as `JobTable.add` does.

    ``is_late`` says that the jobs were prepared earlier, so that a waiting job may come from a newer call.
    """

    def __init__(self, table: JobTable, *, is_late: bool = False) -> None:
        self._table = table
        self._is_late = is_late
        self._expiry = Expiry(table)
        self._replacing: dict[str, _Call] = {}  # the latest call for each pointer
        self._longest: dict[str, JobRecord] = {}  # for each pointer, the call under way that expires last

    async def add(self, job_id: str, record: JobRecord) -> Added:
        """Enqueue a job, unless ``job_id`` exists or a waiting job holds the same unique key.

        Return the id of the job that will do the work, and whether the new job was a duplicate.
        """
        if not record.needs:
            return Added(job_id, not await self._table.add(job_id, record))
        began = wall_time()
        if record.is_unique:
            added = await self._add_in_order(job_id, record)
        else:
            await self._expiry.announce(job_id, record)
            added = Added(job_id, not await self._table.add(job_id, record))
        await self._expiry.announce_again(added.id, record, began)
        return added

    async def _add_in_order(self, job_id: str, record: JobRecord) -> Added:
        """Add a unique job, and report the outcome to earlier calls that are still replacing under the same key."""
        key, call, stored_as = pointer_key(record), _Call(), ""
        if record.replaces:
            if key in self._replacing:
                self._replacing[key].later = call
            self._replacing[key] = call
        elif record.expires and (key not in self._longest or record.expires > self._longest[key].expires):
            self._longest[key] = record
        try:
            added = await self._add_unique(job_id, record, call)
            stored_as = "" if added == Added(job_id, is_duplicate=True) else added.id
            return added
        finally:
            call.stored_as.set_result(stored_as)
            if self._replacing.get(key) is call:
                del self._replacing[key]
            if self._longest.get(key) is record:
                del self._longest[key]

    async def add_many(self, jobs: Sequence[tuple[str, JobRecord]]) -> list[Added]:
        """Enqueue jobs with new ids, with the result that adding them one after the other would have."""
        if not any(record.needs for _, record in jobs):
            await self._table.add_many(jobs)
            return [Added(job_id, is_duplicate=False) for job_id, _ in jobs]
        groups = [pointer_key(record) if record.is_unique else job_id for job_id, record in jobs]
        firsts: dict[str, tuple[str, JobRecord]] = {}
        for group, (job_id, record) in zip(groups, jobs, strict=True):
            first_id, first = firsts.setdefault(group, (job_id, record))
            firsts[group] = first_id, record if record.replaces else first
        added = dict(zip(firsts, await in_batches(BATCH, (self.add(*job) for job in firsts.values())), strict=True))
        return [
            added[group] if firsts[group][0] == job_id else Added(added[group].id, True)
            for group, (job_id, _) in zip(groups, jobs, strict=True)
        ]

    async def _add_unique(self, job_id: str, record: JobRecord, call: _Call) -> Added:
        """Perform the steps of `uniqueness.next_step` until the new job is stored, or has turned out to be a duplicate.

        A conflict means that another caller has made progress, so the key is read again.
        """
        table, name, has_proposed = self._table, pointer_key(record), False
        while True:
            # If the new job's id has a record that is not tentative, nothing is left to do.
            item = await table.store.item(name)
            own = await table.read(job_id)
            if own is not None:
                check_owner(job_id, own.record, record)
                if own.record.state != TENTATIVE:
                    return Added(job_id, is_duplicate=not has_proposed)

            key = await self._follow(name, item)
            step = self._next_step(record, key)
            if step.is_duplicate and key.pointer.id == job_id:
                continue  # the new job itself was confirmed between the two reads

            # A job needs a tentative record to take the key. A duplicate deletes any such record that it has left.
            with suppress(Conflict):
                if step is Step.TAKE_KEY:
                    if own is None or pointer_key(own.record) != name:  # else a call with the same id has come this far
                        own = await self._propose(job_id, record, own.version if own else "")
                    has_proposed = True
                elif step.is_duplicate and own is not None:
                    await table.store.delete(job_key(job_id), version=own.version)
                if (added := await self._perform(step, key, job_id, record, own, call.later)) is not None:
                    return added

    async def admit(self, job_id: str, own: Stored, record: JobRecord) -> bool:
        """Take a step to turn the tentative record ``own`` into a job. Return whether that was the last step.

        Unlike `add`, this never deletes or creates that record. So it succeeds once, however late it is repeated.
        Raises `Conflict` if another caller has made progress.
        """
        table = self._table
        record = uniqueness.outlasting(record, own.record)  # it may stand for duplicates already
        await self._expiry.announce(job_id, record)
        if not record.is_unique:
            await table.write(job_id, record, own.version)
            return True
        name = pointer_key(record)
        key = await self._follow(name, await table.store.item(name))
        if await table.read(job_id) != own:  # so that a caller that was paused does not replace a later job
            return False
        added = await self._perform(self._next_step(record, key), key, job_id, record, own, None)
        if added is not None and added.is_duplicate:
            await table.write(job_id, uniqueness.as_duplicate(record, added.id, wall_time()), own.version)
        return added is not None

    async def _follow(self, name: str, item: Item) -> _Key:
        pointer = Pointer.load(name, item.value)
        return _Key(item.version, pointer, await self._table.read(pointer.id) if pointer.id else None)

    def _next_step(self, record: JobRecord, key: _Key) -> Step:
        held = key.held.record if key.held else None
        return uniqueness.next_step(record, key.pointer, held, wall_time(), is_late=self._is_late)

    async def _propose(self, job_id: str, record: JobRecord, version: str) -> Stored:
        await self._expiry.announce(job_id, record)
        tentative = uniqueness.propose(record, entropy(8).hex())
        return Stored(tentative, await self._table.write(job_id, tentative, version))

    async def _perform(
        self, step: Step, key: _Key, job_id: str, record: JobRecord, own: Stored | None, later: _Call | None
    ) -> Added | None:
        """Make the store writes that ``step`` requires, and return the job that will do the work.

        Return None if the caller must read the unique key again. Raises `Conflict`.

        Of concurrent replacements from one producer, only the latest is written, and each of the others waits for its
        ``later`` call. In the same way, one write extends the deadline for all concurrent calls.
        """
        table, holder_id, held = self._table, key.pointer.id, key.held
        if step is Step.TAKE_KEY:
            assert own is not None
            await table.store.put(pointer_key(record), Pointer(job_id, own.record.token).dump(), version=key.version)
            await table.write(job_id, uniqueness.confirm(own.record), own.version)
            return Added(job_id, is_duplicate=False)

        # A holder that is still tentative, or overdue, must be dealt with first.
        assert held is not None
        if step is Step.CONFIRM_HOLDER:
            await table.write(holder_id, uniqueness.confirm(held.record), held.version)
            return None
        if step is Step.DROP_HOLDER:
            await self._expiry.drop({holder_id: held})
            return None

        # The holder waits, so the new job is a duplicate.
        if step is Step.REPLACE_HOLDER:
            if later is not None and (stored_as := await asyncio.shield(later.stored_as)):
                return Added(stored_as, is_duplicate=True)
            await self._expiry.announce(holder_id, record)
            await table.write(holder_id, uniqueness.replace(held.record, record), held.version)
        elif step is Step.EXTEND_HOLDER:
            longest = uniqueness.outlasting(record, self._longest.get(pointer_key(record), record))
            extended = uniqueness.outlasting(held.record, longest)
            await self._expiry.announce(holder_id, extended)
            await table.write(holder_id, extended, held.version)
        return Added(holder_id, is_duplicate=True)


async def add_prepared(table: JobTable, job_id: str, record: JobRecord) -> None:
    """Enqueue a job whose id was handed out before.

    A duplicate is stored as cancelled, so a repetition of this call does nothing.
    """
    added = await Adder(table, is_late=True).add(job_id, record)
    if added.id != job_id:
        await table.add(job_id, uniqueness.as_duplicate(record, added.id, wall_time()))


async def add_all_prepared(table: JobTable, jobs: Sequence[tuple[str, JobRecord]]) -> None:
    """Do what `add_prepared` does for the jobs of one call. Jobs that share a unique key become one job."""
    records, wall = dict(jobs), wall_time()
    groups = uniqueness.duplicates((job for job in jobs if job[1].is_unique), wall)
    ended = {other: uniqueness.as_duplicate(records[other], first, wall) for first, *rest in groups for other in rest}
    await in_batches(BATCH, (add_prepared(table, *job) for job in jobs if job[0] not in ended))
    await table.add_many(ended.items())


async def tidy_pointers_forever(table: JobTable) -> None:
    """Delete the pointers whose jobs have ended. They do no harm, but every key that was ever used would keep one."""
    kept = 0
    while True:
        await asyncio.sleep(_TIDY_INTERVAL + kept * _TIDY_PER_KEY)
        with suppress(ClusterError):
            kept = await tidy_pointers(table)


async def tidy_pointers(table: JobTable) -> int:
    """Delete the obsolete pointers, and return how many stay."""

    async def stays(key: str, packed: bytes, version: str) -> bool:
        with suppress(Conflict, ValueUnreadable):
            held = await table.read(Pointer.load(key, unpack(packed, key)).id)
            if uniqueness.is_obsolete(key, held.record if held else None):
                await table.store.delete(key, version=version)
                return False
        return True

    kept = 0
    async for updates in table.pages(POINTERS):
        kept += sum(await gather_all(stays(u.key.partition("\0")[2], u.packed, u.version) for u in updates if u.packed))
    return kept
