"""``locks-finished.sqlite``: a state directory's copy of the finished run-once jobs of its ring.

The machine's file of locks stays the authority, because processes without this directory use it too. The copy only
restores what that file has lost. A record whose tokens an import has raised is copied too, since no version shows them.

The methods block, and raise the errors of SQLite and of the operating system.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

from clusterkit.core.disk.sqlite import WRITE_TIMEOUT, FileKind, SqliteFile, transaction
from clusterkit.core.disk.writers import WriterLock
from clusterkit.services.locks.registers import Versioned

FILE = "locks-finished.sqlite"
KIND = FileKind(
    name="a copy of finished jobs",
    application=0x636B666A,  # "ckfj"
    format=1,
    schema="CREATE TABLE finished (key TEXT PRIMARY KEY, origin TEXT NOT NULL, version INTEGER NOT NULL,"
    " value BLOB NOT NULL) WITHOUT ROWID;",
)
_RANGE = "SELECT key, CASE origin WHEN ? THEN value END FROM finished WHERE key BETWEEN ? AND ? ORDER BY key"

type Finished = tuple[str, str, int, bytes]
"""A register's key, the identity of the file that it was in, its version, and its value without the requests."""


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

    def rows(self) -> Iterator[Finished]:
        """Iterate over all rows in the order of their keys."""
        return self._file.db.execute("SELECT key, origin, version, value FROM finished ORDER BY key")

    def values(self, first: str, last: str, origin: str) -> list[tuple[str, bytes | None]]:
        """List the keys from ``first`` to ``last`` with their values, or with None if they are from another file."""
        return self._file.db.execute(_RANGE, (origin, first, last)).fetchall()

    def update(self, first: str, last: str, origin: str, read: Callable[[], dict[str, Versioned]]) -> None:
        """Make the rows from the key ``first`` to ``last`` those that ``read()`` finds in the file ``origin``."""
        db = self._file.db

        def changes() -> dict[str, Versioned | None]:
            wanted, present = read(), dict(self.values(first, last, origin))
            changed = {key: seen for key, seen in wanted.items() if present.get(key) != seen.value}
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
