"""Writes a member's replicas to its disk, in a thread, one transaction at a time."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Protocol

from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks, Threads, clock
from clusterkit.store.protocol.entries import StoreEntry
from clusterkit.store.protocol.events import Header, Save
from clusterkit.store.protocol.replica import Replica

_IDLE = 10.0  # seconds that the thread waits for more work
_CLOSE_TIMEOUT = 10.0  # seconds for the last transactions
_MANY = 1_000  # entries that would block the loop for too long while they are packed


class Disk(Protocol):
    """Where a member keeps its replicas. The methods are called by one thread at a time."""

    replica: str
    """The replica id. It stays the same when another member opens the disk, and a new disk has another one."""
    clock: float
    """The store's own time when the disk was opened."""

    def load(self) -> dict[int, Replica]:
        """Return the replicas by partition, and forget them: they are read once."""

    def write(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> None:
        """Write entries by partition and key, None for a missing key, and headers. All is on disk when this returns."""

    def pack(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> Callable[[], object]:
        """Return the function that does what `write` does. Packing a few entries on the loop is quicker than in the thread."""

    def close(self) -> None:
        """Release the files."""


class Journal:
    """Carries out `Save` effects. ``on_saved`` is called after each, with None or with the error.

    After an error it is unknown what is on disk, so nothing more may be written.
    """

    def __init__(self, disk: Disk, tasks: Tasks, on_saved: Callable[[StoreError | None], object]) -> None:
        self.offset = disk.clock - clock()()
        """The store's time, by which values expire, minus the loop's time."""
        self._disk = disk
        self._tasks = tasks
        self._on_saved = on_saved
        self._threads = Threads(1, "clusterkit/store", idle=_IDLE)
        self._now = clock()
        self._next: Save | None = None
        self._writer: asyncio.Task[None] | None = None

    def save(self, save: Save) -> None:
        """Begin a transaction. The previous one must have been reported."""
        self._next = save
        if self._writer is None:
            self._writer = self._tasks.spawn(self._write_all(), "disk")

    async def _write_all(self) -> None:
        disk = self._disk
        try:
            while (save := self._next) is not None:
                self._next = None
                written = save.entries, save.headers, self._now() + self.offset
                try:
                    is_long = len(save.entries) > _MANY
                    await self._threads.run(partial(disk.write, *written) if is_long else disk.pack(*written))
                except StoreError as error:
                    self._on_saved(error)
                except Exception as error:  # noqa: BLE001 - whatever it is, these changes are not on disk
                    self._on_saved(StoreError(f"the replicas of this node cannot be written: {error!r}"))
                else:
                    self._on_saved(None)
        finally:
            self._writer = None

    async def aclose(self) -> None:
        """Finish writing, and release the disk."""
        if self._writer is not None:
            await asyncio.wait({self._writer}, timeout=_CLOSE_TIMEOUT)
        await self._threads.run(self._disk.close)
        self._threads.close()
