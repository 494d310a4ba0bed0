"""The SQLite dialect: one WAL database that all workers of a machine open.

One thread writes, under the lock of `clusterkit.core.disk.writers`, and syncs before it answers. Two more threads read.
Blocking callers read and write in their own threads.

A thread has to reacquire the GIL after every step of a statement. That takes milliseconds while the event loop is busy,
and has no limit while another thread is in a long C call. A commit is therefore a single INSERT, which checks its own
guards, so SQLite's write lock is never held by a thread that waits for the GIL. The writers' lock can be held by such a
thread. If that lock stays taken for `_STALLED` seconds, the other processes write without it, and without checkpoints,
until it is free again.

Reading a few keys from the page cache is several times faster than switching to a thread, so the event loop does that
itself. After slow reads, which needed the disk or had large values, the threads take over for a while.

All connections are closed before a fork (see `clusterkit.core.disk.inherited`), and threads open them again when they
are needed.
"""

import asyncio
import os
import sqlite3
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, nullcontext, suppress
from functools import lru_cache, partial
from hashlib import sha256
from itertools import chain, takewhile
from math import inf
from pathlib import Path
from typing import Any, Self, TypeVar, cast

from clusterkit.base.system.forks import close_for_forks, give_up_in_children, no_fork
from clusterkit.core.disk.inherited import InheritedFileError, note_connection
from clusterkit.core.disk.mounts import check_mount
from clusterkit.core.disk.parameters import execute
from clusterkit.core.disk.sharing import close_to_others, share_log, share_with_writers
from clusterkit.core.disk.sqlite import (
    FileErrors,
    check_version,
    connect,
    find_fault,
    never_close,
    sync_commits,
)
from clusterkit.core.disk.wal_pin import WalPin, claim_log, has_foreign_log
from clusterkit.core.disk.writers import Busy, WriterLock
from clusterkit.errors import StoreError
from clusterkit.runtime import NoThread, Threads, entropy, environment, machine_time, now, until
from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.sql.dialect import LOAD, PIECE_PREFIX, CommitAttempt, Quick, Unavailable, check_schema
from clusterkit.services.store.sql.lane import MAX_BATCH
from clusterkit.services.store.sql.plan import Plan, Row, Snapshot
from clusterkit.services.store.sql.records import boot_id as _boot_id
from clusterkit.services.store.sql.sqlite_statements import parameters_of, run_shared
from clusterkit.services.store.sql.sqlite_tables import check_used, is_prepared, prepare

# The statements are made of constants. Keys and values are always parameters.
# ruff: noqa: S608

T = TypeVar("T")

_OLDEST = (3, 24, 0)  # the first version of SQLite with ON CONFLICT ... DO UPDATE
_READERS = 2
_IDLE = 5.0  # seconds after which an unused thread exits
_BUSY = 1.0  # seconds to wait for a program that does not take the writers' lock, such as the sqlite3 shell
_STALLED = 1.5  # seconds to wait for the writers' lock, before writing without it
_BLOCKING_WAIT = 0.5  # seconds after which a blocking caller leaves its write to the writer
_SLOW_READ, _VERY_SLOW_READ = 0.001, 0.05  # seconds
_ROWS_PER_READ = 32  # so many rows may take as long as a read of none
_MAX_SLOW_READS = 3  # in a row: a single one may only have waited for a processor
_PAUSE_FACTOR = 50  # the threads then read for this many times as long as the last read took
_CLOSE = 2.0  # seconds to wait for a running statement when the node closes
_PIECE = f"\0{PIECE_PREFIX}".encode()
_UPSERT = """
    INSERT INTO clusterkit_entry (key, value, version, expires) {}
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value"""
_PUT = _UPSERT.format("VALUES (?, ?, ?, ?)")
# A counter keeps its expiry time. This writes one page, and leaves the index alone.
_REPLACE_VALUE = "UPDATE clusterkit_entry SET value = ?, version = ? WHERE key = ? AND version = ? AND expires IS ?"
# How a connection commits. An unsynced commit is in the operating system's cache, and the next sync includes it.
_SYNCED = "PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 1000"
_UNSYNCED = "PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 1000"
_WITHOUT_LOCK = "PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0"
_ERRORS = FileErrors(
    name="a clusterkit database", raises=StoreError, when_damaged="stop all workers and restore a backup"
)


