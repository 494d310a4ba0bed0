"""Writes a member's replicas to its disk, in a thread, one transaction at a time.

After deletes, it lets the file free its space once the member has written little for two seconds, or when it closes.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Protocol

from clusterkit.base.text import span
from clusterkit.errors import ClusterError, StoreError
from clusterkit.runtime import NoThread, Tasks, Threads, clock, in_thread, is_simulated, until, waking_clock
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.store.protocol.entries import StoreEntry
from clusterkit.services.store.protocol.events import Header, Save
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.replication.replica_file import ReplicaFile

logger = logging.getLogger("clusterkit.store")

_IDLE = 10.0  # seconds that the thread waits for more work
_CLOSE_TIMEOUT = 10.0  # seconds for the last transactions
_TIDY_DELAY = 2.0  # seconds
_HANGING, _REPEAT = 5.0, 60.0  # seconds of one transaction until it is reported, and between two reports
_LEAP = 2.0  # seconds by which one transaction may raise what is usual, so that a long hang does not hide the next
_RETRY = 0.1  # seconds until a thread is asked for again
_MANY = 1_000  # entries that would block the loop for too long while they are packed


class Disk(Protocol):
    """Where a member keeps its replicas. The methods are called by one thread at a time."""

    replica: str
    """The replica id. It stays the same when another member opens the disk, and a new disk has a new id."""
    clock: float
    """The store's own time when the disk was opened."""

    def load(self) -> dict[int, Replica]:
        """Return the replicas by partition. The disk drops its reference to them, so they can be loaded only once."""

    def write(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> None:
        """Write ``entries`` by partition and key, and ``headers``. Everything is on disk when this returns.

        An entry is None if its key is missing.
        """

    def pack(
        self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], clock: float
    ) -> Callable[[], object]:
        """Return the function that does what `write` does. Packing a few entries on the loop is quicker than in the thread."""

    def close(self) -> None:
        """Release the files. May be called twice."""


