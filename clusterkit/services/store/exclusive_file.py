"""The exclusive SQLite file of a `LocalStore` or of a member's replicas. It is created atomically and uses WAL mode.

Rules:

- `Database.write` is atomic, and its changes are on disk when it returns.
- A file that is damaged, has a later format or is of another kind is refused, and no value in it is changed.
- A write-ahead log that has lost commits counts as damage; see `clusterkit.services.store.wal`.

All functions block. Any thread may call them, one at a time.
"""

import logging
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any
from zlib import crc32

from clusterkit.core.disk.mounts import check_mount
from clusterkit.core.disk.sqlite import FileKind, SqliteFile, Statement, connect, find_fault, sync_commits, transaction
from clusterkit.core.wire.messages import pack
from clusterkit.errors import ClusterError, StateError, StoreError, UsageError
from clusterkit.runtime import machine_time
from clusterkit.services.store.wal import Witness, has_lost_commits, witnessed_commits

logger = logging.getLogger("clusterkit.store")

_CHECK, _REPEAT = 1.0, 60.0  # seconds between two checks that a file still has a name, and between two errors
_PAGE = 1_000  # rows that are fetched together


def _already_open(path: Path) -> str:
    return f"the store {path} is already open, here or in another process: close it there, or choose another path"


@dataclass(frozen=True, kw_only=True)
class DatabaseKind(FileKind):
    """Describes one kind of store file: its schema, its format, and the wording of its errors."""

    name: str = "a store"
    raises: type[StateError | StoreError] = StoreError
    subject: str = "the store {path}"
    when_in_use: Callable[[Path], str] = _already_open
    when_removed: str = "first copy its keys to a new store"
    count_commits: str = ""
    """A query for the file's id and the last ``commit`` passed to `Database.write`.

    If it is set, a `Witness` also records that number outside the file, so that lost commits are noticed.
    """


class Database:
    """An open and locked file. Create it with `open_database`."""

    def __init__(self, file: SqliteFile, kind: DatabaseKind) -> None:
        self.path = file.path
        self._kind = kind
        self._file = file
        self._db = file.db
        self._witness: Witness | None = None
        self._was_removed = False  # at the last check
        self._check_at = inf if file.is_removed else 0.0  # the next check; some file systems count no links at all
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")  # first, so that SQLite needs no shared memory
        self.format = file.check_header()
        self._db.execute("PRAGMA journal_mode = WAL")
        sync_commits(self._db)
        if (report := file.value("PRAGMA quick_check(1)")) != "ok":
            raise self.damaged(str(report))
        if kind.count_commits:
            identity, commits = _check_commits(self.path, kind, self._db)
            self._witness = Witness(self.path, identity)
            self._witness.record(commits)

    @property
    def closed(self) -> bool:
        """Whether the file is closed, or open only in the process that forked this one."""
        return self._file.closed

    @property
    def is_removed(self) -> bool:
        """Whether a write has found that the file was deleted from its folder while it was open, and it still is.

        Writes are then refused, so none would correct a passing error of a network file system.
        """
        with suppress(OSError):
            self._was_removed = self._was_removed and self._file.is_removed
        return self._was_removed

    def rows(self, query: str) -> Iterator[tuple[Any, ...]]:
        """Yield the rows that a query finds."""
        with self._kind.explained(self.path):
            cursor = self._db.execute(query)
            page = self._fetch(cursor)
        while page:
            yield from page
            with self._kind.explained(self.path):
                page = self._fetch(cursor)

    def _fetch(self, cursor: sqlite3.Cursor) -> list[Any]:
        try:
            return cursor.fetchmany(_PAGE)
        except sqlite3.OperationalError as error:
            if not hasattr(error, "sqlite_errorcode"):  # Python's own, for stored text that is not UTF-8
                raise self.damaged(str(error)) from error
            raise

    def write(self, *statements: tuple[str, Sequence[Sequence[Any]]], commit: int | None = None) -> None:
        """Execute each statement for all of its rows, in one transaction that is on disk when this returns.

        ``commit`` is the number that `DatabaseKind.count_commits` will find afterwards.
        """
        if self.closed:
            raise UsageError(f"the store {self.path} is closed")
        needed = [(statement, rows) for statement, rows in statements if rows]
        with self._kind.explained(self.path, executed="maybe"):
            if len(needed) == 1 and len(needed[0][1]) == 1:
                [(statement, [row])] = needed
                self._db.execute(statement, row)  # its own transaction, so this thread waits for the GIL less often
            else:
                with transaction(self._db):
                    for statement, rows in needed:
                        self._db.executemany(statement, rows)
        if commit is not None and self._witness is not None:
            self._witness.record(commit)
        if machine_time() >= self._check_at:
            self._check_name()

    def _check_name(self) -> None:
        """Log an error if the file was removed.

        This does not raise, because an exception would discard the data in memory, which may be the last copy.
        """
        with suppress(OSError):
            self._was_removed = self._file.is_removed
        self._check_at = machine_time() + (_REPEAT if self._was_removed else _CHECK)
        if self._was_removed:
            text = "%s was removed while in use, so this copy of the data ends with the process. If it is the last, %s"
            logger.error(text, self.path, self._kind.when_removed)

    def usage(self) -> tuple[int, int]:
        """Return the size of the file, and how much of it is free, in bytes."""
        with self._kind.explained(self.path):
            pages, free, size = _pragmas(self._db, "page_count", "freelist_count", "page_size")
        return pages * size, free * size

    def vacuum(self) -> None:
        """Rewrite the file without its free space, unless the disk has no room for that. O(content)."""
        with self._kind.explained(self.path):
            self._db.execute("PRAGMA temp_store = MEMORY")  # values must not pass through a temporary directory
            for statement in ("VACUUM", "PRAGMA wal_checkpoint(TRUNCATE)"):
                try:
                    self._db.execute(statement).fetchall()
                except sqlite3.Error as error:
                    if find_fault(error) != "full":
                        raise

    def upgrade(self, *statements: Statement) -> None:
        """Migrate the file to the next format, atomically."""
        with self._kind.explained(self.path), transaction(self._db):
            for statement, parameters in statements:
                self._db.execute(statement, parameters)
            self._db.execute(f"PRAGMA user_version = {self.format + 1}")
        self.format += 1

    def close(self) -> None:
        """Release the file. Nothing new is written. May be called twice."""
        if not self.closed:
            with self._kind.explained(self.path), closing(self._file):
                self._db.close()
                if self._witness is not None:  # while the file is still locked
                    self._witness.close(keep=Path(f"{self.path}-wal").exists())

    def damaged(self, evidence: str) -> ClusterError:
        """Return the error that reports this file as damaged. ``evidence`` says what is wrong with its content."""
        return self._kind.damaged(self.path, evidence)


