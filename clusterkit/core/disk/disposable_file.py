"""A SQLite file of bounded size that the processes of a machine share, and that any of them may throw away.

Rules:

- Nothing is synced. So the file names its *owner*, a string that changes when the machine restarts, and a file of
  another owner is thrown away. So is a file with another header: a later format has to take another file name.
- Before each statement, a connection checks that the path still leads to the file that it has open. That is how all
  processes agree on a new file. A writer checks the log too, and a new connection also the index of the log.
- Connecting, throwing away and checkpoints happen under the lock of `clusterkit.core.disk.writers`. Other statements
  are transactions of their own and do not take it, so no lock is held while a thread waits for the GIL.
- SQLite refuses to grow the file beyond its share of the size. A writer that finds the log too long restarts it first.

All functions block, and any thread may call them.
"""

import errno
import logging
import os
import shutil
import sqlite3
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple, TypeAlias, TypeVar

from clusterkit.base.contexts import contextmanager
from clusterkit.base.system.forks import close_for_forks, give_up_in_children, no_fork
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.disk.inherited import InheritedFileError, id_of, note_connection
from clusterkit.core.disk.sharing import share_log, share_with_writers
from clusterkit.core.disk.sqlite import WRITE_TIMEOUT, FileErrors, connect, find_fault, never_close, transaction
from clusterkit.core.disk.wal_pin import WalPin
from clusterkit.core.disk.writers import Busy, WriterLock
from clusterkit.errors import StoreError
from clusterkit.runtime import machine_time

T = TypeVar("T")
Work: TypeAlias = Callable[[sqlite3.Connection], T]

logger = logging.getLogger("clusterkit.store")

PAGE = 4_096  # bytes
_APPLICATION, _FORMAT = 0x636B6470, 1
_FILE_SHARE, _LOG_SHARE = 0.8, 0.1  # of the size; the rest is for the index of the log, and for writes under way
_MIN_PAGES, _MAX_LOG_PAGES = 16, 1_000
_SPARE_PAGES = 8  # for making room, because a deletion may split a page of an index
_WAIT_MS = 250  # for the readers during one checkpoint, and for a process that is closing the file
_CLOSER_TIMEOUT = 0.5  # seconds between the removal of the log by the last user of the file, and its unlocking
_READER_TIMEOUT = 3.0  # seconds for which a reader may keep the log from restarting
_FIRST_PAUSE, _LAST_PAUSE = 0.00002, 0.002  # seconds. SQLite's own pauses begin at the time of twenty writes
_MAX_RENEWALS = 2  # for one statement
_WARNING_INTERVAL = 60.0  # seconds
_NEARLY_FULL = 1 << 20  # free bytes of a disk
_NO_LOG, _REMOVED = "its log was removed", "it is removed again and again"
_ERRORS = FileErrors(name="a file of disposable data", raises=StoreError, when_damaged="check the disk")


class Unfit(Exception):
    """The file has to be thrown away. The message says why."""


class _Replaced(OSError):
    """Somebody else has removed the file. That may happen any number of times."""


class _Connection(NamedTuple):
    db: sqlite3.Connection
    pin: WalPin
    inode: int
    log_inode: int

    def close(self) -> None:
        with suppress(sqlite3.Error), self.pin.released():
            self.db.close()


