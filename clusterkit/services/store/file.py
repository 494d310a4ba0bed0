"""The file of a `LocalStore`, which `clusterkit.services.store.exclusive_file` opens and writes.

Rules:

- Each row has a checksum.
- After any error other than a full disk, the content of the file is unknown, so `LocalStore` refuses further writes
  until it is reopened.
- The file has its own clock, which runs only while the file is open. Values expire by this clock, so changing the
  system time has no effect.

In format 2, ``application_id`` is 0x636B7376 ("cksv") and ``user_version`` is the format. Table ``item`` holds the
records, with the key in UTF-8 and the value as a payload (docs/contributing/wire.md). Table ``store`` has one row with the
last revision and the clock. Table ``fence`` holds the highest token of each lock. Format 1 lacks that table, which is
added when the file is opened.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Self

from clusterkit.services.store.exclusive_file import Database, DatabaseKind, checked, checksum, open_database
from clusterkit.services.store.table import Record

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
    when_damaged="restore it (and {path.name}-wal, if that exists) from a backup, or move both away to start empty",
)
_PUT = "INSERT OR REPLACE INTO item VALUES (?, ?, ?, ?, ?)"
_DELETE = "DELETE FROM item WHERE key = ?"
_RAISE = "INSERT OR REPLACE INTO fence VALUES (?, ?, ?)"
_ADVANCE = "UPDATE store SET revision = ?, clock = ?, checksum = ?"


class StoreFile:
    """The open and locked file of one store. Create it with `open`."""

    def __init__(self, database: Database) -> None:
        self.records: list[tuple[str, Record]] = []
        """The records that the file held when it was opened, sorted by key."""
        self._database = database
        [(self.revision, self.clock, stored)] = database.rows("SELECT revision, clock, checksum FROM store")
        if stored != checksum(self.revision, self.clock):
            raise database.damaged("its clock does not match its checksum")
        for key, *record, stored in database.rows("SELECT * FROM item ORDER BY key"):
            if stored != checksum(key, *record):
                raise database.damaged(f"the value of {key!r:.80} does not match its checksum")
            self.records.append((key.decode(), Record(*record)))
        if database.format == 1:
            database.upgrade((_FENCE, ()))
        self.marks: list[tuple[str, int]] = []
        """The highest token of each lock when the file was opened."""
        for name, token, stored in database.rows("SELECT * FROM fence"):
            if stored != checksum(name, token):
                raise database.damaged(f"the token of {name!r:.80} does not match its checksum")
            self.marks.append((name.decode(), token))
        self.write({}, self.revision, self.clock)  # detects a read-only file or a full disk now

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> Self:
        """Open, lock and read a file. If only its folder exists, create it with mode 0600. Raises `StoreError`."""
        return open_database(path, _KIND, ("INSERT INTO store VALUES (1, 0, 0.0, ?)", [checksum(0, 0.0)]), cls)

    @property
    def closed(self) -> bool:
        """Whether the file is closed, or open only in the process that forked this one."""
        return self._database.closed

    @property
    def is_removed(self) -> bool:
        """Whether a write has found that the file was removed from its folder."""
        return self._database.is_removed

    def write(
        self, records: Mapping[str, Record | None], revision: int, clock: float, marks: Iterable[tuple[str, int]] = ()
    ) -> None:
        """Write records, and delete the keys that map to None. The changes are on disk when this returns."""
        self._database.write(
            (_DELETE, [(key.encode(),) for key, record in records.items() if record is None]),
            (_PUT, [checked(key.encode(), *record) for key, record in records.items() if record is not None]),
            (_RAISE, [checked(name.encode(), token) for name, token in marks]),
            (_ADVANCE, [checked(revision, clock)]),
        )

    def close(self) -> None:
        """Release the file. Nothing new is written. May be called twice."""
        self._database.close()
