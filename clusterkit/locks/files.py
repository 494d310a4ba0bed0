"""How the sqlite files of locks are created and opened, by several processes at once, and what their errors mean."""

import sqlite3
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from clusterkit.disk.sqlite import connect, create_file, find_fault
from clusterkit.disk.writers import WriterLock
from clusterkit.errors import StateError
from clusterkit.forks import no_fork

_PATIENCE = 4_000  # milliseconds to wait for other processes that write


@dataclass(frozen=True, slots=True)
class SharedFileKind:
    """A kind of file: the application and format in its header, the tables, and the first row of one of them."""

    name: str
    application: int
    format: int
    schema: str
    first: tuple[str, tuple[Any, ...]] = ("SELECT 1", ())


def open_file(path: Path, kind: SharedFileKind) -> sqlite3.Connection:
    """Open a file, or create it complete. All that is committed is on disk. Raises `StateError`."""
    if not path.exists():
        create_file(path, kind.application, kind.format, kind.schema, kind.first)
    db = connect(path)
    try:
        db.execute(f"PRAGMA busy_timeout = {_PATIENCE}")
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA fullfsync = ON")
        if (application := db.execute("PRAGMA application_id").fetchone()[0]) != kind.application:
            raise StateError(f"{path} is not a file of {kind.name} (application {application:#x}): choose another path")
        if (version := db.execute("PRAGMA user_version").fetchone()[0]) != kind.format:
            raise StateError(
                f"{path} has format {version}, and this clusterkit reads format {kind.format}: upgrade clusterkit"
            )
    except BaseException:
        db.close()
        raise
    return db


def write_lock(writers: WriterLock) -> AbstractContextManager[None]:
    """Hold the lock of a file's writers during a block, inside of `explained`."""
    return writers.held(_PATIENCE / 1_000)


@contextmanager
def explained(path: Path, *, setting: str = "") -> Iterator[None]:
    """Raise errors of sqlite and of the system as `StateError`, and delay forks. ``setting`` chooses the folder."""
    try:
        with no_fork:
            yield
    except sqlite3.Error as error:
        raise StateError(_explanation(path, error)) from error
    except TimeoutError as error:
        raise StateError(f"{path} was locked for over {_PATIENCE / 1_000:g} s: {error}") from None
    except OSError as error:
        where, how = error.filename or path, setting and f", with {setting}"
        raise StateError(
            f"cannot use {where}: {error.strerror or error}; choose a folder that this user can write{how}"
        ) from error


def _explanation(path: Path, error: sqlite3.Error) -> str:
    match find_fault(error):
        case "in use":
            return (
                f"a process has locked {path} for over {_PATIENCE / 1_000:g} s: if it is stopped, continue or kill it"
            )
        case "damaged":
            return f"{path} is damaged ({error}): stop the processes that use it, and put a copy back, or move it away"
    return f"cannot use {path}: {error}; check the disk and the file's permissions"
