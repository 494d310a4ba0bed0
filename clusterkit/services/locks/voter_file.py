"""`VoterFile`: what one voter has promised and accepted, kept in ``locks-voter.sqlite`` in its state directory.

Rules:

- Every change is on disk before its method returns.
- The file has an id, and records the ids of all voters' files. The others therefore recognise a voter that has lost its
  file; see `clusterkit.services.locks.voter`.
- The file numbers the commits that others rely on, and keeps the other voters' marks
  (`clusterkit.services.locks.voter_marks`). A stored file may lack those two tables, or have votes that were not
  numbered. That never makes a file look older than a mark.

Format 2 adds a row with the voter's `Floor`. A file gets that format only when it gets the row. A reader that ignored
the row would give out fencing tokens again.

All functions block. Any thread may call them, one at a time.
"""

import json
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from clusterkit.base.contexts import contextmanager
from clusterkit.base.system.forks import no_fork
from clusterkit.core.disk.sqlite import FileKind, SqliteFile, transaction
from clusterkit.errors import StateError
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.voter_marks import Marks, merged, unpack_marks
from clusterkit.services.locks.voting import Ballot, Floor, Slot, accept, promise
from clusterkit.services.store.protocol.lineage import Lineage, Run

FILE = "locks-voter.sqlite"
KIND = FileKind(
    name="the file of a voter",
    application=0x636B766F,  # "ckvo"
    format=2,
    schema="CREATE TABLE slot (key TEXT PRIMARY KEY, promised TEXT NOT NULL, accepted TEXT NOT NULL,"
    " version INTEGER NOT NULL, value BLOB) WITHOUT ROWID;"
    "CREATE TABLE voter (id TEXT NOT NULL, opened INTEGER NOT NULL, epoch INTEGER NOT NULL, files TEXT NOT NULL);",
)
_NEW = replace(KIND, format=1)
_FLOOR = "\U0010ffff"  # the last key, so that `rows` returns it after the keys that were deleted in the meantime
_FIRST = "INSERT INTO voter VALUES (?, 0, 0, '{}')"
_LINEAGE = (  # the number has a table of its own, because every vote writes it
    "CREATE TABLE IF NOT EXISTS progress AS SELECT 0 AS commits",
    "CREATE TABLE IF NOT EXISTS lineage AS SELECT '[]' AS runs, '{}' AS marks",
)
_RUNS = 48  # that are kept
_PAGE = 256 << 10  # approximate bytes in a page of `rows`
Row = tuple[str, str, str, int, bytes | None]


