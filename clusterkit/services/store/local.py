"""`LocalStore`: a store for one process, in a file or in memory.

Callers queue their writes. One task takes all waiting writes, applies them in order to a `Batch`, has a thread write
the batch to the file in one transaction, and then makes it visible and answers the callers. Many callers therefore
share one disk sync.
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
from math import inf
from pathlib import Path
from typing import Any, Self, TypeAlias, TypeVar, overload

from clusterkit.base.checks import Duration, check_type
from clusterkit.core.kernel.listeners import EventStream, Listeners
from clusterkit.errors import StoreError, UsageError
from clusterkit.runtime import NoThread, Tasks, Threads, is_simulated, uninterrupted, waking_clock, wall_time
from clusterkit.services.store.changes import StoreEvent, WatchQueue, event_of
from clusterkit.services.store.counters import check_amount
from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.limits import (
    check_key,
    check_keys,
    check_prefix,
    check_ttl,
    check_version,
    check_watched,
    pack,
    pack_many,
    unpack,
    updated,
)
from clusterkit.services.store.protocol.fencing import Fencing, NamedToken, check_fence
from clusterkit.services.store.table import Batch, Item, Table, TableChange, item_of

T = TypeVar("T")
_Outcome: TypeAlias = tuple[Any, BaseException | None]
_Answer: TypeAlias = tuple[asyncio.Future[_Outcome], _Outcome]
_MAX_BATCH = 1_000  # writes in one transaction
_SAVE_CLOCK = 60.0  # seconds between saves of the clock while a value has a ttl
_RETRY = 30.0  # seconds before expiry is tried again after the disk was full
_IDLE = 10.0  # seconds that the thread waits for more work
_CLOSE = 60.0  # seconds to wait for a disk that hangs
_TICK = 0.001  # seconds, so that a rounded expiry time has passed when the writer wakes
_LOOK = 1.0  # seconds between two checks of the clock, because the loop's timers stand still while the machine sleeps
logger = logging.getLogger("clusterkit.store")


class LocalWatch:
    """Yields a `KeyPut` for each existing key, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change.

    A slow reader misses intermediate values, but never the latest value of a key. The iteration stops when the store
    closes, and raises `StoreError` if the store has failed. Read it from one task only.
    """

    _event_of = staticmethod(event_of)  # a Portal wraps this function, here and in a `RingWatch`

    def __init__(self, begin: Callable[[], EventStream[TableChange]], check: Callable[[], None]) -> None:
        self._begin = begin
        self._check = check
        self._stream: EventStream[TableChange] | None = None

    async def __aenter__(self) -> Self:
        """Start watching. Raises `UsageError` if this watch was entered before."""
        if self._stream is not None:
            raise UsageError("this watch was entered before; call watch() again")
        self._stream = self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._stream is not None:
            await self._stream.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StoreEvent:
        if self._stream is None:
            raise UsageError("a watch begins with `async with store.watch() as changes:`")
        try:
            change = await anext(self._stream)
        except StopAsyncIteration:
            self._check()
            raise
        assert isinstance(change, TableChange)  # its queue merges changes, and drops none
        return self._event_of(change)


class LocalStore:
    """Values by key, for one process: ``async with LocalStore("carts.sqlite") as carts``.

    A write returns when it is on disk. It survives a crash of the program or the system and a power failure, provided
    that the disk keeps what it has synced. Without a path the store is in memory, and nothing survives. Reads see all
    writes that have returned, and none that could still be lost.

    Keys are strings of 1 byte to 1 KiB. A value can be anything that a message can carry without an annotation
    (docs/reference/types.md), up to 1 MiB when packed. All values are also kept in memory. Each read returns a new
    copy, which you may modify.

    It has the methods of a `Store`, without ``with_``, ``retry``, ``stale``, ``copies``, ``merge`` and ``status``. A
    ``ttl`` counts only while the store is open. Opening reads the whole file.

    Raises `StoreError` when the file cannot be used. Its ``reason`` says whether another `LocalStore` has the file
    open, the disk is full or the file is damaged. Once a write has found that the file was removed, later writes raise
    it too, and reads still work. A cancelled write may still have been applied.

    Close the store before you copy its file, because a copy of an open one may be incomplete. If a file with the suffix
    ``-wal`` is still there, copy it too: the disk was full, and the last writes are in it.
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        check_type("path", path, str | os.PathLike | None, "a path")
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
        self._offset = 0.0  # the store's clock minus `waking_clock`
        self._saved_at = self._retry_at = 0.0  # on the store's clock

    def __repr__(self) -> str:
        return f"<LocalStore {str(self._path) if self._path else 'in memory'}: {len(self._table)} keys>"

    async def __aenter__(self) -> Self:
        """Open and read the file. If only its folder exists, create it. Raises `StoreError`."""
        if self._writer is not None or self._closed:
            raise UsageError("a LocalStore can be opened only once: create a new one")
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
        else:  # so that a version from an earlier run never matches one in this run
            self._table = Table(revision=int(wall_time() * 1e6))
        self._now = waking_clock()
        self._offset -= self._now()
        self._tasks = Tasks("store")
        self._writer = self._tasks.spawn(self._write_batches(), "writer")

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @uninterrupted
    async def aclose(self) -> None:
        """Finish the pending writes, and close the file. May be called twice."""
        self._closed = True
        self._wake.set()
        if self._writer is None:
            return
        done, _ = await asyncio.wait({self._writer}, timeout=_CLOSE)
        await self._tasks.aclose()
        if not done:
            raise StoreError(f"the disk of {self!r} does not respond: its last writes may be lost", executed="maybe")

    @property
    def is_in_memory(self) -> bool:
        """Whether the store has no file."""
        return self._path is None

    # -- reading

    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if the key is missing."""
        return self.get_now(key, default)

    def get_now(self, key: str, default: Any = None) -> Any:
        """Like `get`, for code that cannot await."""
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
        """Iterate over the keys that begin with ``prefix`` and their values, sorted by key.

        Pass the last key that you have as ``after`` to resume after that key. A key that is written or deleted during
        the iteration may or may not appear. Every other key appears exactly once. Raises `ValueUnreadable`, whose
        ``key`` can be passed as ``after``.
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

    def watch(self, prefix: str = "", *, key: str | None = None) -> LocalWatch:
        """Watch the keys that begin with ``prefix``: first their current values, then `Synced`, then each change.

        With ``key`` instead, watch only that key. Use it in ``async with``; see `LocalWatch`.
        """
        queue = partial(WatchQueue, prefix=check_watched(prefix, key), is_key=key is not None)
        return LocalWatch(partial(self._begin_watch, queue), self._check_failure)

    def _begin_watch(self, queue: Callable[[Table], WatchQueue]) -> EventStream[TableChange]:
        self._check()
        return self._listeners.stream(queue(self._table))

    # -- writing

    async def put(
        self,
        key: str,
        value: Any,
        *,
        version: str | None = None,
        ttl: Duration | None = None,
        fence: Fencing | None = None,
    ) -> str:
        """Write a value and return its version.

        If you pass the ``version`` of an `Item`, the write happens only if the key still has that version, and raises
        `Conflict` otherwise.

        The value expires after ``ttl`` seconds. Without a ``ttl`` it stays, even if the previous value had one. Time
        counts only while the store is open, even if the machine sleeps. Up to a minute before a crash may not be
        counted. A value may therefore live longer than its ``ttl``, but never shorter.

        ``fence`` is a `Lock`, or a lock's name and token. The write then raises `StaleToken` if a later holder has
        written to this store, and `LockLost` if the lock is known to be lost.
        """
        key, packed, ttl, version = check_key(key), pack(value), check_ttl(ttl), check_version(version)
        return await self._write(lambda batch: batch.put(key, packed, ttl, version), fence)

    async def put_many(
        self, values: Mapping[str, Any], *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> dict[str, str]:
        """Write several values as `put` does, all or none of them, and return their versions."""
        ttl, packed = check_ttl(ttl), pack_many(values)
        return await self._write(lambda batch: {key: batch.put(key, packed[key], ttl, None) for key in packed}, fence)

    def put_now(self, key: str, value: Any) -> None:
        """Write a value in memory, from code that cannot await. Raises `UsageError` for a store with a file."""
        self._check()
        if self._path is not None:
            raise UsageError(f"{self!r} has to wait for the disk: use await put()")
        before = self._table.put(check_key(key), pack(value))
        if self._listeners.wants(TableChange):
            self._listeners.notify(TableChange(key, before, self._table.get(key)))

    async def update(
        self, key: str, function: Callable[[Any], Any], *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> Any:
        """Replace a value with the result of calling ``function`` on it, and return the new value.

        The function receives None for a missing key, and no other write can intervene. It must not block or be async.
        It should have no side effects, because a replicated `Store` may call it more than once. The value keeps its
        expiry time unless you pass a ``ttl``. ``fence`` works as in `put`.
        """
        if iscoroutinefunction(function):
            raise UsageError("update needs a plain function, not an async one: await what it needs before the update")
        key, ttl = check_key(key), check_ttl(ttl)
        context = copy_context()  # of the caller, not of the writer
        return await self._write(
            lambda batch: batch.update(key, lambda value: context.run(updated, function, value), ttl), fence
        )

    @overload
    async def increment(
        self, key: str, amount: int = 1, *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> int: ...

    @overload
    async def increment(
        self, key: str, amount: float, *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> float: ...

    async def increment(
        self, key: str, amount: float = 1, *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> float:
        """Add ``amount``, which may be negative, to a number atomically, and return the new number.

        A missing key counts as 0, and only then does ``ttl`` apply. Raises `UsageError` if the value is not a number.
        """
        key, amount, ttl = check_key(key), check_amount(amount), check_ttl(ttl)
        result: float = await self._write(lambda batch: batch.increment(key, amount, ttl), fence)
        return result

    async def delete(self, key: str, *, version: str | None = None, fence: Fencing | None = None) -> None:
        """Delete a key. A missing key is not an error. ``version`` and ``fence`` work as in `put`."""
        key, version = check_key(key), check_version(version)
        await self._write(lambda batch: batch.delete(key, version), fence)

    async def delete_many(self, keys: Iterable[str], *, fence: Fencing | None = None) -> None:
        """Delete several keys as `delete` does, all or none of them."""
        listed = check_keys(keys)

        def delete(batch: Batch) -> None:
            for key in listed:
                batch.delete(key, None)

        await self._write(delete, fence)

    async def _write(self, write: Callable[[Batch], T], fence: Fencing | None) -> T:
        self._check()
        if self._file is not None and self._file.is_removed:
            raise StoreError(f"{self._path} was removed, so a write would not last: copy the keys to a new LocalStore")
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
        return self._now() + self._offset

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
                await self._threads.run_or_here(self._file.close, always=True)
            self._threads.close()

    async def _until_due(self) -> None:
        """Wait for a write, for a value to expire, or until the clock should be saved."""
        if self._waiting or self._closed:
            return
        self._wake.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._delay()):
                await self._wake.wait()

    def _delay(self) -> float | None:
        expiry = self._table.next_expiry
        if expiry is None:
            return None
        due = expiry if self._file is None else min(expiry, self._saved_at + _SAVE_CLOCK)
        now = self._clock()
        return max(min(due - now, inf if is_simulated() else _LOOK), self._retry_at - now) + _TICK

    async def _write_batch(self) -> None:
        """Apply the waiting writes to a batch, save it, and only then make it visible and answer the callers."""
        batch = self._table.begin(self._clock())
        answers: list[_Answer] = []
        while self._waiting and len(answers) < _MAX_BATCH:
            done, write = self._waiting.popleft()
            if not done.done():  # otherwise its caller was cancelled
                answers.append((done, _try(write, batch)))

        try:
            # While a value has a ttl, a batch without callers is sometimes saved even if it changes nothing. That
            # saves the clock, so that a crash does not make values live much longer.
            is_due = self._closed or batch.now >= self._saved_at + _SAVE_CLOCK
            needs_clock = is_due and not answers and self._table.next_expiry is not None
            if self._file is not None and (batch.changes or batch.marks or needs_clock):
                save = partial(self._file.write, batch.latest, batch.revision, batch.now, batch.marks.items())
                await self._threads.run(save)
                self._saved_at = batch.now
        except NoThread as error:
            # Nothing was written, so the store stays usable.
            self._retry_at = self._clock() + _RETRY
            self._answer([(done, (None, StoreError(f"{self!r} cannot write now: {error}"))) for done, _ in answers])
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

    def _fail(self, error: BaseException) -> StoreError:
        """Record that a write to the file has failed, and return the failure as a `StoreError`.

        All later calls raise that error too, unless the disk was full, in which case later writes may succeed.
        """
        if not isinstance(error, StoreError):
            error = StoreError(f"{self!r} was stopped during a write: {error!r}", executed="maybe")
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
    """Return the error for a call that comes after the store has failed. Such a call has had no effect."""
    return StoreError(str(failure), reason=failure.reason)


def _fenced[T](write: Callable[[Batch], T], fence: NamedToken, batch: Batch) -> T:
    batch.admit(*fence)
    return write(batch)


def _try(write: Callable[[Batch], Any], batch: Batch) -> _Outcome:
    try:
        return write(batch), None
    except BaseException as error:  # noqa: BLE001 - it is raised where the write is awaited
        return None, error
