"""When the changes of a member's copies are on its disk."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks, Threads, clock
from clusterkit.store.protocol.entries import Change, LogPosition, StoreEntry
from clusterkit.store.protocol.replica import Replica, ReplicaStatus

logger = logging.getLogger("clusterkit.store")

_IDLE = 10.0  # seconds that the thread waits for more work
_MANY = 1_000  # entries that would keep the loop too long


class Header(NamedTuple):
    """What is saved of a copy beside its entries.

    The ``changes`` since it was written last are saved too, because a copy must know which writes were done when it leads later.
    """

    promised: tuple[int, str]
    status: ReplicaStatus
    before: LogPosition
    """The last change before those."""
    changes: tuple[Change, ...]


class Disk(Protocol):
    """Where a member keeps its copies. The methods are called by one thread at a time."""

    id: str
    """Identifies what is on this disk: a new one has another id."""
    replica: str
    """The full replica id, which ends in "/" and `id`. It stays the same when another member opens the disk."""
    clock: float
    """The store's own time when it was last written."""

    def load(self) -> dict[int, Replica]:
        """Return the copies by partition, and forget them: they are read once."""

    def write(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> None:
        """Write entries by partition and key, None for a missing key, and headers. On disk as a whole when this returns."""

    def pack(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> Callable[[], object]:
        """Return the function that does what `write` does: packing few entries here is quicker than two threads in turn."""

    def close(self) -> None:
        """Release the files."""


class Journal:
    """Collects what has changed, and writes all of it in one transaction. Without a disk there is nothing to wait for.

    With a ``failure`` it is as after a failed write.
    """

    def __init__(self, disk: Disk | None, tasks: Tasks, failure: StoreError | None = None) -> None:
        self._disk = disk
        self._tasks = tasks
        self._threads = Threads(1, "clusterkit/store", idle=_IDLE)
        self._now = clock()
        self._offset = (disk.clock if disk is not None else 0.0) - self._now()
        self._entries: dict[tuple[int, str], StoreEntry | None] = {}
        self._copies: dict[int, Replica] = {}
        self._waiting: list[asyncio.Future[None]] = []
        self._writer: asyncio.Task[None] | None = None
        self.failure = failure
        """Why this member has stopped answering for its copies."""
        self._tips: dict[int, LogPosition] = {}  # the last changes that were written
        self.on_failure: Callable[[], object] = lambda: None

    def load(self) -> dict[int, Replica]:
        """Return the copies that are on the disk."""
        copies = self._disk.load() if self._disk is not None else {}
        self._tips = {part: replica.last for part, replica in copies.items()}
        return copies

    def now(self) -> float:
        """Return the time by which values expire. It continues from where the disk left it."""
        return self._now() + self._offset

    def check(self) -> None:
        """Raise `StoreError` if this member has stopped answering for its copies."""
        if self.failure is not None:
            raise _again(self.failure)

    def changed(self, part: int, replica: Replica, key: str = "") -> None:
        """Take note of a change: of a key, or only of what the copy says of itself."""
        if self._disk is None or self.failure is not None:
            return
        self._copies[part] = replica
        if key:
            self._entries[part, key] = replica.entries.get(key)

    def saved(self) -> "asyncio.Future[None] | None":
        """Return a future that is done when all changes so far are on disk; None if they are. It may raise `StoreError`."""
        if self._disk is None and self.failure is None:
            return None
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.failure is not None:
            _reject(done, self.failure)
            return done
        self._waiting.append(done)
        if self._writer is None:
            self._writer = self._tasks.spawn(self._write_all(), "disk")
        return done

    async def _write_all(self) -> None:
        assert self._disk is not None
        disk = self._disk
        try:
            while self._waiting:
                waiting, self._waiting = self._waiting, []
                entries, self._entries = self._entries, {}
                headers = {part: self._header(part, replica) for part, replica in self._copies.items()}
                self._copies.clear()
                try:
                    self.check()
                    if headers:
                        written = entries, headers, self.now()
                        is_long = len(entries) > _MANY
                        await self._threads.run(partial(disk.write, *written) if is_long else disk.pack(*written))
                except Exception as error:  # noqa: BLE001 - whatever it is, these changes are not on disk
                    self._fail(error, waiting)
                else:
                    for done in waiting:
                        if not done.done():
                            done.set_result(None)
        finally:
            self._writer = None

    def _header(self, part: int, replica: Replica) -> Header:
        before = self._tips.get(part, replica.oldest)
        if (changes := replica.since(before)) is None:
            before, changes = replica.oldest, list(replica.log)
        self._tips[part] = replica.last
        return Header(replica.promised, replica.status, before, tuple(changes))

    def _fail(self, error: Exception, waiting: "list[asyncio.Future[None]]") -> None:
        """Stand aside: after a failed write it is unknown what is on disk, so this member must not answer from memory."""
        if not isinstance(error, StoreError):
            error = StoreError(f"the copies of this node cannot be written: {error!r}")
        if self.failure is None:
            self.failure = error
            logger.error("this node holds no copies any more, until it is started again: %s", error)
            self.on_failure()
        for done in waiting:
            _reject(done, error)

    async def aclose(self) -> None:
        """Write what waits, and release the disk."""
        if self._disk is None:
            return
        if self.failure is None and (done := self.saved()) is not None:
            await asyncio.wait({done}, timeout=_IDLE)
        await self._threads.run(self._disk.close)
        self._threads.close()


def _again(failure: StoreError) -> StoreError:
    """Return the same error for another caller."""
    return StoreError(str(failure), reason=failure.reason, executed=failure.executed)


def _reject(done: "asyncio.Future[None]", failure: StoreError) -> None:
    if not done.done():
        done.set_exception(_again(failure))
        done.exception()  # somebody may have given up waiting