class SqliteDialect:
    """An open SQLite database; see `clusterkit.services.store.sql.dialect.Dialect`. Create it with `open`."""

    def __init__(self, path: Path) -> None:
        self.identity = ""
        self.device = 0
        self.local_host = ""
        self._path, self._name = path, str(path)
        self._wall_time = environment().wall_time

        self._writer = Threads(1, "clusterkit/database writer", idle=_IDLE)
        self._overtaker = Threads(1, "clusterkit/database writer without lock")
        self._readers = Threads(_READERS, "clusterkit/database reader", idle=_IDLE)

        self._connections: dict[sqlite3.Connection, str] = {}  # all that are open, and how each one commits
        self._idle: list[sqlite3.Connection] = []  # those that no thread uses
        self._guard = threading.RLock()  # guards these two and `_is_closed`; a signal handler may enter it again
        self._in_order = threading.Lock()  # keeps the writer behind a write without the lock that has begun
        self._lock: WriterLock | None = None
        self._blocking_lock: WriterLock | None = None  # another handle, for `commit_blocking`
        self._pin: WalPin | None = None

        # The connections with a fixed user, and how fast reads on the event loop have been.
        self._db: sqlite3.Connection | None = None  # the writer's
        self._quick: sqlite3.Connection | None = None  # the event loop's
        self._quick_in_use = threading.Lock()  # the event loop cannot wait for a fork, so it does not enter `no_fork`
        self._quick_after = 0.0  # in `machine_time`
        self._slow_reads = 0

        self._inode = 0
        self._stalled_at = inf  # in `machine_time`; finite while the writer waits for the writers' lock
        self._is_closed = False
        give_up_in_children(self)

    @classmethod
    async def open(cls, path: Path, timeout: float, *, creates: bool = True) -> Self:
        """Open a database, or with ``creates`` make a missing one. Raises `StoreError` and `Unavailable`."""
        self = cls(path)
        try:
            await self._writer.run(partial(self._explained, partial(self._open, entropy(16).hex(), timeout, creates)))
        except BaseException:
            await self.aclose()
            raise
        return self

    def _open(self, new_id: str, timeout: float, creates: bool) -> None:
        path = self._path
        check_version(_OLDEST, _ERRORS, path)
        if creates:
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o600))
        elif not path.exists():
            raise StoreError(f"the database {path} does not exist")

        check_mount(path)
        with claim_log(path, None) as descriptor:
            # Make sure that the file and its write-ahead log belong together, and that no other program owns the file.
            with no_fork:
                status = path.stat()
                self.device, self._inode = status.st_dev, status.st_ino  # a copy of the file is another database
                close_for_forks(self)
                if has_foreign_log(path, descriptor):
                    raise StoreError(
                        f"{path} was replaced, and the log of the former file would damage it. {_restore(path)}"
                    )
                if not creates:
                    check_used(self._writers_connection(), path)
                is_ready = is_prepared(self._writers_connection(), path)

            # Open the writers' lock. It is taken only if the file still has to be prepared.
            share_log(path)
            lock = self._lock = WriterLock(path)
            share_with_writers(lock.fileno(), lock.path, path)
            self._blocking_lock = WriterLock(path)
            if not is_ready:
                with lock.held(timeout), no_fork:
                    prepare(self._writers_connection(), path, new_id)

            with no_fork:
                db = self._writers_connection()
                version, database_id = db.execute("SELECT schema_version, id FROM clusterkit_meta").fetchall()[0]
                close_to_others(path)
                share_log(path)
                self._pin = WalPin(path)
                self._connect_quick()

        check_schema(version, path)
        # The inode distinguishes a copy of the file, and the boot id another machine or a restart of this one.
        self.identity = f"sqlite-{_digest(f'{database_id} {self._inode}')[:12]}-{_digest(_boot_id())[:4]}"

    def _writers_connection(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = self._connect()
        return self._db

    def _connect_quick(self) -> None:
        db = self._connect()
        db.execute("PRAGMA busy_timeout = 0")
        with self._guard:
            if self._quick is None and not self._is_closed:
                self._quick = db
                return
            del self._connections[db]
            db.close()

    def _connect(self) -> sqlite3.Connection:
        self._check_file()
        # The text of a statement depends on the size of its batch, so there are many to cache.
        db = connect(self._path, "mode=rw", timeout=_BUSY, cached_statements=2 * MAX_BATCH)
        try:
            sync_commits(db)
            db.create_function("in_slots", 2, lambda key, slots: sha256(key).digest()[0] in slots)
            db.execute("PRAGMA temp_store = MEMORY")
            db.execute(f"PRAGMA journal_size_limit = {64 << 20}")
            share_log(self._path)  # the log is a new file if a fork has closed the last connection
            if self._pin is not None and self._pin.is_fragile and not self._connections:
                self._pin.follow()
        except BaseException:
            db.close()
            raise
        with self._guard:
            self._connections[db] = _SYNCED
        return db

    # -- reading

    async def query(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement that reads."""
        if (rows := self.query_at_once(sql, arguments)) is not None:
            return rows
        return await self._run(self._readers, partial(self._query_for_loop, sql, arguments))

    async def _run(self, threads: Threads, work: Callable[[], T]) -> T:
        try:
            return await threads.run(partial(self._explained, work))
        except NoThread as error:
            raise Unavailable(str(error)) from error

    def query_at_once(self, sql: str, arguments: Sequence[Any]) -> list[Any] | None:
        """Run a statement that reads on the event loop, or return None if it needs `query`."""
        if (sql is LOAD or type(sql) is Quick) and not self._is_closed and machine_time() >= self._quick_after:
            with suppress(sqlite3.Error):  # a thread retries it, and either waits for the lock or reports the error
                return self._query_on_loop(sql, arguments)
        return None

    def _query_for_loop(self, sql: str, arguments: Sequence[Any]) -> list[Any]:
        if self._quick is None and not self._is_closed:
            self._pooled(lambda _: self._connect_quick())  # the pool keeps the database from closing meanwhile
        return self._query(sql, arguments)

    def query_blocking(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]] | None:
        """Run a statement that reads in the calling thread. Return None after any failure, which `query` can explain."""
        if not self._is_closed:  # a forked child must not touch the locks of its parent
            try:
                return self._query(sql, arguments)
            except (sqlite3.Error, OSError, StoreError, Unavailable, InheritedFileError) as error:
                if isinstance(error, TimeoutError):  # from a signal handler of the caller
                    raise
        return None

    def _query_on_loop(self, sql: str, arguments: Sequence[Any]) -> list[Any] | None:
        """Run a statement on the event loop's own connection.

        Return None if that connection is not open, or the statement takes too long, as it does when each row has to
        wait for the GIL.
        """
        with self._quick_in_use:
            if self._quick is None:
                return None
            began = machine_time()
            with closing(run_shared(self._quick, sql, arguments, self._wall_time())) as cursor:
                rows = list(takewhile(lambda _: machine_time() < began + _VERY_SLOW_READ, cursor))
        taken, is_cut = (ended := machine_time()) - began, ended >= began + _VERY_SLOW_READ
        self._slow_reads = self._slow_reads + 1 if taken > _SLOW_READ * (1 + len(rows) / _ROWS_PER_READ) else 0
        if self._slow_reads >= _MAX_SLOW_READS or is_cut:
            self._quick_after = began + taken * _PAUSE_FACTOR
        return None if is_cut else rows

    def _query(self, sql: str, arguments: Sequence[Any]) -> list[Any]:
        return self._pooled(lambda db: run_shared(db, sql, arguments, self._wall_time()).fetchall())

    def _pooled(self, work: Callable[[sqlite3.Connection], T], mode: str = "") -> T:
        """Run work with a connection that no other thread uses. ``mode`` says how it commits, if it does."""
        with no_fork:
            with self._guard:
                if self._is_closed:
                    raise Unavailable("it is closed")
                db = self._idle.pop() if self._idle else None
            if db is None:
                db = self._connect()
            try:
                if mode:
                    self._set_mode(db, mode)
                if self.has_fragile_locks:
                    self._renew_locks()
                return work(db)
            finally:
                with self._guard:
                    self._idle.append(db)
                if self._is_closed:
                    self._close_idle()

    def _set_mode(self, db: sqlite3.Connection, mode: str) -> None:
        if self._connections[db] is not mode:
            self._connections[db] = ""  # unknown, if an interrupt comes now
            db.executescript(mode)
            self._connections[db] = mode

    # -- writing

    async def execute(self, sql: str, *arguments: Any) -> None:
        """Run a statement that writes."""
        await self.write(lambda db: run_shared(db, sql, arguments, self._wall_time()).rowcount)

    async def commit(self, plan: Plan, attempt: CommitAttempt) -> bool:
        """Apply a plan if its guards hold."""
        logged = not all(_PIECE in change.key for change in plan.changes)
        return await self.write(partial(self._apply, plan, attempt, logged=logged))

    def commit_blocking(
        self,
        keys: Collection[str],
        decide: Callable[[Snapshot], Plan],
        attempt: CommitAttempt,
        *,
        synced: bool,
        logged: bool,
    ) -> Plan | None:
        """Read ``keys``, commit the plan that ``decide`` makes from their rows, and return that plan.

        The writers' lock is held throughout. This method runs in the calling thread, and only one thread may call it at
        a time. It returns None if nothing was written, for a reason that `commit` can overcome or explain. Raises
        `StoreError` if the outcome is unknown.
        """

        def locked(db: sqlite3.Connection) -> Plan | None:
            assert self._blocking_lock is not None
            try:
                self._blocking_lock.acquire(_BLOCKING_WAIT)
                rows = {}
                if keys:
                    for row in db.execute(_select(len(keys)), [bytearray(key.encode()) for key in keys]).fetchall():
                        rows[row[0].decode()] = from_fields(Row, row[1:])
                plan = decide(from_fields(Snapshot, (rows, (), self._wall_time())))
                return plan if not plan.changes or self._apply(plan, attempt, db, logged=logged) else None
            finally:
                self._blocking_lock.release()

        try:
            self._check_file()
            return None if self._is_stalled() else self._pooled(locked, _SYNCED if synced else _UNSYNCED)
        except StoreError, Unavailable, Busy:
            return None
        except TimeoutError:  # from a signal handler of the caller
            raise
        except (sqlite3.Error, OSError) as error:
            if attempt.abandon():
                return None
            raise _ERRORS.translate(self._path, error, "maybe") from error

    async def write(self, work: Callable[[sqlite3.Connection], T], *, synced: bool = True) -> T:
        """Run work in a thread that may write. A transaction of several statements holds SQLite's lock between them."""

        def locked() -> T:
            if self._lock is None or self._lock.fileno() < 0:
                raise Unavailable("it is closed")
            self._check_file()
            try:
                self._stalled_at = machine_time() + _STALLED
                self._lock.acquire()  # the caller has the deadline: a blocking lock is quicker and fairer
                self._stalled_at = inf
                with self._in_order, no_fork:
                    if not self._is_closed:
                        db = self._writers_connection()
                        self._renew_locks()
                        self._set_mode(db, _SYNCED if synced else _UNSYNCED)
                        return work(db) if claim.acquire(blocking=False) else cast("T", None)
            finally:
                self._stalled_at = inf
                self._lock.release()
            raise Unavailable("it is closed")

        def overtake() -> T:
            self._check_file()
            with self._in_order:
                return self._pooled(work, _WITHOUT_LOCK)

        timer: asyncio.TimerHandle

        def look() -> None:
            nonlocal timer
            if self._is_stalled() and claim.acquire(blocking=False):
                limit.reschedule(0)
            else:
                timer = loop.call_later(_STALLED / 10, look)

        claim, loop = threading.Lock(), asyncio.get_running_loop()  # whichever thread gets the claim does the work
        if not self._is_stalled():
            timer = loop.call_later(_STALLED, look)
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as limit:
                        return await self._run(self._writer, locked)
            finally:
                timer.cancel()
        return await self._run(self._overtaker, overtake)

    @property
    def has_fragile_locks(self) -> bool:
        """Whether the process can lose its locks on the file. Statements that are not `Quick` take them again."""
        return self._pin is not None and self._pin.is_fragile

    def _is_stalled(self) -> bool:
        return machine_time() >= self._stalled_at

    def _apply(self, plan: Plan, attempt: CommitAttempt, db: sqlite3.Connection, *, logged: bool) -> bool:
        time = self._wall_time()
        if time >= plan.valid_until or not attempt.begin():
            return False
        try:
            attempt.is_rolled_back = not _run_commit(db, plan, time, is_logged=logged)
        except sqlite3.IntegrityError:  # one of the requests was applied before
            attempt.is_rolled_back = True
        except sqlite3.Error as error:
            attempt.is_rolled_back = find_fault(error) in ("in use", "full")
            raise
        return not attempt.is_rolled_back

    def _check_file(self) -> None:
        """Refuse to use a file that was removed or replaced, because the next start would not find what is written."""
        try:
            if os.stat(self._name).st_ino == self._inode:  # noqa: PTH116 - twice as fast
                return
        except FileNotFoundError:
            pass
        raise StoreError(f"{self._path} was removed or replaced while it was in use. {_restore(self._path)}")

    def _renew_locks(self) -> None:
        """Take SQLite's file locks again, on systems where locks do not belong to a descriptor and so can be lost.

        Raises `StoreError` if another process has removed the write-ahead log meanwhile, and `Unavailable` if another
        program has locked the file.
        """
        try:
            if self._pin is None or not self._pin.is_fragile or not self._connections or self._pin.renew():
                return
        except (BlockingIOError, PermissionError) as error:
            raise Unavailable(f"another program has locked {self._path}") from error
        raise StoreError(
            f"this process has lost SQLite's locks on {self._path}, as happens when it copies or reads that file itself."
            " The file is intact: restart the process, and make backups with `clusterkit store export`"
        )

    def obstacle(self) -> str:
        """Name the process that holds the write lock, if this one waits for it."""
        return self._lock.describe_holder() if self._lock is not None and self._stalled_at < inf else ""

    def _explained(self, work: Callable[[], T]) -> T:
        try:
            return work()
        except TimeoutError as error:
            raise Unavailable(str(error)) from error
        except (sqlite3.Error, OSError, InheritedFileError) as error:
            if isinstance(error, sqlite3.Error) and find_fault(error) == "in use":
                raise Unavailable(f"another program has locked {self._path}") from error
            raise _ERRORS.translate(self._path, error) from error

    # -- closing

    async def aclose(self) -> None:
        """Close the database. A writer that is busy, or waits for a suspended process, closes it afterwards."""
        with self._guard:
            self._is_closed = True
        try:
            with suppress(TimeoutError):
                await until(now() + _CLOSE, self._writer.run(self._close, always=True))
        finally:
            self._writer.close()
            self._readers.close()

    def _close(self) -> None:
        with no_fork:
            if self._pin is not None and not self._connections and self._lock is not None and self._lock.fileno() >= 0:
                with suppress(sqlite3.Error, OSError, StoreError):  # after a fork: only a connection removes the log
                    self._writers_connection()
            self._pool_all()
            self._close_idle()
        if self._lock is not None:
            self._lock.close()

    def _pool_all(self) -> None:
        with self._quick_in_use, self._guard:
            self._idle += filter(None, (self._db, self._quick))
            self._db = self._quick = None

    def _spare_foreign_log(self) -> None:
        """Leave the idle connections open forever if another process has removed the write-ahead log that they use.

        Other processes may have begun a new log at the same path, and closing these connections could remove it.
        """
        with suppress(Unavailable, StoreError, OSError):
            self._renew_locks()
        while self._idle and self._pin is not None and self._pin.is_lost:
            never_close(db := self._idle.pop())
            del self._connections[db]

    def _close_pool(self) -> None:
        while self._idle:
            db = self._idle.pop()
            del self._connections[db]
            db.close()

    def _close_idle(self) -> None:
        with self._guard:
            self._spare_foreign_log()
            is_last = len(self._idle) == len(self._connections)
            with self._pin.released() if is_last and self._pin is not None else nullcontext():
                self._close_pool()
            if is_last and self._blocking_lock is not None:  # it is only used together with a connection
                self._blocking_lock.close()

    def close_for_fork(self) -> None:
        """Close the connections before a fork, but keep the `WalPin` that protects the write-ahead log."""
        if self._quick_in_use.acquire(timeout=_BUSY):  # a signal handler may be forking in the middle of a read
            self._quick_in_use.release()
            self._pool_all()
            with self._guard, suppress(sqlite3.Error):
                self._spare_foreign_log()
                self._close_pool()

    def reopen(self) -> None:
        """Do nothing: a program often forks several times in a row."""

    def give_up(self) -> None:
        """Mark the database as closed in a forked child, without closing the connections that are left."""
        self._is_closed = True
        for db in self._connections:
            never_close(db)
            note_connection((self.device, self._inode))
        self._connections, self._idle, self._db, self._quick, self._pin = {}, [], None, None, None


@lru_cache(MAX_BATCH)
def _select(keys: int) -> str:
    """Return the statement that reads some keys. IN would build a temporary table first."""
    return " UNION ALL ".join(["SELECT key, value, version, expires FROM clusterkit_entry WHERE key = ?"] * keys)


def _run_commit(db: sqlite3.Connection, plan: Plan, time: float, *, is_logged: bool) -> bool:
    """Write the changes of a plan, and return whether its guards held. Deletions always go through the change log."""
    changes, guards = plan.changes, plan.guards
    key, value, request, expires, _ = changes[0]
    if not is_logged and len(changes) == 1 and value is not None:  # shorter statements for the commonest writes
        row = [bytearray(key), bytearray(value), bytearray(request), expires]
        if not guards:
            return db.execute(_PUT, row).rowcount > 0
        if len(guards) == 1 and (version := guards.get(key)):
            row = [row[1], row[2], row[0], bytearray(version), expires]
            if db.execute(_REPLACE_VALUE, row).rowcount:
                return True
    statement = _insert(len(changes), len(guards), is_logged or None in [change.value for change in changes])
    return execute(db, statement, parameters_of(chain((time,), *changes, *guards.items()))).rowcount > 0


@lru_cache(2 * MAX_BATCH)
def _insert(rows: int, guards: int, is_logged: bool) -> str:
    """Return the statement of a commit. Its parameters are the time, the changes and the guards."""
    source = f"SELECT ? AS written, * FROM (VALUES {', '.join(['(?, ?, ?, ?, ?)'] * rows)})"
    if guards:  # an empty version is `ANY_VERSION`
        source += f""" WHERE NOT EXISTS (
            SELECT 1 FROM (VALUES {", ".join(["(?, ?)"] * guards)}) AS guard
            LEFT JOIN clusterkit_entry ON key = guard.column1
            WHERE CASE guard.column2 WHEN x'' THEN key IS NULL ELSE version IS NOT guard.column2 END)"""
    if is_logged:
        return f"INSERT INTO clusterkit_change (written, key, value, request, expires, expired) {source}"
    return _UPSERT.format(f"SELECT column1, column2, column3, column4 FROM ({source}) WHERE true")


def _restore(path: Path) -> str:
    return (
        f"Stop all workers. To continue with a backup, delete {path}-wal and {path}-shm before you start any. To"
        " continue with the former file, put it back and keep those two, which have its latest writes"
    )


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()
