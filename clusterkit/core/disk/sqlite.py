"""The one way to open a SQLite file: durability settings, header checks, error messages and behaviour after a fork.

A `FileKind` describes one kind of file, and a `SqliteFile` is an open file of that kind. A file is either *shared* by
the processes of a machine, which take turns through `clusterkit.core.disk.writers`, or *exclusive* to one connection,
which holds the lock of `clusterkit.core.disk.exclusive`. A shared file is closed for the moment of each fork, so that
the child can open it too; `clusterkit.core.disk.inherited` says why.

All functions block. Any thread may use a file, but only one at a time.
"""

import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from errno import EMFILE
from pathlib import Path
from typing import Any, Literal, Self, TypeAlias
from urllib.parse import quote

from clusterkit.base.contexts import contextmanager
from clusterkit.base.introspection.heap import keep_forever
from clusterkit.base.system.forks import close_for_forks, give_up_in_children, no_fork
from clusterkit.core.disk.exclusive import ExclusiveLock
from clusterkit.core.disk.inherited import InheritedFileError, check_not_inherited, id_of, note_connection
from clusterkit.core.disk.sharing import close_to_others
from clusterkit.errors import ClusterError, Executed, StateError, StoreError

Fault = Literal["in use", "full", "unusable", "damaged", "refused"]
Statement: TypeAlias = tuple[str, Sequence[Any]]
"""SQL and its parameters."""

WRITE_TIMEOUT = 4.0
"""Seconds that a write to a shared file waits for other processes."""
_LOCK_TIMEOUT = 0.5  # seconds to wait for an exclusive file: enough for a process that is just probing or closing it
_FAULTS: dict[int, Fault] = {  # by primary error code; with every other one, SQLite has refused a statement
    sqlite3.SQLITE_CORRUPT: "damaged",
    sqlite3.SQLITE_NOTADB: "damaged",
    sqlite3.SQLITE_BUSY: "in use",
    sqlite3.SQLITE_LOCKED: "in use",
    sqlite3.SQLITE_FULL: "full",
    sqlite3.SQLITE_CANTOPEN: "unusable",
    sqlite3.SQLITE_IOERR: "unusable",
    sqlite3.SQLITE_NOMEM: "unusable",
    sqlite3.SQLITE_PERM: "unusable",
    sqlite3.SQLITE_PROTOCOL: "in use",  # it has lost a race for the locks of the log many times
    sqlite3.SQLITE_READONLY: "unusable",
}


def _locked_too_long(path: Path) -> str:
    return f"a process has locked {path} for over {WRITE_TIMEOUT:g} s: if it is suspended, resume or kill it"


@dataclass(frozen=True, kw_only=True)
class FileErrors:
    """How failures of a file are reported: the error class, and the advice that the messages give.

    ``subject`` and ``when_damaged`` may refer to the file as ``{path}``.
    """

    name: str = "one of clusterkit's files"
    """For example "a store", as in "... is not a store"."""
    raises: type[StateError | StoreError] = StateError
    subject: str = "{path}"
    when_in_use: Callable[[Path], str] = _locked_too_long
    """Returns the whole message."""
    when_full: str = "free some space"
    when_damaged: str = "stop the processes that use it, then restore it from a backup or move it away"
    when_inaccessible: str = "its folder must exist, and this user must be able to write there"

    def error(self, message: str, reason: str = "unusable", executed: Executed = "no") -> ClusterError:
        """Return an error of the class that this kind of file raises."""
        return (
            StoreError(message, reason=reason, executed=executed) if self.raises is StoreError else StateError(message)
        )

    def damaged(self, path: Path, evidence: str) -> ClusterError:
        """Return the error for a file whose content cannot be right."""
        advice = self.when_damaged.format(path=path)
        return self.error(f"{path} is damaged, or is not {self.name} ({evidence}): {advice}", "damaged")

    def translate(
        self, path: Path, error: sqlite3.Error | OSError | InheritedFileError, executed: Executed = "no"
    ) -> ClusterError:
        """Return the `ClusterError` for an error from SQLite or the operating system.

        The result carries ``executed`` if the error leaves the operation's outcome unknown.
        """
        subject = self.subject.format(path=path)
        if isinstance(error, InheritedFileError):
            return self.error(f"cannot use {subject}: {error}")
        if isinstance(error, OSError):
            where = f"{error.filename}: " if error.filename and str(error.filename) != subject else ""
            advice = "raise `ulimit -n`, or close other files" if error.errno == EMFILE else self.when_inaccessible
            message = f"cannot use {subject}: {where}{error.strerror or error}; {advice}"
            return self.error(message, executed=executed)

        match find_fault(error):
            case "in use":
                return self.error(self.when_in_use(path), "in use")
            case "full":
                return self.error(f"no space left for {subject} ({error}): {self.when_full}", "full")
            case "damaged":
                return self.damaged(path, str(error))
            case "refused":
                message = (
                    f"SQLite {sqlite3.sqlite_version} has refused a statement on {subject}: {error}. It has found no fault"
                    " in the file, so keep that. Check whether another program has changed its tables, or upgrade SQLite"
                )
                return self.error(message, executed=executed)
        # The remaining fault is "unusable".
        return self.error(
            f"cannot use {subject}: {error}; check the disk and the permissions, then open it again", executed=executed
        )

    @contextmanager
    def explained(self, path: Path, executed: Executed = "no") -> Iterator[None]:
        """Delay forks during a block of file operations, and `translate` its errors. Do not nest it."""
        try:
            with no_fork:
                yield
        except (sqlite3.Error, OSError, InheritedFileError) as error:
            if isinstance(error, TimeoutError) and error.errno is None:  # from `WriterLock`, and names the holder
                raise self.error(f"{path} was locked for over {WRITE_TIMEOUT:g} s: {error}", "in use") from error
            raise self.translate(path, error, executed) from error


