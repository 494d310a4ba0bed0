"""The children of one ``call`` or ``map``: storing their plan, starting them, and collecting their results.

Items and results may be large and the link to the store slow. So everything is read and written in batches that are
limited in bytes, and after an error the work continues behind the last batch that has succeeded.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar

from clusterkit.errors import JobCancelled, JobExpired, JobFailed, MessageTooLarge, NoQuorum, StoreError
from clusterkit.hooks import MAX_HEADER_BYTES, header_problem
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.history import End, Step
from clusterkit.jobs.model.records import CANCELLED, DONE, FAILED, FINAL, JobRecord, dump, job_key, load
from clusterkit.jobs.storage.adding import add_prepared
from clusterkit.jobs.storage.family import WITH_PARENT, Families, each
from clusterkit.jobs.storage.inbox import STEP
from clusterkit.jobs.storage.table import BATCH, JobTable
from clusterkit.jobs.working.lease import RETRY
from clusterkit.runtime import uninterrupted, wall_time

T = TypeVar("T")

LATE = "JobCancelled: it did not end before its parent's timeout"
_BATCH_BYTES = 256 << 10  # a larger child is a batch of its own
_RECORD_SIZE = 3 * MAX_HEADER_BYTES  # bytes of a new record without its arguments, at most
_USUAL_SIZE = 200  # the same, usually
_FIRST_READ, _GROWTH = 4, 8  # children in the first read of records whose size is unknown, and the factor for the next


class Parent(NamedTuple):
    """The attempt that has children."""

    table: JobTable
    id: str
    record: JobRecord
    generation: str
    max_payload: int
    is_over: asyncio.Event

    async def persist(self, action: Callable[[], Awaitable[T]]) -> T:
        """Repeat ``action`` through outages of the store, and return its result.

        If ``action`` fails after the attempt is over, the calling task has outlived the attempt and gets a
        ``CancelledError``.
        """
        while True:
            with suppress(NoQuorum, StoreError):
                return await action()
            if self.is_over.is_set():
                raise asyncio.CancelledError
            await asyncio.sleep(RETRY)


def check_size(size: int, limit: int, what: str) -> None:
    """Raise `MessageTooLarge` if ``size`` is above ``limit``. ``what`` names the value in the message."""
    if size > limit:
        raise MessageTooLarge(f"{what} needs {size:,} bytes, and the maximum is {limit:,}")


def _size_of(record: JobRecord) -> int:
    return len(record.args) + len(record.kwargs) + len(record.result) + len(record.traceback) + _USUAL_SIZE


def _batches[T](items: Iterable[T], size_of: Callable[[T], int], limit: int = _BATCH_BYTES) -> Iterator[list[T]]:
    batch: list[T] = []
    room = limit
    for item in items:
        if batch and (size_of(item) > room or len(batch) == BATCH):
            yield batch
            batch, room = [], limit
        batch.append(item)
        room -= size_of(item)
    if batch:
        yield batch


def _plan_key(generation: str, group: str, index: int) -> str:
    return f"{STEP}{generation}/plan/{group}/{index}"


async def store_plan(parent: Parent, key: str, group: str, values: list[list[Any]]) -> str:
    """Store the records of a step's children, so that every attempt starts the same children. Return their group.

    The result is ``group``, unless an earlier attempt has begun to store the same items for this step. In that case the
    earlier attempt's group is continued and returned.
    """
    # Check the children, and add their parent's headers if those fit. The digest identifies the items.
    store, children, digest = parent.table.store, [], sha256()
    for value in values:
        child = load(JobRecord, key, value)
        check_size(len(child.args) + len(child.kwargs), parent.max_payload, "a child's input")
        digest.update(
            b"%d %d %b%b%b" % (len(child.args), len(child.kwargs), child.name.encode(), child.args, child.kwargs)
        )
        headers = {**parent.record.headers, **child.headers}
        children.append(child._replace(headers=child.headers if header_problem(headers) else headers))

    # A plan of several batches keeps a note of its progress, so that a later attempt can continue it.
    note_key, written = f"{STEP}{parent.generation}/planning/{key}", 0
    if is_long := sum(map(_size_of, children)) > _BATCH_BYTES:
        match await parent.persist(partial(store.get, note_key)):
            case [bytes(items), str(begun), int(number)] if items == digest.digest():
                group, written = begun, number

    # Each batch is written in parts that fit into one value of the store.
    for batch in _batches(children[written:], _size_of):
        parts = {}
        for part in _batches(batch, lambda child: _size_of(child) + _RECORD_SIZE, parent.max_payload):
            parts[_plan_key(parent.generation, group, written)] = [*map(dump, part)]
            written += len(part)
        await parent.persist(partial(_put_missing, parent.table, parts, []))
        if is_long:
            await parent.persist(partial(store.put, note_key, [digest.digest(), group, written]))
    return group


async def _put_missing(table: JobTable, parts: dict[str, Any], tries: list[None]) -> None:
    """Write some keys. A write that has timed out has often arrived, so a repetition skips the keys that exist.

    ``tries`` is an empty list at the first call, and counts the calls.
    """
    present = await table.store.get_many(parts) if tries else {}
    tries.append(None)
    await table.store.put_many({key: part for key, part in parts.items() if key not in present})


class Children:
    """The children of one step, as far as this attempt knows them. `look` raises the errors of the store."""

    def __init__(self, parent: Parent, step: Step) -> None:
        self._parent, self._table = parent, parent.table
        self._step = step
        self._ids = step.child_ids(parent.generation)
        self._is_retried = step.enqueued != parent.record.enqueued
        self._known = 0  # the number of children that are known to have been started
        self._ended: dict[str, JobRecord] = {}
        self._first_open = 0  # all children before this one have ended
        self._read_size = _FIRST_READ

    async def look(self, until: float, wall: float) -> End | None:
        """Start the children that have yet to be started, and return how the children have ended.

        The result is None while some children are unfinished and ``until`` has not passed. The result's error is
        `TimeoutError` if they did not end in time, and otherwise `JobFailed` or `JobCancelled` for the first child that
        has no result.
        """
        is_over = 0 < until <= wall
        if self._known < len(self._ids):
            await self._start_all(is_over=is_over)
        else:
            await self._refresh()
        if is_over and len(self._ended) < len(self._ids):
            await self._cancel_late(until)
        elif len(self._ended) < len(self._ids):
            return None
        ended = self._ended.values()
        at = min(max((record.finished for record in ended), default=self._step.at), max(wall, wall_time()))
        if 0 < until <= at or len(ended) < len(self._ids) or any(record.error == LATE for record in ended):
            text = f"step {self._step.name!r}: {self._step.job} has not ended within {self._step.timeout:g} s"
            return End(until, error=TimeoutError(text))
        for child in self._ids:
            if (record := self._ended[child]).state != DONE:
                return End(at, error=self._error_of(child, record))
        records = [self._ended[child] for child in self._ids]
        return End(at, tuple(record.result for record in records), orders=tuple(record.orders for record in records))

    def _error_of(self, child: str, record: JobRecord) -> Exception:
        text = f"step {self._step.name!r}: child {child!r} ({record.name})"
        if transitions.is_expired(record):
            return JobExpired(f"{text} has expired: it did not start in time")
        if record.state == CANCELLED:
            return JobCancelled(f"{text} was cancelled")
        return JobFailed(f"{text} failed: {record.error}", error=record.error, traceback=record.traceback)

    # -- reading

    async def _read(self, start: int) -> dict[str, JobRecord | None]:
        """Read the next batch of children.

        The batch's length follows from the sizes of the records in the last batch.
        """
        ids = self._ids[start : start + self._read_size]
        self._read_size = max(1, len(ids) // 2)  # in case this fails
        values = await self._table.store.get_many(map(job_key, ids))
        records = {key: load(JobRecord, key, value) for key, value in values.items()}
        largest = max(map(_size_of, records.values()), default=_USUAL_SIZE)
        self._read_size = max(1, min(_BATCH_BYTES // largest, _GROWTH * len(ids), BATCH))
        return {child: records.get(job_key(child)) for child in ids}

    def _note(self, child: str, record: JobRecord | None) -> None:
        if record is not None and record.state in FINAL:
            self._ended[child] = record._replace(args=b"", kwargs=b"")

    async def _refresh(self) -> None:
        """Read on from the first child that was unfinished, and stop at a child that is still unfinished."""
        self._read_size = 1
        while self._first_open < len(self._ids):
            if self._ids[self._first_open] not in self._ended:
                for child, record in (await self._read(self._first_open)).items():
                    self._note(child, record)
                if self._ids[self._first_open] not in self._ended:
                    return
            self._first_open += 1

    # -- starting and cancelling

    async def _start_all(self, *, is_over: bool) -> None:
        """Go through all children once. Add the missing children, and retry those that the parent's retry includes."""
        plan, index = {}, 0
        while self._known < len(self._ids):
            found = await self._read(self._known)
            again = [child for child, record in found.items() if record and self._is_tried_again(record)]
            if again and not is_over:
                retry = partial(self._table.change, decide=lambda record: transitions.retry(record, wall_time()))
                await self._start(retry, again)
            missing = [] if is_over else [child for child, record in found.items() if record is None]
            while missing:
                if missing[0] not in plan:
                    plan = await self._parent.persist(partial(self._read_plan, index))
                    index += len(plan)
                    continue
                await self._add({child: plan[child] for child in missing if child in plan})
                missing = [child for child in missing if child not in plan]
            for child, record in found.items():
                self._note(child, None if child in again else record)
            self._known += len(found)

    def _is_tried_again(self, record: JobRecord) -> bool:
        return record.state in (FAILED, CANCELLED) and (self._is_retried or record.error == WITH_PARENT)

    async def _read_plan(self, index: int) -> dict[str, JobRecord]:
        key = _plan_key(self._parent.generation, self._step.group, index)
        if (part := await self._table.store.get(key)) is None:
            raise asyncio.CancelledError  # the job was deleted
        return {self._ids[index + at]: load(JobRecord, key, value) for at, value in enumerate(part)}

    async def _add(self, planned: dict[str, JobRecord]) -> None:
        async def add(child: str) -> None:
            record = transitions.as_child(planned[child], self._parent.id, self._parent.record)
            await add_prepared(self._table, child, record)

        async def add_missing(batch: list[str], tries: list[None]) -> None:
            present = await self._table.read_many(batch) if tries else {}
            tries.append(None)
            await self._start(add, [child for child in batch if child not in present])

        for batch in _batches(planned, lambda child: _size_of(planned[child])):
            await self._parent.persist(partial(add_missing, batch, []))

    async def _start(self, start: Callable[[str], Awaitable[object]], children: list[str]) -> None:
        """Call ``start`` for each of the ``children``.

        If their parent was cancelled or deleted meanwhile, cancel or delete the children that were just started.
        """
        parent = self._parent

        @uninterrupted
        async def is_started() -> bool:
            with suppress(NoQuorum, StoreError):
                await each(start, children)
                stored = await self._table.read(parent.id)
                if stored is not None and transitions.is_held_by(stored.record, parent.record.token):
                    return True
                await Families(self._table).review(parent.id, parent.generation)
                raise asyncio.CancelledError
            return False

        if not await is_started():
            raise StoreError("the children could not be started")  # the caller tries again

    async def _cancel_late(self, until: float) -> None:
        def cancel(record: JobRecord) -> JobRecord | None:
            return transitions.cancel(record._replace(error=LATE, traceback=""), max(until, wall_time()))

        while self._first_open < len(self._ids):
            found = await self._read(self._first_open)
            late = [child for child, record in found.items() if record is not None and record.state not in FINAL]
            await each(partial(self._table.change, decide=cancel), late)
            for child, record in found.items():
                if child not in self._ended and not (record and self._is_tried_again(record)):
                    self._note(child, record)
            self._first_open += len(found)
