"""`LocalStore`: a store of one process, in a file or in memory.

Callers queue their writes. One task takes all that wait, lets a `Batch` decide them in order, has a thread write the batch to
the file in one transaction, and then makes it visible and answers. So many callers share one sync of the disk.
"""

import asyncio
import logging
import os
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import copy_context
from copy import copy
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, Self, TypeAlias, TypeVar, overload

from clusterkit.errors import StoreError, UsageError
from clusterkit.kernel.listeners import EventStream, Listeners
from clusterkit.runtime import Tasks, Threads, now, uninterrupted, wall_time
from clusterkit.store.changes import WatchQueue
from clusterkit.store.counters import check_amount
from clusterkit.store.file import StoreFile
from clusterkit.store.limits import (
    check_key,
    check_keys,
    check_prefix,
    check_ttl,
    check_version,
    pack,
    pack_many,
    unpack,
)
from clusterkit.store.protocol.fencing import Fencing, NamedToken, check_fence
from clusterkit.store.table import Batch, Item, Table, TableChange, item_of
from clusterkit.store.watch import LocalWatch

T = TypeVar("T")
_Outcome: TypeAlias = tuple[Any, BaseException | None]
_Answer: TypeAlias = tuple[asyncio.Future[_Outcome], _Outcome]
_MAX_BATCH = 1_000  # writes in one transaction
_SAVE_CLOCK = 60.0  # seconds between saves of the clock while a value has a ttl
_RETRY = 30.0  # seconds until values expire after the disk was full
_IDLE = 10.0  # seconds that the thread waits for more work
_CLOSE = 60.0  # seconds to wait for a disk that hangs
_TICK = 0.001  # seconds, so that a rounded time of expiry is over when the writer wakes
logger = logging.getLogger("clusterkit.store")