class VoterFile:
    """The open file of one voter. Create it with `open`.

    ``token`` is a random text that identifies this opening of the file in the file's `lineage`.
    """

    def __init__(self, file: SqliteFile, token: str = "") -> None:
        self.path = file.path
        self._file = file
        db = file.db

        self.id: str
        self.opened: int
        """How many times the file has been opened."""
        self.epoch: int
        """Proposals from an earlier epoch are refused."""
        self.files: Mapping[str, str]
        """The ids of all voters' files, by voter name. Empty until all voters have met."""
        self.id, self.opened, self.epoch, files = db.execute("SELECT id, opened, epoch, files FROM voter").fetchone()
        self.files = json.loads(files)

        # Each opening begins a new run of the lineage. Earlier runs without a commit are left out.
        with transaction(db):
            for statement in _LINEAGE:
                db.execute(statement)
            commits, runs, marks = db.execute("SELECT commits, runs, marks FROM progress, lineage").fetchone()
            runs = [*(Run(*run) for run in json.loads(runs) if run[0] < commits), Run(commits, token)][-_RUNS:]
            db.execute("UPDATE lineage SET runs = ?", (json.dumps(runs),))
        self.lineage = Lineage(tuple(runs), commits)
        """The history of this file's commits that are on disk."""
        self.marks = unpack_marks(json.loads(marks))
        """The latest known commits of the other voters' files, and any mark of this file that it does not contain."""

    @property
    def _db(self) -> sqlite3.Connection:
        return self._file.db

    @classmethod
    def open(cls, folder: Path, new_id: str) -> Self:
        """Open the file of a state directory, or create it. Raises `StateError`."""
        path = folder / FILE
        with KIND.explained(path):
            if not path.exists():
                _NEW.create(path, (_FIRST, (new_id,)))
            file = SqliteFile.open_shared(path, KIND)
            try:
                file.db.execute("UPDATE voter SET opened = opened + 1")
                return cls(file, new_id)
            except BaseException:
                file.close()
                raise

    @contextmanager
    def _commit(self) -> Iterator[None]:
        """Run the block in a transaction. If it changes anything, add one to the number of commits in `lineage`."""
        db, commits = self._db, self.lineage.commits
        with transaction(db):
            before = db.total_changes
            yield
            if db.total_changes != before:
                db.execute("UPDATE progress SET commits = ?", (commits := commits + 1,))
        self.lineage = Lineage(self.lineage.runs, commits)

    def keep_marks(self, learned: Marks) -> None:
        """Save the marks that are later than the known ones."""
        if (marks := merged(self.marks, learned)) != self.marks:
            with self._access():
                self._db.execute("UPDATE lineage SET marks = ?", (json.dumps(marks),))
            self.marks = marks

    def rename(self, new_id: str) -> None:
        """Change the id of this file to ``new_id``. Does nothing if the file has already entered an epoch."""
        if not self.epoch:
            with self._access():
                self._db.execute("UPDATE voter SET id = ?", (new_id,))
            self.id = new_id

    def answer(self, kind: str, key: str, ballot: Ballot, seen: Versioned) -> tuple[bool, Slot]:
        """Peek at a register, promise a ballot or accept a state. Return whether the voter agrees, and its slot."""
        return self.answer_many(kind, ballot, [(key, seen)])[0]

    def answer_many(
        self, kind: str, ballot: Ballot, states: Sequence[tuple[str, Versioned]]
    ) -> list[tuple[bool, Slot]]:
        """Do what `answer` does for several registers, in one transaction."""
        with self._access():
            if kind == "peek":
                return [(True, self._load(key)) for key, _ in states]
            with self._commit():
                return [self._vote(kind, key, ballot, seen) for key, seen in states]

    def _vote(self, kind: str, key: str, ballot: Ballot, seen: Versioned) -> tuple[bool, Slot]:
        slot = self._load(key)
        changed = promise(slot, ballot) if kind == "promise" else accept(slot, ballot, seen)
        if changed is None:
            return False, slot
        is_from_floor = not changed.accepted.number  # only real states are saved, since other files may merge them
        self._save(key, Slot(changed.promised) if is_from_floor else changed)
        return True, changed

    def _load(self, key: str) -> Slot:
        slot = self._find(key)
        if slot is None or slot.accepted == Ballot():
            slot = self._floor().fill(slot, self.id)
        return slot._replace(promised=max(slot.promised, Ballot(self.epoch)))

    def _find(self, key: str) -> Slot | None:
        row = self._db.execute("SELECT * FROM slot WHERE key = ?", (key,)).fetchone()
        return slot_of(row) if row else None

    def _save(self, key: str, slot: Slot) -> None:
        self._db.execute("INSERT OR REPLACE INTO slot VALUES (?, ?, ?, ?, ?)", row_of(key, slot))

    def keys(self, prefix: str, limit: int) -> list[str]:
        """List the registers that have a value."""
        query = "SELECT key FROM slot WHERE key >= ? AND key < ? AND value IS NOT NULL ORDER BY key LIMIT ?"
        with self._access():
            return [key for (key,) in self._db.execute(query, (prefix, f"{prefix}\U0010ffff", limit))]

    # -- deleting free registers

    def free(self, limit: int) -> dict[str, Slot]:
        """Return the slots of up to ``limit`` registers that have no value, by key. O(registers)."""
        query = "SELECT * FROM slot WHERE value IS NULL AND key < ? LIMIT ?"
        with self._access():
            return {row[0]: slot_of(row) for row in self._db.execute(query, (_FLOOR, limit))}

    def forget(self, keys: Iterable[str], ballot: Ballot) -> None:
        """Delete the registers in ``keys`` that are free and whose state was accepted under ``ballot``."""
        with self._access(), self._commit():
            for key in keys:
                if (slot := self._find(key)) is not None and slot.accepted == ballot and slot.seen.value is None:
                    self._raise_floor(slot)
                    self._db.execute("DELETE FROM slot WHERE key = ?", (key,))

    def _floor(self) -> Floor:
        return Floor().covering(self._find(_FLOOR) or Slot())

    def _raise_floor(self, slot: Slot) -> None:
        before = self._floor()
        if before == Floor():
            self._db.execute(f"PRAGMA user_version = {KIND.format}")
        if (floor := before.covering(slot)) != before:
            self._save(_FLOOR, Slot(floor.promised, seen=Versioned(floor.version, None)))

    # -- voters

    def enter(self, epoch: int, files: Mapping[str, str], rows: Iterable[Row] = (), new_id: str = "") -> None:
        """Enter an epoch in which these files vote, refuse earlier epochs, and merge in the slots of other voters.

        Does nothing if the file is already in this epoch or a later one, because another voter may have been admitted
        concurrently. With ``new_id`` the file starts over and drops its own slots, because they may belong to registers
        that were deleted since.
        """
        if epoch <= self.epoch:
            return
        with self._access(), self._commit():
            if new_id:
                self._db.execute("DELETE FROM slot WHERE key < ?", (_FLOOR,))
                self._db.execute("UPDATE voter SET id = ?", (new_id,))
            for row in rows:
                key, slot = row[0], slot_of(row)
                if key == _FLOOR:
                    self._raise_floor(slot)
                elif (known := self._find(key)) is None or known.accepted < slot.accepted:
                    self._save(key, slot)
            self._db.execute("UPDATE voter SET epoch = ?, files = ?", (epoch, json.dumps(dict(files))))
        self.id, self.epoch, self.files = new_id or self.id, epoch, dict(files)

    def rows(self, after: str) -> list[Row]:
        """Return the rows of the keys that follow ``after``, as many as fit into a message, or [] if there are none."""
        found: list[Row] = []
        room = _PAGE
        with self._access():
            for row in self._db.execute("SELECT * FROM slot WHERE key > ? ORDER BY key", (after,)):
                found.append(row)
                room -= 200 + len(row[4] or b"")
                if room < 0:
                    break
        return found

    # -- closing

    @contextmanager
    def _access(self) -> Iterator[None]:
        with KIND.explained(self.path):
            if self._file.closed:
                raise StateError(f"{self.path} is closed")
            yield

    def close(self) -> None:
        """Close the file. May be called twice."""
        if not self._file.closed:
            with no_fork:
                self._file.close()


def row_of(key: str, slot: Slot) -> Row:
    """Convert a slot to a row."""
    return key, json.dumps(slot.promised), json.dumps(slot.accepted), *slot.seen


def slot_of(row: Any) -> Slot:
    """Convert a row to a slot.

    >>> slot = Slot(Ballot(1, 2, "a"), Ballot(1, 1, "b"), Versioned(4, b"v"))
    >>> slot_of(row_of("x", slot)) == slot
    True
    """
    _, promised, accepted, version, value = row
    return Slot(Ballot(*json.loads(promised)), Ballot(*json.loads(accepted)), Versioned(version, value))
