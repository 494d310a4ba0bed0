"""The file of a `LocalStore`, which `clusterkit.store.database` opens and writes.

Rules:

- Each row has a checksum.
- After an error other than a full disk, it is unknown what is on disk: `LocalStore` writes nothing more until it is reopened.
- The file has a clock, which runs only while the file is open. Values expire by this clock, so changing the machine's has no effect.

Format 2: ``application_id`` is 0x636B7376 ("cksv"), ``user_version`` the format. Table ``item`` has the records, with the
key in UTF-8 and the value as a payload (docs/wire.md); table ``store`` has one row with the last revision and the clock;
table ``fence`` has the highest token of each lock. Format 1 lacks that table, and gets it when it is opened.
"""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Self

from clusterkit.store.database import Database, DatabaseKind, checksum, open_database
from clusterkit.store.table import Record

_FENCE = "CREATE TABLE fence (name BLOB PRIMARY KEY, token INTEGER NOT NULL, checksum INTEGER NOT NULL) WITHOUT ROWID"
_KIND = DatabaseKind(
    application=0x636B7376,
    format=2,
    schema=f"""
CREATE TABLE item (
    key BLOB PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL, expires REAL, checksum INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE store (one INTEGER PRIMARY KEY, revision INTEGER NOT NULL, clock REAL NOT NULL, checksum INTEGER NOT NULL);
{_FENCE};
""",
    when_full="free some space, and write again",
    when_damaged="replace it and {wal}, if there is one, by a copy, or move both away to start without",
)
_PUT = "INSERT OR REPLACE INTO item VALUES (?, ?, ?, ?, ?)"
_DELETE = "DELETE FROM item WHERE key = ?"
_RAISE = "INSERT OR REPLACE INTO fence VALUES (?, ?, ?)"
_ADVANCE = "UPDATE store SET revision = ?, clock = ?, checksum = ?"


class StoreFile:
    """The open and locked file of one store. Create it with `open`."""

    def __init__(self, database: Database) -> None:
        self.records: list[tuple[str, Record]] = []
        """What the file had when it was opened, in the order of the keys."""
        self._database = database
        [(self.revision, self.clock, its)] = database.rows("SELECT revision, clock, checksum FROM store")
        if its != checksum(self.revision, self.clock):
            raise database.damaged("its clock does not match its checksum")
        for key, *record, its in database.rows("SELECT * FROM item ORDER BY key"):
            if its != checksum(key, *record):
                raise database.damaged(f"the value of {key!r:.80} does not match its checksum")
            self.records.append((key.decode(), Record(*record)))
        if database.format == 1:
            database.upgrade((_FENCE, ()))
        self.marks: list[tuple[str, int]] = []
        """The highest token of each lock when the file was opened."""
        for name, token, its in database.rows("SELECT * FROM fence"):
            if its != checksum(name, token):
                raise database.damaged(f"the token of {name!r:.80} does not match its checksum")
            self.marks.append((name.decode(), token))
        self.write({}, self.revision, self.clock)  # so that a read-only file or a full disk is known now

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> Self:
        """Open and lock a file and read all of it; create it (mode 0600) if only its folder exists. Raises `StoreError`."""
        return open_database(path, _KIND, ("INSERT INTO store VALUES (1, 0, 0.0, ?)", [checksum(0, 0.0)]), cls)

    @property
    def path(self) -> Path:
        """Where the file is, links resolved."""
        return self._database.path

    @property
    def closed(self) -> bool:
        """Whether the file is closed, or open only in the process from which this one was forked."""
        return self._database.closed

    def write(
        self, records: Mapping[str, Record | None], revision: int, clock: float, marks: Iterable[tuple[str, int]] = ()
    ) -> None:
        """Write records, and delete the keys that have None. All of it is on disk when this returns."""
        self._database.write(
            (_DELETE, [(key.encode(),) for key, record in records.items() if record is None]),
            (_PUT, [_row(key, *record) for key, record in records.items() if record is not None]),
            (_RAISE, [_row(name, token) for name, token in marks]),
            (_ADVANCE, [(revision, clock, checksum(revision, clock))]),
        )

    def close(self) -> None:
        """Release the file. Writes nothing new. May be called twice."""
        self._database.close()


def _row(key: str, *fields: Any) -> tuple[Any, ...]:
    row = (key.encode(), *fields)
    return (*row, checksum(*row))