class LocalStore:
    """Values by key, for one process: ``async with LocalStore("carts.sqlite") as carts``; without a path, in memory.

    A write returns when it is on disk: it survives a crash of the program, of the system and a power cut, as far as the disk
    keeps what it has synced. In memory, nothing survives. Reads see all writes that have returned.

    Keys are text of 1 byte to 1 KiB. Values are what messages can carry without an annotation (docs/types.md), up to 1 MiB when
    packed. All of them are also in memory. Values that you get are yours to change.

    Raises `StoreError` when the file cannot be used. A cancelled write may have happened.
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        self._path = None if path is None else Path(path)
        self._file: StoreFile | None = None
        self._table = Table()
        self._listeners: Listeners[TableChange] = Listeners((TableChange,), logger)
        self._threads = Threads(1, "clusterkit/store", idle=_IDLE)
        self._waiting: deque[tuple[asyncio.Future[_Outcome], Callable[[Batch], Any]]] = deque()
        self._wake = asyncio.Event()
        self._writer: asyncio.Task[None] | None = None
        self._closed = False
        self._failure: StoreError | None = None
        self._offset = 0.0  # of the store's clock to the loop's
        self._saved_at = self._retry_at = 0.0  # on the store's clock

    def __repr__(self) -> str:
        return f"<LocalStore {str(self._path) if self._path else 'in memory'}: {len(self._table)} keys>"

    async def __aenter__(self) -> Self:
        """Open the file and read it; create it if only its folder exists. Raises `StoreError`."""
        if self._writer is not None or self._closed:
            raise UsageError("a LocalStore is opened once: create a new one")
        try:
            await self._begin()
        except asyncio.CancelledError:
            await self.aclose()
            raise
        return self

    @uninterrupted  # a thread opens and locks the file, and a thread cannot be cancelled
    async def _begin(self) -> None:
        if self._path is not None:
            self._file, self._table = await self._threads.run(partial(_open, self._path))
            self._offset = self._saved_at = self._file.clock
        else:  # versions that programs remember of a former run fit nothing in this one
            self._table = Table(revision=int(wall_time() * 1e6))
        self._offset -= now()
        self._tasks = Tasks("store")
        self._writer = self._tasks.spawn(self._write_batches(), "writer")

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @uninterrupted
    async def aclose(self) -> None:
        """Finish the writes that wait, and close the file. May be called twice."""
        self._closed = True
        self._wake.set()
        if self._writer is None:
            return
        done, _ = await asyncio.wait({self._writer}, timeout=_CLOSE)
        await self._tasks.aclose()
        if not done:
            raise StoreError(f"the disk of {self!r} does not answer: its last writes may be missing", executed="maybe")

    @property
    def is_in_memory(self) -> bool:
        """Whether the store has no file."""
        return self._path is None

    # -- reading

    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` for a missing one."""
        return self.get_now(key, default)

    def get_now(self, key: str, default: Any = None) -> Any:
        """Return what `get` does, to a function that cannot wait."""
        self._check()
        record = self._table.get(check_key(key))
        return default if record is None else unpack(record.packed, key)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of several keys, in the order of ``keys``. Missing keys are left out."""
        self._check()
        records = {key: self._table.get(key) for key in check_keys(keys)}
        return {key: unpack(record.packed, key) for key, record in records.items() if record is not None}

    async def item(self, key: str) -> Item:
        """Return the value of a key with its version and ttl. For a missing key ``exists`` is False."""
        self._check()
        return item_of(self._table.get(check_key(key)), self._clock(), key)

    def items(self, prefix: str = "", *, after: str = "") -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the keys that begin with ``prefix`` and their values, in the order of the keys.

        With ``after``, the last key that you have, it goes on behind that one. Keys that are written or deleted in the
        meantime may be missing or not; all others come once. Raises `ValueUnreadable`, whose ``key`` can be given as
        ``after``.
        """
        self._check()
        return self._items(check_prefix(prefix), check_prefix(after))

    async def _items(self, prefix: str, key: str) -> AsyncIterator[tuple[str, Any]]:
        count = 0
        while (found := self._table.following(prefix, key)) is not None:
            key, record = found
            yield key, unpack(record.packed, key)
            count += 1
            if count % 100 == 0:
                await asyncio.sleep(0)  # a long iteration must not block the loop
            self._check()

    def watch(self, prefix: str = "") -> LocalWatch:
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change.

        Use it in ``async with``; see `LocalWatch`.
        """
        check_prefix(prefix)
        return LocalWatch(partial(self._begin_watch, prefix), self._check_failure)

    def _begin_watch(self, prefix: str) -> EventStream[TableChange]:
        self._check()
        return self._listeners.stream(WatchQueue(self._table, prefix))

    # -- writing

    async def put(
        self,
        key: str,
        value: Any,
        *,
        version: str | None = None,
        ttl: float | None = None,
        fence: Fencing | None = None,
    ) -> str:
        """Write a value and return its version.

        With the ``version`` of an `Item`, it writes only if the key still has it, and else raises `Conflict`. The value
        expires after ``ttl`` seconds; without one it stays, whatever the former value had. Time counts only while the store is
        open, and up to a minute before a crash may not count: so a value may live longer, and never shorter.

        With a `Lock` as ``fence``, or its name and token, it raises `StaleToken` if a later holder has written to this store. A
        lock that is known to be lost raises `LockLost`.
        """
        key, packed, ttl, version = check_key(key), pack(value), check_ttl(ttl), check_version(version)
        return await self._write(lambda batch: batch.put(key, packed, ttl, version), fence)

    async def put_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None, fence: Fencing | None = None
    ) -> dict[str, str]:
        """Write several values as `put` does, all or none of them, and return their versions."""
        ttl, packed = check_ttl(ttl), pack_many(values)
        return await self._write(lambda batch: {key: batch.put(key, packed[key], ttl, None) for key in packed}, fence)

    def put_now(self, key: str, value: Any) -> None:
        """Write a value in memory, from a function that cannot wait. Raises `UsageError` for a store with a file."""
        self._check()
        if self._path is not None:
            raise UsageError(f"{self!r} has to wait for the disk: await put()")
        before = self._table.put(check_key(key), pack(value))
        if self._listeners.wants(TableChange):
            self._listeners.notify(TableChange(key, before, self._table.get(key)))

    async def update(
        self, key: str, function: Callable[[Any], Any], *, ttl: float | None = None, fence: Fencing | None = None
    ) -> Any:
        """Replace a value by what ``function`` returns for it, and return the new value.

        The function gets None for a missing key. No other write comes between. It must not block or be async, and should
        have no other effects: a store of several nodes may call it again. The value keeps its time of expiry, unless you give
        a ``ttl``. ``fence`` is as in `put`.
        """
        if iscoroutinefunction(function):
            raise UsageError("update needs a plain function, not an async one: await what it needs before")
        key, ttl = check_key(key), check_ttl(ttl)
        context = copy_context()  # of the caller, not of the writer
        return await self._write(
            lambda batch: batch.update(key, lambda value: context.run(function, value), ttl), fence
        )

    @overload
    async def increment(
        self, key: str, amount: int = 1, *, ttl: float | None = None, fence: Fencing | None = None
    ) -> int: ...

    @overload
    async def increment(
        self, key: str, amount: float, *, ttl: float | None = None, fence: Fencing | None = None
    ) -> float: ...

    async def increment(
        self, key: str, amount: float = 1, *, ttl: float | None = None, fence: Fencing | None = None
    ) -> float:
        """Add ``amount``, which may be negative, to a number atomically, and return the new number.

        A missing key counts as 0, and only then does ``ttl`` apply. Raises `UsageError` if the value is not a number.
        """
        key, amount, ttl = check_key(key), check_amount(amount), check_ttl(ttl)
        result: float = await self._write(lambda batch: batch.increment(key, amount, ttl), fence)
        return result

    async def delete(self, key: str, *, version: str | None = None, fence: Fencing | None = None) -> None:
        """Delete a key; a missing one is no error. ``version`` and ``fence`` are as in `put`."""
        key, version = check_key(key), check_version(version)
        await self._write(lambda batch: batch.delete(key, version), fence)

    async def _write(self, write: Callable[[Batch], T], fence: Fencing | None) -> T:
        self._check()
        if fence is not None:
            write = partial(_fenced, write, check_fence(fence))
        done: asyncio.Future[_Outcome] = asyncio.get_running_loop().create_future()
        self._waiting.append((done, write))
        self._wake.set()
        value, error = await done
        if error is None:
            result: T = value
            return result
        try:
            raise error
        finally:
            del error, done  # they refer to this frame: a reference cycle

    # -- the writer

    def _clock(self) -> float:
        return now() + self._offset

    def _check(self) -> None:
        self._check_failure()
        if self._closed:
            raise UsageError(f"{self!r} is closed")
        if self._writer is None:
            raise UsageError("open the store first: `async with LocalStore(...) as store:`")
        if self._file is not None and self._file.closed:
            raise UsageError(
                f"{self!r} was opened before this process was forked: open it here, after the parent closed it"
            )

    def _check_failure(self) -> None:
        if self._failure is not None:
            raise _again(self._failure)

    async def _write_batches(self) -> None:
        try:
            while self._failure is None:
                await self._until_due()
                await self._write_batch()
                if self._closed and not self._waiting:
                    return
        finally:
            self._closed = True
            error = self._failure or StoreError(f"{self!r} was stopped before the write")
            self._answer([(done, (None, _again(error))) for done, _ in self._waiting])
            self._listeners.close()
            if self._file is not None:
                await self._threads.run(self._file.close)
            self._threads.close()

    async def _until_due(self) -> None:
        """Wait for a write, for a value to expire, or until the clock should be saved."""
        if self._waiting or self._closed:
            return
        self._wake.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._next_time()):
                await self._wake.wait()

    def _next_time(self) -> float | None:
        expiry = self._table.next_expiry
        if expiry is None:
            return None
        due = expiry if self._file is None else min(expiry, self._saved_at + _SAVE_CLOCK)
        return max(due, self._retry_at) - self._offset + _TICK

    async def _write_batch(self) -> None:
        batch = self._table.begin(self._clock())
        answers: list[_Answer] = []
        while self._waiting and len(answers) < _MAX_BATCH:
            done, write = self._waiting.popleft()
            if not done.done():  # else its caller was cancelled
                answers.append((done, _try(write, batch)))
        try:
            needs_clock = not answers and self._table.next_expiry is not None
            if batch.changes or batch.marks or needs_clock:
                await self._save(batch)
        except BaseException as error:
            failure = self._fail(error)
            if not answers:
                logger.error("%s", failure)
            self._answer([(done, (None, copy(failure))) for done, _ in answers])
            if failure is not error:
                raise
        else:
            self._table.apply(batch)
            self._listeners.notify(*batch.changes)
            self._answer(answers)

    async def _save(self, batch: Batch) -> None:
        if self._file is not None:
            await self._threads.run(
                partial(self._file.write, batch.latest, batch.revision, batch.now, batch.marks.items())
            )
            self._saved_at = batch.now

    def _fail(self, error: BaseException) -> StoreError:
        """Keep the error for all later calls, unless the disk was full: then later writes may succeed."""
        if not isinstance(error, StoreError):
            error = StoreError(f"{self!r} was stopped while it wrote: {error!r}", executed="maybe")
        if error.reason == "full":
            self._retry_at = self._clock() + _RETRY
        else:
            self._failure = error
        return error

    def _answer(self, answers: list[_Answer]) -> None:
        for done, outcome in answers:
            if not done.done():
                done.set_result(outcome)


def _open(path: Path) -> tuple[StoreFile, Table]:
    file = StoreFile.open(path)
    table = Table(file.records, file.revision, file.marks)
    file.records, file.marks = [], []
    return file, table


def _again(failure: StoreError) -> StoreError:
    """Return the error for a call that came after the one that failed: it has done nothing."""
    return StoreError(str(failure), reason=failure.reason)


def _fenced(write: Callable[[Batch], T], fence: NamedToken, batch: Batch) -> T:
    batch.admit(*fence)
    return write(batch)


def _try(write: Callable[[Batch], Any], batch: Batch) -> _Outcome:
    try:
        return write(batch), None
    except BaseException as error:  # noqa: BLE001 - it is raised where the write is awaited
        return None, error
