"""The sqlite file of a store: created as a whole, in WAL mode, and open in one process at a time.

Rules:

- What `Database.write` gets is on disk when it returns (``synchronous=FULL``), as a whole or not at all.
- A file that is damaged, of a later format or of another kind is refused, and no value in it is changed.
- A write-ahead log that has lost commits counts as damage; see `clusterkit.store.wal`.

`clusterkit.disk.exclusive` keeps other connections out of the file.

All functions block. Any thread may call them, one at a time.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar
from zlib import crc32

from clusterkit.disk.exclusive import ExclusiveFile
from clusterkit.disk.sqlite import create_file, find_fault, never_close, transaction
from clusterkit.errors import StoreError, UsageError
from clusterkit.forks import give_up_in_children, no_fork
from clusterkit.store.wal import Witness, has_lost_commits, witnessed_commits
from clusterkit.wire.messages import pack

T = TypeVar("T")
_MANY = 1_000  # rows that are read at once
_LOCK_TIMEOUT = 0.5  # seconds for a process that is closing the file


@dataclass(frozen=True, slots=True)
class DatabaseKind:
    """A kind of file, with what to do when one is full or damaged; ``{wal}`` stands for the name of its other file."""

    application: int
    """Marks files of this kind in sqlite's header."""
    format: int
    schema: str
    when_full: str
    when_damaged: str
    count_commits: str = ""
    """A query for the file's id and the last ``commit`` given to `Database.write`. With one, the file has a `Witness`."""


class Database:
    """An open and locked file. Create it with `open_database`."""

    def __init__(self, path: Path, kind: DatabaseKind, file: ExclusiveFile) -> None:
        self.path = path
        self.closed = False
        self._kind = kind
        self._file = file
        self._db = file.db
        self._witness: Witness | None = None
        give_up_in_children(self)

    @classmethod
    def open(cls, path: Path, kind: DatabaseKind, first: tuple[str, Sequence[Any]]) -> Self:
        """Open, lock and check a file; see `open_database`."""
        with _explained(path, kind):
            _prepare(path, kind, first)
            _check_wal(path, kind)
            database = cls(path, kind, ExclusiveFile(path))
            try:
                database._check()
            except BaseException:
                database.closed = True
                database._file.close()
                raise
        return database

    def _check(self) -> None:
        kind, path = self._kind, self.path
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")  # before all else: then sqlite needs no shared memory
        if (application := self._one("PRAGMA application_id")) != kind.application:
            raise StoreError(f"{path} is not a store (application {application:#x}): choose another path")
        self.format: int = self._one("PRAGMA user_version")
        if not 1 <= self.format <= kind.format:
            raise StoreError(
                f"{path} has format {self.format}, and this clusterkit reads format {kind.format}: upgrade clusterkit",
                reason="format",
            )
        self._db.execute("PRAGMA journal_mode = WAL")
        self._db.execute("PRAGMA synchronous = FULL")
        self._db.execute("PRAGMA fullfsync = ON")
        if (report := self._one("PRAGMA quick_check(1)")) != "ok":
            raise self.damaged(str(report))
        if kind.count_commits:
            identity, commits = _check_commits(path, kind, self._db)
            self._witness = Witness(path, identity)
            self._witness.record(commits)

    def _one(self, question: str) -> Any:
        return self._db.execute(question).fetchall()[0][0]

    def rows(self, question: str) -> Iterator[tuple[Any, ...]]:
        """Return what a query finds."""
        with _explained(self.path, self._kind):
            cursor = self._db.execute(question)
            some = cursor.fetchmany(_MANY)
        while some:
            yield from some
            with _explained(self.path, self._kind):
                some = cursor.fetchmany(_MANY)

    def write(self, *statements: tuple[str, Sequence[Sequence[Any]]], commit: int | None = None) -> None:
        """Execute statements, each for all of its rows, in one transaction. All of it is on disk when this returns.

        ``commit`` is the number that `DatabaseKind.count_commits` finds afterwards.
        """
        if self.closed:
            raise UsageError(f"the store {self.path} is closed")
        needed = [(statement, rows) for statement, rows in statements if rows]
        with _explained(self.path, self._kind, executed="maybe"):
            if len(needed) == 1 and len(needed[0][1]) == 1:
                [(statement, [row])] = needed
                self._db.execute(statement, row)  # a transaction by itself, for which a thread waits less often
            else:
                with transaction(self._db):
                    for statement, rows in needed:
                        self._db.executemany(statement, rows)
        if commit is not None and self._witness is not None:
            self._witness.record(commit)

    def upgrade(self, *statements: tuple[str, Sequence[Any]]) -> None:
        """Change a file to the next format, as a whole or not at all."""
        with _explained(self.path, self._kind), transaction(self._db):
            for statement, parameters in statements:
                self._db.execute(statement, parameters)
            self._db.execute(f"PRAGMA user_version = {self.format + 1}")
        self.format += 1

    def close(self) -> None:
        """Release the file. Writes nothing new. May be called twice."""
        if not self.closed:
            self.closed = True
            with _explained(self.path, self._kind), closing(self._file):
                self._db.close()
                if self._witness is not None:  # while the file is still locked
                    self._witness.close(keep=Path(f"{self.path}-wal").exists())

    def give_up(self) -> None:
        """Become closed in a forked child, without closing sqlite."""
        if not self.closed:
            self.closed = True
            never_close(self._db)

    def damaged(self, what: str) -> StoreError:
        """Return the error for a file whose content cannot be right."""
        return _damaged(self.path, self._kind, what)