@dataclass(frozen=True, kw_only=True)
class FileKind(FileErrors):
    """A kind of SQLite file: its header and its tables."""

    application: int
    """The ``application_id`` in the file's header."""
    format: int
    """The latest format, which the header has as ``user_version``. Earlier formats are accepted too."""
    schema: str

    @property
    def oldest(self) -> tuple[int, int, int]:
        """The oldest SQLite that can use such a file. Version 3.7.17 has introduced the ``application_id``."""
        return (3, 8, 2) if "WITHOUT ROWID" in self.schema else (3, 7, 17)

    def create(self, path: Path, first: Statement = ("SELECT 1", ())) -> None:
        """Create a file in WAL mode, with mode 0600 and the row that ``first`` inserts. An existing file is kept.

        The file is complete when it appears, so several processes may create it concurrently.
        """
        check_version(self.oldest, self, path)
        descriptor, new = tempfile.mkstemp(".new", f"{path.name}.", path.parent)
        try:
            with os.fdopen(descriptor, "r+b") as file:
                with closing(sqlite3.connect(new, isolation_level=None)) as db:
                    db.executescript(
                        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
                        f" PRAGMA application_id = {self.application}; PRAGMA user_version = {self.format}; {self.schema}"
                    )
                    db.execute(*first)
                file.seek(18)
                file.write(b"\2\2")  # marks WAL mode in the header; the pragma would create two more files
                file.flush()
                os.fsync(file.fileno())
            with suppress(FileExistsError):  # another process was faster
                os.link(new, path)
        finally:
            Path(new).unlink(missing_ok=True)
        sync_directory(path.parent)


