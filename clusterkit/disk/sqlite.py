"""What all sqlite files of clusterkit share: how they are opened, what their errors mean, and what a forked child does."""

import ctypes
import os
import sqlite3
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from clusterkit.runtime import machine_time

Fault = Literal["in use", "full", "unusable", "damaged"]

_LOCK_TIMEOUT = 0.5  # seconds: long enough for a process that only tries the lock, or is closing
_FAULTS: dict[int, Fault] = {  # by primary error code; all others are about the file's content
    sqlite3.SQLITE_BUSY: "in use",
    sqlite3.SQLITE_LOCKED: "in use",
    sqlite3.SQLITE_FULL: "full",
    sqlite3.SQLITE_CANTOPEN: "unusable",
    sqlite3.SQLITE_IOERR: "unusable",
    sqlite3.SQLITE_NOMEM: "unusable",
    sqlite3.SQLITE_PERM: "unusable",
    sqlite3.SQLITE_READONLY: "unusable",
}


def connect(file: Path, *, locks: bool = True) -> sqlite3.Connection:
    """Open a file for any thread, one at a time, with transactions that begin only where the caller begins them.

    Without ``locks``, the caller must keep all others out of the file: see `clusterkit.disk.exclusive`.
    """
    name = file if locks else f"{file.absolute().as_uri()}?vfs=unix-none"
    return sqlite3.connect(name, timeout=_LOCK_TIMEOUT, isolation_level=None, check_same_thread=False, uri=not locks)


def lock_deadline() -> float:
    """Return until when a lock that is asked for now is waited for, in `machine_time`."""
    return machine_time() + _LOCK_TIMEOUT


def create_file(path: Path, application: int, version: int, schema: str, first: tuple[str, Sequence[Any]]) -> None:
    """Create a file in WAL mode, with mode 0600 and the row that ``first`` inserts. Keep a file that exists.

    The file is complete when it appears, so several processes may create it at once.
    """
    descriptor, new = tempfile.mkstemp(".new", f"{path.name}.", path.parent)
    try:
        with os.fdopen(descriptor, "r+b") as file:
            with closing(sqlite3.connect(new, isolation_level=None)) as db:
                db.executescript(
                    "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
                    f" PRAGMA application_id = {application}; PRAGMA user_version = {version}; {schema}"
                )
                db.execute(*first)
            file.seek(18)
            file.write(b"\2\2")  # the header's mark for WAL mode; the pragma would create two more files
            file.flush()
            os.fsync(file.fileno())
        with suppress(FileExistsError):  # another process was faster
            os.link(new, path)
    finally:
        Path(new).unlink(missing_ok=True)
    sync_directory(path.parent)


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Keep other processes from writing, and write all that the block does, or nothing."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        with suppress(sqlite3.Error):  # sqlite has rolled back already if the disk is full
            db.execute("ROLLBACK")
        raise


def find_fault(error: sqlite3.Error) -> Fault:
    """Return what an error of sqlite says about the file or the machine."""
    return _FAULTS.get(getattr(error, "sqlite_errorcode", 0) & 0xFF, "damaged")


def never_close(db: sqlite3.Connection) -> None:
    """Keep a connection open in a forked child: closing it would remove the journal that the parent needs."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(db))


def sync_directory(directory: Path) -> None:
    """Write new file names in a directory to disk; sqlite does this for its own files."""
    if os.name != "posix":
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