def open_database(
    path: str | os.PathLike[str], kind: DatabaseKind, first: tuple[str, Sequence[Any]], load: Callable[[Database], T]
) -> T:
    """Open and lock a file, and return what ``load`` makes of it. Raises `StoreError`.

    If only its folder exists, the file is created, with mode 0600 and with the row that the statement ``first`` inserts.
    """
    database = Database.open(Path(path).resolve(), kind, first)  # sqlite keeps its other files beside the real one
    try:
        return load(database)
    except BaseException:
        database.close()
        raise


def checksum(*row: Any) -> int:
    """Return a number that tells whether a row is as it was written."""
    return crc32(pack(row))


def _prepare(path: Path, kind: DatabaseKind, first: tuple[str, Sequence[Any]]) -> None:
    """Create a missing file, complete from the first moment, so that an empty one is a damaged one."""
    has_log = Path(f"{path}-wal").exists()  # first: another process may be creating both
    if path.exists():
        if path.is_file() and path.stat().st_size <= 1:  # sqlite takes a file of one byte for an empty one
            raise _damaged(path, kind, "it is empty")
        return
    if not path.parent.is_dir():
        raise StoreError(f"cannot create the store {path}: there is no directory {path.parent}")
    if has_log:
        raise StoreError(
            f"{path} is gone, and {path.name}-wal, which has its last writes, is there: put the file back, or remove both",
            reason="damaged",
        )
    create_file(path, kind.application, kind.format, kind.schema, first)


def _check_wal(path: Path, kind: DatabaseKind) -> None:
    """Refuse a file whose write-ahead log has lost commits, and leave both as they are.

    This needs a read-only connection: closing any other one would apply the valid part of the log and delete the rest.
    """
    wal, index = Path(f"{path}-wal"), Path(f"{path}-shm")
    if not wal.exists():
        return
    had_index = index.exists()
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", timeout=_LOCK_TIMEOUT, uri=True)) as db:
            [(application, version, page_size)] = db.execute(
                "SELECT * FROM pragma_application_id, pragma_user_version, pragma_page_size"
            )
            if application != kind.application or version > kind.format:
                return
            if wal.exists() and has_lost_commits(wal, page_size):  # the connection's shared lock keeps writers out
                raise _damaged(path, kind, f"{wal.name} has committed writes behind an invalid frame")
            if kind.count_commits:
                _check_commits(path, kind, db)
    except sqlite3.Error as error:
        if find_fault(error) in {
            "damaged",
            "in use",
        }:  # otherwise it could not create its index; the next connection needs none
            raise
    finally:
        if not had_index:
            index.unlink(missing_ok=True)


def _check_commits(path: Path, kind: DatabaseKind, db: sqlite3.Connection) -> tuple[str, int]:
    """Return the id of a file and its number of commits; refuse a file that is behind its witness."""
    if not (rows := db.execute(kind.count_commits).fetchall()):
        raise _damaged(path, kind, "a row is missing: the one with its id")
    identity, commits = str(rows[0][0]), rows[0][1]
    if (lost := witnessed_commits(path, identity) - commits) > 0:
        raise _damaged(path, kind, f"its last {lost} commits are lost: {path.name}-wal is damaged, missing or outdated")
    return identity, commits


# -- errors


@contextmanager
def _explained(path: Path, kind: DatabaseKind, *, executed: Any = "no") -> Iterator[None]:
    """Raise errors of sqlite and of the system as `StoreError`, and delay forks."""
    try:
        with no_fork:
            yield
    except sqlite3.Error as error:
        raise _from_sqlite(path, kind, error, executed) from error
    except OSError as error:
        raise StoreError(f"cannot use the store {path}: {error.strerror or error}", executed=executed) from error


def _from_sqlite(path: Path, kind: DatabaseKind, error: sqlite3.Error, executed: Any) -> StoreError:
    match find_fault(error):
        case "in use":
            return StoreError(
                f"the store {path} is open already, here or in another process: close it there, or choose another path",
                reason="in use",
            )
        case "full":
            return StoreError(f"no room for the store {path} ({error}): {kind.when_full}", reason="full")
        case "damaged":
            return _damaged(path, kind, str(error))
    return StoreError(
        f"cannot use the store {path}: {error}; check the disk and the file's permissions, then open it again",
        executed=executed,
    )


def _damaged(path: Path, kind: DatabaseKind, what: str) -> StoreError:
    advice = kind.when_damaged.format(wal=f"{path.name}-wal")
    return StoreError(f"{path} is damaged, or not a store ({what}): {advice}", reason="damaged")