class SqliteFile:
    """An open file. In a forked child it counts as closed. Open and use it inside `FileKind.explained`."""

    def __init__(self, path: Path, kind: FileKind, db: sqlite3.Connection, lock: ExclusiveLock | None = None) -> None:
        self.path = path
        self.kind = kind
        self.closed = False
        self._db: sqlite3.Connection | None = db  # None if a fork has closed it
        self._id = id_of(path)
        self._lock = lock
        give_up_in_children(self)

    @property
    def db(self) -> sqlite3.Connection:
        """The connection. A shared file gets a new connection at each fork, so do not keep this object."""
        if self._db is None:
            if self.closed or id_of(self.path) != self._id:
                raise self.kind.error(f"{self.path} was closed, removed or replaced while it was in use: open it again")
            self._db = _connect_shared(self.path)
        return self._db

    @classmethod
    def open_shared(cls, path: Path, kind: FileKind, first: Statement = ("SELECT 1", ())) -> Self:
        """Open or create a file that other processes use too, and check its header. Every commit is synced."""
        check_version(kind.oldest, kind, path)
        if not path.exists():
            kind.create(path, first)
        file = cls(path, kind, _connect_shared(path))
        close_for_forks(file)
        try:
            file.check_header()
        except BaseException:
            file.close()
            raise
        return file

    @classmethod
    def open_exclusive(cls, path: Path, kind: FileKind, *, wait: bool = True) -> Self:
        """Lock and open an existing file. With ``wait``, another process first gets a moment to release it.

        Nothing is read yet, because the order of the first statements depends on the journal mode. The caller sets
        ``PRAGMA locking_mode = EXCLUSIVE``, and calls `sync_commits` and `check_header`.
        """
        check_version(kind.oldest, kind, path)
        lock = ExclusiveLock(path, _LOCK_TIMEOUT if wait else 0.0)
        try:
            return cls(path, kind, connect(path, "vfs=unix-none" if lock.replaces_sqlite_locks else ""), lock)
        except BaseException:
            lock.release()
            raise

    @property
    def is_removed(self) -> bool:
        """Whether an exclusive file has been deleted. A renamed file does not count as deleted."""
        return self._lock is not None and self._lock.fileno() >= 0 and not os.fstat(self._lock.fileno()).st_nlink

    def check_header(self) -> int:
        """Return the format of the file, and make it private. Refuse a file of another kind or from a later release."""
        kind, path = self.kind, self.path
        if (application := self.value("PRAGMA application_id")) != kind.application:
            raise kind.error(
                f"{path} is a SQLite database, but not {kind.name} (application {application:#x}): choose another path"
            )
        version: int = self.value("PRAGMA user_version")
        if not 1 <= version <= kind.format:
            message = f"{path} has format {version}, but this clusterkit reads format {kind.format}: upgrade clusterkit"
            raise kind.error(message, "format")
        close_to_others(path)
        return version

    def value(self, query: str) -> Any:
        """Return the first value of the first row that a query finds."""
        return self.db.execute(query).fetchall()[0][0]

    def close(self) -> None:
        """Close the connection, then release the lock. May be called twice."""
        if not self.closed:
            self.closed = True
            try:
                if self._db is not None:
                    self._db.close()
            finally:
                if self._lock is not None:
                    self._lock.release()

    def close_for_fork(self) -> None:
        """Close the connection, unless it is in a transaction or could not be opened again."""
        if not self.closed and self._db is not None and not self._db.in_transaction and id_of(self.path) == self._id:
            with suppress(sqlite3.Error):
                self._db.close()
                self._db = None

    def reopen(self) -> None:
        """Open the connection again after `close_for_fork`. If opening fails, the next use reports the error."""
        with suppress(sqlite3.Error, OSError, ClusterError, InheritedFileError):
            self._db = self.db

    def give_up(self) -> None:
        """Mark the file as closed in a forked child, without closing a connection that is still open."""
        if not self.closed:
            self.closed = True
            if self._db is not None:
                never_close(self._db)
                has_locks = self._lock is None or not self._lock.replaces_sqlite_locks
                note_connection(self._id, has_locks=has_locks)


def _connect_shared(path: Path) -> sqlite3.Connection:
    db = connect(path, "mode=rw", timeout=WRITE_TIMEOUT)
    try:
        sync_commits(db)
    except BaseException:
        db.close()
        raise
    return db


def check_version(oldest: tuple[int, int, int], errors: FileErrors, path: Path) -> None:
    """Refuse a file before it is touched, if Python's SQLite is too old for its statements."""
    if sqlite3.sqlite_version_info < oldest:
        raise errors.error(
            f"{errors.subject.format(path=path)} needs SQLite {'.'.join(map(str, oldest))} or later, and this Python has"
            f" {sqlite3.sqlite_version}: upgrade the system's SQLite library, or use a Python that brings its own"
        )


def uri_of(path: Path, options: str) -> str:
    """Return the URI of a file. `Path.as_uri` would import a module, which fails when no descriptor is left."""
    return f"file://{quote(bytes(path.absolute()))}?{options}"


def connect(path: Path, options: str = "", *, timeout: float | None = None, **more: Any) -> sqlite3.Connection:
    """Connect with URI ``options``. Any thread may use the connection, and it never begins a transaction by itself.

    Raises `InheritedFileError` in a forked child that must not use the file.
    """
    check_not_inherited(path)
    return sqlite3.connect(  # type: ignore[no-any-return]
        uri_of(path, options) if options else path,
        timeout=timeout or _LOCK_TIMEOUT,
        isolation_level=None,
        check_same_thread=False,
        uri=bool(options),
        **more,
    )


def sync_commits(db: sqlite3.Connection, level: Literal["FULL", "EXTRA"] = "FULL") -> None:
    """Make every commit durable before it returns. A file with a rollback journal needs "EXTRA", a WAL file "FULL"."""
    db.execute(f"PRAGMA synchronous = {level}")
    db.execute("PRAGMA fullfsync = ON")  # on macOS a plain fsync does not flush the drive's cache


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Run a block as one atomic write transaction, during which no other process can write."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        with suppress(sqlite3.Error):  # SQLite has already rolled back if the disk is full
            db.execute("ROLLBACK")
        raise


def find_fault(error: sqlite3.Error) -> Fault:
    """Classify a SQLite error by what it says about the file or the machine."""
    return _FAULTS.get(getattr(error, "sqlite_errorcode", 0) & 0xFF, "refused")


def never_close(db: sqlite3.Connection) -> None:
    """Keep a connection open in a forked child, because closing it would remove the journal that the parent needs."""
    keep_forever(db)


def sync_directory(directory: Path) -> None:
    """Make new file names in a directory durable. SQLite does this itself for its own files."""
    if os.name != "posix":
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
