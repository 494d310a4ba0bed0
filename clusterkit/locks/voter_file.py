"""`VoterFile`: what one voter has promised and accepted, in ``locks-voter.sqlite`` in its state directory.

Rules:

- All is on disk before a method returns.
- The file has an id, and knows the ids of all voters' files. So a voter whose file was lost is known to the others as another one:
  see `clusterkit.locks.voter`.

All functions block. Any thread may call them, one at a time.
"""

import json
import sqlite3
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from clusterkit.disk.sqlite import never_close, transaction
from clusterkit.errors import StateError
from clusterkit.forks import give_up_in_children
from clusterkit.locks.files import SharedFileKind, explained, open_file
from clusterkit.locks.registers import Versioned
from clusterkit.locks.voting import Ballot, Slot, accept, promise

FILE = "locks-voter.sqlite"
KIND = SharedFileKind(
    "a voter",
    0x636B766F,  # "ckvo"
    1,
    "CREATE TABLE slot (key TEXT PRIMARY KEY, promised TEXT NOT NULL, accepted TEXT NOT NULL, version INTEGER NOT NULL,"
    " value BLOB) WITHOUT ROWID;"
    "CREATE TABLE voter (id TEXT NOT NULL, opened INTEGER NOT NULL, epoch INTEGER NOT NULL, files TEXT NOT NULL);",
)
_FIRST = "INSERT INTO voter VALUES (?, 0, 0, '{}')"
_PAGE = 256 << 10  # bytes of values, about
Row = tuple[str, str, str, int, bytes | None]


class VoterFile:
    """The open file of one voter. Create it with `open`."""

    def __init__(self, path: Path, db: sqlite3.Connection) -> None:
        self.path = path
        self._db = db
        self.closed = False
        self.id: str
        self.opened: int
        """How often the file was opened."""
        self.epoch: int
        """What was proposed in an earlier one is refused."""
        self.files: Mapping[str, str]
        """The ids of the files of all voters, by name; empty until all have met."""
        self.id, self.opened, self.epoch, files = db.execute("SELECT id, opened, epoch, files FROM voter").fetchone()
        self.files = json.loads(files)
        give_up_in_children(self)

    @classmethod
    def open(cls, folder: Path, new_id: str) -> Self:
        """Open the file of a state directory, or create it. Raises `StateError`."""
        path = folder / FILE
        with explained(path):
            db = open_file(path, replace(KIND, first=(_FIRST, (new_id,))))
            db.execute("UPDATE voter SET opened = opened + 1")
            return cls(path, db)

    def answer(self, kind: str, key: str, ballot: Ballot, seen: Versioned) -> tuple[bool, Slot]:
        """Peek at a register, promise a ballot or accept a state; return whether it agrees, and what it has."""
        with explained(self.path):
            self._check()
            if kind == "peek":
                return True, self._load(key)
            with transaction(self._db):
                slot = self._load(key)
                changed = promise(slot, ballot) if kind == "promise" else accept(slot, ballot, seen)
                if changed is None:
                    return False, slot
                self._db.execute("INSERT OR REPLACE INTO slot VALUES (?, ?, ?, ?, ?)", row_of(key, changed))
                return True, changed

    def _load(self, key: str) -> Slot:
        row = self._db.execute("SELECT * FROM slot WHERE key = ?", (key,)).fetchone()
        slot = slot_of(row) if row else Slot()
        return slot._replace(promised=max(slot.promised, Ballot(self.epoch)))

    def keys(self, prefix: str, most: int) -> list[str]:
        """List the registers that have a value."""
        question = "SELECT key FROM slot WHERE key >= ? AND key < ? AND value IS NOT NULL ORDER BY key LIMIT ?"
        with explained(self.path):
            self._check()
            return [key for (key,) in self._db.execute(question, (prefix, f"{prefix}\U0010ffff", most))]

    # -- voters

    def enter(self, epoch: int, files: Mapping[str, str], rows: Iterable[Row] = ()) -> None:
        """Vote among these files from now on, and refuse earlier epochs; take in the slots of other voters.

        Do nothing in this epoch or a later one: another voter may have been let in at the same time.
        """
        if epoch <= self.epoch:
            return
        with explained(self.path), transaction(self._db):
            self._check()
            for row in rows:
                known = self._db.execute("SELECT * FROM slot WHERE key = ?", (row[0],)).fetchone()
                if known is None or slot_of(known).accepted < slot_of(row).accepted:
                    self._db.execute("INSERT OR REPLACE INTO slot VALUES (?, ?, ?, ?, ?)", row)
            self._db.execute("UPDATE voter SET epoch = ?, files = ?", (epoch, json.dumps(dict(files))))
        self.epoch, self.files = epoch, dict(files)

    def rows(self, after: str) -> list[Row]:
        """Return the slots of the next keys, as many as fit into a message; none at the end."""
        found: list[Row] = []
        room = _PAGE
        with explained(self.path):
            self._check()
            for row in self._db.execute("SELECT * FROM slot WHERE key > ? ORDER BY key", (after,)):
                found.append(row)
                room -= 200 + len(row[4] or b"")
                if room < 0:
                    break
        return found

    # -- the end

    def _check(self) -> None:
        if self.closed:
            raise StateError(f"{self.path} is closed")

    def close(self) -> None:
        """Close the file. May be called twice."""
        if not self.closed:
            self.closed = True
            self._db.close()

    def give_up(self) -> None:
        """Become closed in a forked child, without closing sqlite."""
        if not self.closed:
            self.closed = True
            never_close(self._db)


def row_of(key: str, slot: Slot) -> Row:
    """Write a slot as a row."""
    return key, json.dumps(slot.promised), json.dumps(slot.accepted), *slot.seen


def slot_of(row: Any) -> Slot:
    """Read a row.

    >>> slot_of(row_of("x", Slot(Ballot(1, 2, "a"), Ballot(1, 1, "b"), Versioned(4, b"v"))))
    Slot(promised=Ballot(epoch=1, number=2, proposer='a'), accepted=Ballot(epoch=1, number=1, proposer='b'), seen=Versioned(version=4, value=b'v'))
    """
    _, promised, accepted, version, value = row
    return Slot(Ballot(*json.loads(promised)), Ballot(*json.loads(accepted)), Versioned(version, value))