def open_database[T](
    path: str | os.PathLike[str], kind: DatabaseKind, first: Statement, load: Callable[[Database], T]
) -> T:
    """Open and lock a file, pass it to ``load`` and return the result. Raises `StoreError`.

    If only its folder exists, the file is created with mode 0600 and with the row that ``first`` inserts.
    """
    path = Path(path).resolve()  # SQLite keeps its other files next to the real one
    check_mount(path)
    with kind.explained(path):
        _prepare(path, kind, first)
        _check_wal(path, kind)
        file = SqliteFile.open_exclusive(path, kind)
        try:
            database = Database(file, kind)
        except BaseException:
            file.close()
            raise
    try:
        return load(database)
    except BaseException:
        database.close()
        raise


def checksum(*row: Any) -> int:
    """Return the checksum of a row."""
    return crc32(pack(row))


def checked(*row: Any) -> tuple[Any, ...]:
    """Return a row with its checksum."""
    return (*row, checksum(*row))


def _prepare(path: Path, kind: DatabaseKind, first: Statement) -> None:
    """Create the file if it is missing, and refuse a file that is empty or of which only the write-ahead log is left.

    A new file appears atomically with its full schema, so an empty file must be damaged.
    """
    has_log = Path(f"{path}-wal").exists()  # checked first: another process may be creating both
    if path.exists():
        if path.is_file() and path.stat().st_size <= 1:  # SQLite treats a file of one byte as empty
            raise kind.damaged(path, "it is empty")
        return
    if not path.parent.is_dir():
        raise StoreError(f"cannot create the store {path}: there is no directory {path.parent}")
    if has_log:
        raise StoreError(
            f"{path} is missing, but {path.name}-wal with its latest writes exists: restore the file, or remove both",
            reason="damaged",
        )
    kind.create(path, first)


def _check_wal(path: Path, kind: DatabaseKind) -> None:
    """Refuse a file whose write-ahead log has lost commits, and leave both unchanged.

    This needs a read-only connection, because closing a writable one would apply the valid part of the log and delete
    the rest.
    """
    wal, index = Path(f"{path}-wal"), Path(f"{path}-shm")
    if not wal.exists():
        return
    had_index = index.exists()
    try:
        with closing(connect(path, "mode=ro")) as db:
            application, version, page_size = _pragmas(db, "application_id", "user_version", "page_size")
            if application != kind.application or version > kind.format:
                return
            if wal.exists() and has_lost_commits(wal, page_size):  # the connection's shared lock keeps writers out
                raise kind.damaged(path, f"{wal.name} has committed writes after an invalid frame")
            if kind.count_commits:
                _check_commits(path, kind, db)
    except sqlite3.Error as error:
        # Any other fault means that the WAL index could not be created. The exclusive connection does not need one.
        if find_fault(error) in {"damaged", "in use", "refused"}:
            raise
    finally:
        if not had_index:
            index.unlink(missing_ok=True)


def _pragmas(db: sqlite3.Connection, *names: str) -> list[int]:
    return [db.execute(f"PRAGMA {name}").fetchall()[0][0] for name in names]


def _check_commits(path: Path, kind: DatabaseKind, db: sqlite3.Connection) -> tuple[str, int]:
    """Return the id of a file and its number of commits. Raise if its `Witness` has recorded more commits than that."""
    if not (rows := db.execute(kind.count_commits).fetchall()):
        raise kind.damaged(path, "the row with its id is missing")
    identity, commits = str(rows[0][0]), rows[0][1]
    if (lost := witnessed_commits(path, identity) - commits) > 0:
        raise kind.damaged(path, f"its last {lost} commits are lost: {path.name}-wal is damaged, missing or outdated")
    return identity, commits