class Journal:
    """Carries out `Save` effects. ``on_saved`` is called after each save, with None or with the error.

    After an error it is unknown what is on disk, so nothing more may be written.
    """

    def __init__(self, disk: Disk, tasks: Tasks, on_saved: Callable[[StoreError | None], object]) -> None:
        self._waking = waking_clock()
        self.offset = disk.clock - self._waking()
        """The store's time, by which values expire, minus the time of `waking_clock`."""

        self._disk = disk
        self._tasks = tasks
        self._on_saved = on_saved
        self._threads = Threads(1, "clusterkit/store", idle=_IDLE)
        self._now = clock()
        self._loop = asyncio.get_running_loop()
        self._context = tasks.context.copy()
        self._is_simulated = is_simulated()

        # One transaction runs at a time. A flush or a tidying is a transaction too, but its success is not reported.
        self._idle = asyncio.Event()
        self._idle.set()
        self._needs_flush = self._is_flushing = self._is_closed = False
        self._waiting: Save | None = None  # for the end of a flush
        self._file = disk if isinstance(disk, ReplicaFile) else None  # None once it must not be tidied

        self._tidy_timer = ResettableTimer(self._loop)
        self._retry_timer = ResettableTimer(self._loop)  # set while a transaction waits for a thread
        self._watch_timer = ResettableTimer(self._loop)

        # How long transactions take, by which a hanging disk is recognized.
        self._began = 0.0  # when the running transaction began
        self._is_writing = False  # the thread clears it, because a blocked loop learns of the end only later
        self.usual = 0.0
        """The seconds that the slowest recent transactions have taken."""

        self._plan_tidying()

    @property
    def busy_for(self) -> float:
        """The seconds that the running transaction has taken so far; 0 if there is none."""
        return self._now() - self._began if self._is_writing else 0.0

    @property
    def delay(self) -> str:
        """A message that says how long the running transaction has hung and what to do; empty if none hangs."""
        if (seconds := self.busy_for) < _HANGING:
            return ""
        remedy = "the system allows no more threads" if self._retry_timer.is_set else "check that disk"
        return f"it has been waiting for {span(seconds)}: {remedy}"

    def _watch(self, *, was_slow: bool = False) -> None:
        """Log a warning if the running transaction hangs.

        The timer that calls this runs only while there are writes, and is not set again for each of them.
        """
        delay = self.delay if was_slow else ""  # after a blocked loop, the thread may just have got the GIL back
        if delay:
            logger.warning("the disk of replica %s has not finished a write; %s", self._disk.replica, delay)
        if not self._idle.is_set():
            watch = partial(self._watch, was_slow=self.busy_for > _HANGING / 2)
            self._watch_timer.call_later(_REPEAT if delay else 1.0, watch, context=self._context)

    def save(self, save: Save) -> None:
        """Begin a transaction, whose end is reported to ``on_saved`` later. The previous save must have ended."""
        if self._is_flushing:
            self._waiting = save
        else:
            self._begin(save)

    def flush(self) -> None:
        """Make sure that another transaction follows, even without changes, so that the file saves its new marks.

        Only a failure of that transaction is reported.
        """
        self._needs_flush = True
        if self._idle.is_set():
            self._is_flushing = True
            self._begin(Save({}, {}))

    def _plan_tidying(self) -> None:
        if not self._tidy_timer.is_set and self._file is not None and self._file.is_untidy:
            self._tidy_timer.call_later(_TIDY_DELAY, self._tidy, context=self._context)

    def _tidy(self) -> None:
        """Start shrinking the file, unless a transaction is running.

        The end of a running transaction schedules another attempt.
        """
        if self._file is not None and self._idle.is_set():
            self._is_flushing = True
            self._begin(partial(self._file.tidy, self._waking() + self.offset))

    def _begin(self, work: Save | Callable[[], object]) -> None:
        self._idle.clear()
        self._began = self._now()
        self._is_writing = True
        if not self._watch_timer.is_set:
            self._watch_timer.call_later(_HANGING - 1.0, self._watch, context=self._context)
        try:
            transaction = self._transaction(work) if isinstance(work, Save) else work
            if self._is_simulated:
                self._tasks.spawn(self._simulate(transaction), "disk")
            else:  # a task that awaited the thread would add two loop iterations to every write
                self._start(transaction)
        except Exception as error:  # noqa: BLE001 - whatever it is, these changes are not on disk
            self._loop.call_soon(self._ended, error, context=self._context)

    def _start(self, transaction: Callable[[], object]) -> None:
        try:
            self._threads.start(partial(self._write, transaction))
        except NoThread:  # to the protocol, this is a slow disk
            self._retry_timer.call_later(_RETRY, self._start, transaction, context=self._context)

    def _transaction(self, save: Save) -> Callable[[], object]:
        self._needs_flush = False
        disk, written = self._disk, (save.entries, save.headers, self._waking() + self.offset)
        return partial(disk.write, *written) if len(save.entries) > _MANY else disk.pack(*written)

    def _write(self, transaction: Callable[[], object]) -> None:
        """Run a transaction in the thread, and tell the loop of its end."""
        error = _error_of(transaction)
        self._is_writing = False
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._ended, error, context=self._context)

    async def _simulate(self, transaction: Callable[[], object]) -> None:
        self._ended(await in_thread(partial(_error_of, transaction)))

    def _ended(self, error: Exception | None) -> None:
        self._is_writing = False
        took = min(self._now() - self._began, _LEAP + 3 * self.usual)
        self.usual = max(took, 0.9 * self.usual)
        self._idle.set()
        if error is not None and not isinstance(error, StoreError):
            error = StoreError(f"the replicas of this node cannot be written: {error!r}")
        if error is not None:
            self._file = None
        self._plan_tidying()
        was_flush, self._is_flushing = self._is_flushing, False
        waiting, self._waiting = self._waiting, None
        if error is not None or not was_flush:
            self._on_saved(error)
        if error is None and not self._is_closed:
            if waiting is not None:
                self._begin(waiting)
            elif self._needs_flush:
                self.flush()

    async def aclose(self) -> None:
        """Finish writing, and release the disk. If this is cancelled, the disk is released after the running write."""
        try:
            await self._close()
        except asyncio.CancelledError:  # the next holder of the state directory needs the lock of the file
            self._release_soon()
            raise
        finally:
            self._threads.close()

    def _release_soon(self) -> None:
        release = partial(_error_of, self._disk.close)
        if not self._is_simulated:
            with suppress(NoThread):  # then nothing is being written
                self._threads.start(release)
                return
        release()

    async def _close(self) -> None:
        deadline = self._now() + _CLOSE_TIMEOUT
        try:
            with suppress(TimeoutError):
                while not self._idle.is_set():  # reporting one transaction may have begun the next
                    await until(deadline, self._idle.wait())
        finally:
            self._is_closed = True
            self._on_saved = lambda _: None  # a transaction that is still running must not begin another one
            file, self._file = self._file, None
            for timer in (self._tidy_timer, self._retry_timer, self._watch_timer):
                timer.cancel()
        if file is not None and file.is_untidy and self._idle.is_set():
            await self._threads.run_or_here(partial(_tidy_and_close, file, self._waking() + self.offset))
        else:
            await self._threads.run_or_here(self._disk.close)


def _tidy_and_close(file: ReplicaFile, clock: float) -> None:
    with closing(file), suppress(ClusterError):  # no data depends on it
        file.tidy(clock, is_closing=True)


def _error_of(work: Callable[[], object]) -> Exception | None:
    try:
        work()
    except Exception as error:  # noqa: BLE001 - whatever it is, these changes are not on disk
        return error
    return None
