"""``locks-finished.sqlite``: a state directory's copy of the finished run-once jobs of its ring.

The machine's file of locks stays the authority, because processes without this directory use it too. The copy only
restores what that file has lost. A record whose tokens an import has raised is copied too, since no version shows them.

The methods block, and raise the errors of SQLite and of the operating system.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from clusterkit.disk.sqlite import WRITE_TIMEOUT, FileKind, SqliteFile, transaction
from clusterkit.disk.writers import WriterLock
from clusterkit.locks.registers import Versioned

FILE = "locks-finished.sqlite"
KIND = FileKind(
    name="a copy of finished jobs",
    application=0x636B666A,  # "ckfj"
    format=1,
    schema="CREATE TABLE finished (key TEXT PRIMARY KEY, origin TEXT NOT NULL, version INTEGER NOT NULL,"
    " value BLOB NOT NULL) WITHOUT ROWID;",
)
_RANGE = "SELECT key, origin, value FROM finished WHERE key BETWEEN ? AND ?"


class Finished(NamedTuple):
    """A register as it was in the file of locks whose identity is ``origin``, without its requests."""

    key: str
    origin: str
    version: int
    value: bytes


class FinishedFile:
    """The open copy in a state directory, which the workers of a group may share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._file = SqliteFile.open_shared(directory / FILE, KIND)
        try:
            self._writers = WriterLock(self._file.path)
        except OSError:
            self._file.close()
            raise

    def rows(self) -> list[Finished]:
        """Return all rows."""
        return list(map(Finished._make, self._file.db.execute("SELECT key, origin, version, value FROM finished")))

    def update(self, first: str, last: str, origin: str, read: Callable[[], dict[str, Versioned]]) -> None:
        """Make the rows from the key ``first`` to ``last`` those that ``read()`` finds in the file ``origin``."""
        db = self._file.db

        def changes() -> dict[str, Versioned | None]:
            wanted, present = read(), {key: (its, value) for key, its, value in db.execute(_RANGE, (first, last))}
            changed = {key: seen for key, seen in wanted.items() if present.get(key) != (origin, seen.value)}
            return dict.fromkeys(present.keys() - wanted.keys()) | changed

        if changes():
            with self._writers.held(WRITE_TIMEOUT), transaction(db):
                for key, seen in changes().items():  # again, or this could undo another worker's newer update
                    if seen is None:
                        db.execute("DELETE FROM finished WHERE key = ?", (key,))
                    else:
                        db.execute("INSERT OR REPLACE INTO finished VALUES (?, ?, ?, ?)", (key, origin, *seen))

    def close(self) -> None:
        """Close the file."""
        self._file.close()
        self._writers.close()