class DisposableFile:
    """The file at ``path``, which takes at most about ``size`` bytes with its log.

    ``schema`` has the statements that create its tables. The users who may write the file ``database`` may also write
    this file.
    """

    def __init__(self, path: Path, size: int, schema: tuple[str, ...], owner: str, database: Path) -> None:
        self.path = path
        self.log_pages = min(max(int(size * _LOG_SHARE) // PAGE, _MIN_PAGES), _MAX_LOG_PAGES)
        self._pages = max(int(size * _FILE_SHARE) // PAGE, _MIN_PAGES)
        self._schema, self._owner, self._database = schema, owner, database
        self._name, self._log, self._index = (os.fsencode(f"{path}{suffix}") for suffix in ("", "-wal", "-shm"))
        self._size = 0  # of the file, before the last statement
        self._idle: list[_Connection] = []
        self._warnings = WarningLimit(interval=_WARNING_INTERVAL)
        self._has_connected = self._is_closed = False
        give_up_in_children(self)
        close_for_forks(self)

    @property
    def is_half_full(self) -> bool:
        """Whether the file plus a full log would take more than half of the pages that the file may have."""
        return self._size // PAGE + self.log_pages > self._pages // 2

    def run(self, work: Work[T], make_room: Work[bool] | None = None) -> T:
        """Run ``work`` on a connection, and return its result. Raises `StoreError`.

        ``work`` is repeated if the file was busy or had to be thrown away, so it must change nothing when it fails. If
        ``work`` writes, also pass ``make_room``: a function that removes some rows, or returns False if there are no
        rows.
        """
        began, renewals = 0.0, 0
        while True:
            try:
                with no_fork:
                    return self._try(work, make_room)
            except (Unfit, sqlite3.Error, OSError, InheritedFileError) as error:
                if isinstance(error, TimeoutError) and not isinstance(error, Busy):  # from a signal handler
                    raise
                began = began or machine_time()
                waited = machine_time() - began
                if _is_busy(error) and waited < WRITE_TIMEOUT:
                    threading.Event().wait(min(_FIRST_PAUSE + waited / 4, _LAST_PAUSE))
                elif _is_unfit(error) and renewals < _MAX_RENEWALS:
                    renewals += 1
                else:
                    raise self._explain(error) from error

    def _try(self, work: Work[T], make_room: Work[bool] | None) -> T:
        """Run ``work`` once, on an idle connection or a new one."""
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()

        # Another process may have thrown the file away, while this connection still has it open.
        try:
            inode, self._size = _look(self._name)
            if inode != connection.inode:
                raise Unfit("it was removed")
            result = work(connection.db) if make_room is None else self._write(connection, work, make_room)
        except BaseException as error:
            if _is_unfit(error):
                self._give_up_file(connection, str(error))
            else:
                self._idle.append(connection)
            raise
        else:
            self._idle.append(connection)
            return result
        finally:
            # `close` may have run while this connection was in use.
            if self._is_closed:
                self._close_idle()

    def _write(self, connection: _Connection, work: Work[T], make_room: Work[bool]) -> T:
        while True:
            if self._has_long_log(connection):
                self._restart_log(connection)
            try:
                return work(connection.db)
            except sqlite3.OperationalError as error:
                if find_fault(error) != "full" or not self._with_spare(connection.db, make_room):
                    raise

    def _with_spare(self, db: sqlite3.Connection, make_room: Work[bool]) -> bool:
        db.execute(f"PRAGMA max_page_count = {self._pages + _SPARE_PAGES}").fetchall()
        try:
            return make_room(db)
        finally:
            db.execute(f"PRAGMA max_page_count = {self._pages}").fetchall()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with closing(WriterLock(self.path)) as lock:  # opened each time, because it may have been deleted too
            share_with_writers(lock.fileno(), lock.path, self._database)
            with lock.held(WRITE_TIMEOUT):
                yield

    # -- the log

    def _restart_log(self, connection: _Connection) -> None:
        """Bring the log down to its limit. Each checkpoint follows a write: `clusterkit.core.disk.writers` says why."""
        with self._locked():
            db, deadline = connection.db, machine_time() + _READER_TIMEOUT
            db.execute(f"PRAGMA busy_timeout = {_WAIT_MS}")
            try:
                while self._has_long_log(connection):
                    db.execute(f"PRAGMA user_version = {_FORMAT}")  # the first write after a checkpoint cuts the log
                    if self._has_long_log(connection):
                        [(is_held, _, _)] = db.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
                        if is_held and machine_time() > deadline:
                            raise Unfit("a reader keeps its log from being reused")
            finally:
                db.execute("PRAGMA busy_timeout = 0")

    def _has_long_log(self, connection: _Connection) -> bool:
        inode, size = _look(self._log)
        if inode != connection.log_inode or not inode:
            raise Unfit(_NO_LOG)
        return size > self.log_pages * PAGE

    # -- opening

    def _connect(self) -> _Connection:
        with self._locked():
            try:
                connection = self._open()
            except FileNotFoundError as error:
                raise _Replaced(_REMOVED) from error
            except (Unfit, sqlite3.Error) as error:
                if not self.path.exists():
                    raise _Replaced(_REMOVED) from error
                if _is_unfit(error):
                    self._remove(str(error))
                raise
        self._has_connected = True
        return connection

    def _open(self) -> _Connection:
        """Open the file, or create it if it is missing. The caller holds the writers' lock."""
        if is_new := not self.path.exists():
            self._remove("")  # the log of a deleted file
            descriptor = os.open(self.path, os.O_CREAT | os.O_EXCL, 0o600)
            try:
                share_with_writers(descriptor, self.path, self._database)
            finally:
                os.close(descriptor)
        elif not all(map(os.path.exists, (self._log, self._index))):
            self._check_unused()

        inode, _ = _look(self._name)
        db = connect(self.path, "mode=rw", timeout=_WAIT_MS / 1_000, cached_statements=256)
        try:
            db.executescript(
                "PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0; PRAGMA secure_delete = OFF;"
                f" PRAGMA temp_store = MEMORY; PRAGMA journal_size_limit = {self.log_pages * PAGE}"
            )
            if is_new:
                self._create(db)
            self._check(db)
            db.execute("PRAGMA busy_timeout = 0")  # `run` repeats a busy statement, with shorter pauses than SQLite's
            share_log(self.path)
            return _Connection(db, WalPin(self.path), inode, _look(self._log)[0])
        except BaseException:
            db.close()
            raise

    def _check_unused(self) -> None:
        """Raise `Unfit` if a connection has the file open. Call this when the log or the log's index is missing.

        SQLite removes the log and the index only when the last connection closes, after copying the log into the file.
        So if the file is still open, something else has removed the log or the index, and writes may be missing.
        """
        with closing(connect(self.path, "mode=rw", timeout=_CLOSER_TIMEOUT)) as db:
            try:
                db.executescript("PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = OFF; PRAGMA user_version")
            except sqlite3.OperationalError as error:
                if _is_busy(error):
                    raise Unfit(_NO_LOG) from error
                raise

    def _create(self, db: sqlite3.Connection) -> None:
        db.executescript(f"PRAGMA page_size = {PAGE}; PRAGMA journal_mode = WAL")
        with transaction(db):
            header = f"PRAGMA application_id = {_APPLICATION}", f"PRAGMA user_version = {_FORMAT}"
            for statement in (*header, *self._schema, "CREATE TABLE owner (name TEXT NOT NULL)"):
                db.execute(statement)
            db.execute("INSERT INTO owner VALUES (?)", (self._owner,))

    def _check(self, db: sqlite3.Connection) -> None:
        names = "application_id", "user_version", "journal_mode", f"max_page_count = {self._pages}"
        *header, pages = (db.execute(f"PRAGMA {name}").fetchall()[0][0] for name in names)
        if header != [_APPLICATION, _FORMAT, "wal"]:
            raise Unfit("it has an unknown header")
        if db.execute("SELECT name FROM owner").fetchall() != [(self._owner,)]:
            raise Unfit("the machine has restarted, or the database was replaced")
        if pages > self._pages + _SPARE_PAGES and not self._has_connected:  # once, or two sizes would take turns
            raise Unfit("it is larger than max_size allows")

    # -- throwing away

    def discard(self) -> None:
        """Throw the file away, which needs no free space. Raises `StoreError`."""
        try:
            with no_fork, self._locked():
                self._remove("")
                self._close_idle()
        except OSError as error:
            raise self._explain(error) from error

    def _give_up_file(self, connection: _Connection, reason: str) -> None:
        """Remove the file and close the connections to it. Raises `_Replaced` if the file has gone already."""
        try:
            with self._locked():
                if _look(self._name)[0] != connection.inode:
                    raise _Replaced(_REMOVED)
                self._remove(reason)
        finally:
            connection.close()  # SQLite leaves the log at this path alone if its own file has gone
            self._close_idle()

    def _remove(self, reason: str) -> None:
        """Remove the file, its log and the index of the log. A ``reason`` is logged as a warning.

        Idle processes keep the files open, so only emptying them frees their space.
        """
        if reason and self._warnings.allows(reason, now=machine_time()):
            logger.warning("the disposable data in %s starts empty: %s", self.path, reason)
        for name in (self._name, self._log, self._index):
            with suppress(FileNotFoundError):
                status = os.lstat(name)
                if name != self._index and stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
                    os.truncate(name, 0)  # but not the index, which others have mapped into their memory
                os.unlink(name)  # noqa: PTH108 - the name is bytes

    def _explain(self, error: Unfit | sqlite3.Error | OSError | InheritedFileError) -> Exception:
        if isinstance(error, Busy):
            return _ERRORS.error(f"{self.path} was locked for over {WRITE_TIMEOUT:g} s: {error}", "in use")
        is_full = getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
        with suppress(OSError):
            is_full |= _is_unfit(error) and shutil.disk_usage(self.path.parent).free < _NEARLY_FULL
        if is_full:
            return _ERRORS.error(f"no space left for {self.path} ({error}): {_ERRORS.when_full}", "full")
        if isinstance(error, Unfit):
            return _ERRORS.damaged(self.path, str(error))
        return _ERRORS.translate(self.path, error)

    # -- closing

    def close(self) -> None:
        """Close the idle connections now, and each busy connection when its statement has ended."""
        self._is_closed = True
        with no_fork:
            self._close_idle()

    def _close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def close_for_fork(self) -> None:
        """Close the idle connections. The next statement opens a new connection."""
        self._close_idle()

    def reopen(self) -> None:
        """Do nothing: see `close_for_fork`."""

    def give_up(self) -> None:
        """In a forked child, forget the connections that are still open, without closing them."""
        while self._idle:
            connection = self._idle.pop()
            never_close(connection.db)
            if (found := id_of(self.path)) is not None and found[1] == connection.inode:
                note_connection(found)


def _look(name: bytes) -> tuple[int, int]:
    """Return the inode and the size of a file. Both are 0 if it is missing."""
    try:
        status = os.stat(name)  # noqa: PTH116 - this takes half the time
    except FileNotFoundError:
        return 0, 0
    return status.st_ino, status.st_size


def _is_busy(error: BaseException) -> bool:
    return find_fault(error) == "in use" if isinstance(error, sqlite3.Error) else isinstance(error, _Replaced)


def _is_unfit(error: BaseException) -> bool:
    """Return whether replacing the file with a new one may cure ``error``.

    A new file does not help if this process lacks a permission, memory or descriptors.
    """
    if isinstance(error, sqlite3.Error):
        is_io = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_IOERR
        return is_io or find_fault(error) in ("damaged", "full", "refused")
    return isinstance(error, Unfit)
