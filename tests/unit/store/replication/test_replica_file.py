"""The file of a member's copies: what was written is there, whatever was moved from the log, and damage has a name."""

import shutil
import sqlite3
from pathlib import Path
from random import Random
from typing import Any

import pytest

from clusterkit.clocks.vector import VectorClock
from clusterkit.errors import StoreError
from clusterkit.store.file import StoreFile
from clusterkit.store.protocol.entries import NO_CLOCK, Change, LogPosition, StoreEntry, Term
from clusterkit.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.store.replication import replica_file
from clusterkit.store.replication.journal import Header
from clusterkit.store.replication.replica_file import FILE, ReplicaFile

SAMPLE = Path(__file__).parents[1] / "samples" / "replicas_1.sqlite"
FIRST, LATER = Term(1, "a/5f", "1.a/5f"), Term(4, "b/77", "4.b/77")
OLD = StoreEntry(b"old", FIRST, 3, 20.0)
SETS = (("a/5f", "b/77"), ("a/5f", "c/01"))


def change(key: str, entry: StoreEntry | None, stamp: int, term: Term = FIRST, request: bytes = b"") -> Change:
    return Change(key, entry, term, stamp, request)


def header(before: LogPosition, term: Term, *changes: Change, clock: VectorClock = NO_CLOCK) -> Header:
    last = LogPosition(changes[-1].term, changes[-1].stamp)
    return Header((term.number, term.leader), ReplicaStatus(term, last, SETS, clock), before, changes)


ADA = change("carts\0ada", StoreEntry(b"ada", FIRST, 1, 9.0), 1, request=b"first")
BOB = change("carts\0bob", OLD, 3)
CLOCK = VectorClock({"1.a/5f": 3})
MOVED = Change("", None, LATER, 8, sets=SETS, clock=CLOCK)
RICH = change("carts\0käse", StoreEntry(b"new", LATER, 9, 30.0, (OLD, StoreEntry(b"other", FIRST, 2)), OLD), 9, LATER)
GONE = change("carts\0ada", None, 10, LATER, b"last")
START, X = LogPosition(FIRST, 0), change("x", StoreEntry(b"", FIRST, 1), 1)
PROMISED = Header((7, "c/01"), Replica().status, Replica().last, ())


def filled(directory: Path) -> Path:
    """Write what the sample has."""
    file = ReplicaFile.open(directory, "0badcafe")
    file.write({(768, ADA.key): ADA.entry, (768, BOB.key): OLD}, {768: header(START, FIRST, ADA, BOB)}, 5.0)
    third = header(LogPosition(FIRST, 3), LATER, MOVED, RICH, clock=CLOCK)
    file.write({(768, RICH.key): RICH.entry}, {768: third}, 6.0)
    last = header(LogPosition(LATER, 9), LATER, GONE, clock=CLOCK)
    file.write({(768, GONE.key): None, (769, "x"): X.entry}, {768: last, 769: header(START, FIRST, X)}, 7.5)
    copied = Header((1, "a/5f"), ReplicaStatus(FIRST, LogPosition(FIRST, 5), SETS, NO_CLOCK), LogPosition(FIRST, 5), ())
    file.write({(771, "y"): OLD, (771, "z"): None}, {770: PROMISED, 771: copied}, 8.0)
    file.close()
    return directory / FILE


def read(directory: Path) -> tuple[str, float, dict[int, tuple[Any, ...]]]:
    file = ReplicaFile.open(directory, "another1")
    copies = {
        part: (replica.promised, replica.status, dict(replica.entries), list(replica.log), replica.oldest)
        for part, replica in sorted(file.load().items())
    }
    assert file.load() == {}
    file.close()
    return file.id, file.clock, copies


LAST = ReplicaStatus(LATER, LogPosition(LATER, 10), SETS, CLOCK)
WRITTEN = {
    768: ((4, "b/77"), LAST, {BOB.key: OLD, RICH.key: RICH.entry}, [ADA, BOB, MOVED, RICH, GONE], START),
    769: ((1, "a/5f"), ReplicaStatus(FIRST, LogPosition(FIRST, 1), SETS, NO_CLOCK), {"x": X.entry}, [X], START),
    770: ((7, "c/01"), Replica().status, {}, [], Replica().last),
    771: (
        (1, "a/5f"),
        ReplicaStatus(FIRST, LogPosition(FIRST, 5), SETS, NO_CLOCK),
        {"y": OLD},
        [],
        LogPosition(FIRST, 5),
    ),
}


def test_what_is_written_is_there_when_it_is_opened_again(tmp_path: Path) -> None:
    filled(tmp_path)
    assert read(tmp_path) == read(tmp_path) == ("0badcafe", 8.0, WRITTEN)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_files_of_format_1_stay_readable(tmp_path: Path) -> None:
    """The sample has rows in all tables: `filled` wrote it twice, and changes began to move at the second time."""
    shutil.copy(SAMPLE, tmp_path / FILE)
    assert read(tmp_path) == ("0badcafe", 8.0, WRITTEN)


def test_changes_move_from_the_log_to_the_tables_and_none_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_file, "_MAX_LOG", 2_000)
    chance, copies, stamp, remembered = Random(7), [Replica() for _ in range(20)], 0, 0
    for run in range(8):
        file = ReplicaFile.open(tmp_path, "0badcafe")
        assert file.opened == run + 1
        for part, replica in file.load().items():
            assert (replica.status, replica.promised, replica.entries) == (
                copies[part].status,
                copies[part].promised,
                copies[part].entries,
            )
            assert replica.requests.items() <= copies[part].requests.items()
            assert list(replica.log) == list(copies[part].log)[len(copies[part].log) - len(replica.log) :]
            remembered += len(replica.log)
        for _ in range(40):
            entries: dict[tuple[int, str], StoreEntry | None] = {}
            headers: dict[int, Header] = {}
            for part in chance.sample(range(20), 3):
                before, changes = copies[part].last, []
                for _ in range(chance.randrange(1, 4)):
                    stamp += 1
                    term = Term(1 + stamp // 300, "a/5f", "1.a/5f")
                    entry = StoreEntry(bytes(chance.randrange(99)), term, stamp) if chance.random() < 0.7 else None
                    changes.append(change(str(chance.randrange(30)), entry, stamp, term, str(stamp).encode()))
                    copies[part].apply(changes[-1])
                    copies[part].adopt(term)
                    entries[part, changes[-1].key] = entry
                headers[part] = Header(copies[part].promised, copies[part].status, before, tuple(changes))
            file.write(entries, headers, float(stamp))
        file.close()
    with sqlite3.connect(tmp_path / FILE) as db:
        [(rows,)], [(log,)] = db.execute("SELECT count(*) FROM entry"), db.execute("SELECT count(*) FROM log")
        [(terms,)] = db.execute("SELECT count(*) FROM reign")
    db.close()
    assert remembered > 200
    assert rows > 100  # of 600 keys
    assert log < 80
    assert terms <= 1 + stamp // 300  # one row for each, however many entries it has


@pytest.mark.parametrize(
    ("statement", "reported"),
    [
        ("UPDATE entry SET value = x'00' WHERE part = 768", "a row of entry does not match its checksum"),
        ("UPDATE log SET changes = zeroblob(9)", "a row of log does not match its checksum"),
        ("UPDATE copy SET part = 9 WHERE part = 768", "a row of copy does not match its checksum"),
        ("UPDATE reign SET number = 9", "a row of reign does not match its checksum"),
        ("UPDATE store SET id = 'other'", "a row of store does not match its checksum"),
        ("DELETE FROM reign", "a row is missing"),
        ("DELETE FROM copy; DELETE FROM log", "a row is missing"),
        ("DELETE FROM store", "a row is missing"),
        ("DELETE FROM log WHERE number = (SELECT min(number) + 1 FROM log)", "a row is missing"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path: Path, statement: str, reported: str) -> None:
    shutil.copy(SAMPLE, tmp_path / FILE)
    db = sqlite3.connect(tmp_path / FILE)
    db.executescript(statement)
    db.close()
    with pytest.raises(StoreError, match=reported) as caught:
        ReplicaFile.open(tmp_path, "0badcafe")
    assert caught.value.reason == "damaged"
    assert "move it and store.sqlite-wal, if there is one, away, and start the node again" in str(caught.value)


def test_other_files_and_later_formats_are_refused(tmp_path: Path) -> None:
    StoreFile.open(tmp_path / FILE).close()
    with pytest.raises(StoreError, match="is not a store"):
        ReplicaFile.open(tmp_path, "0badcafe")
    shutil.copy(SAMPLE, tmp_path / FILE)
    with sqlite3.connect(tmp_path / FILE) as db:
        db.execute("PRAGMA user_version = 2")
    db.close()
    with pytest.raises(StoreError, match="has format 2, and this clusterkit reads format 1"):
        ReplicaFile.open(tmp_path, "0badcafe")


def test_a_full_disk_is_reported(tmp_path: Path) -> None:
    file = ReplicaFile.open(tmp_path, "0badcafe")
    file._database._db.execute("PRAGMA max_page_count = 1")
    with pytest.raises(StoreError, match="free some space, and start the node again") as caught:
        file.write({(1, "large"): StoreEntry(bytes(1 << 16), FIRST, 1)}, {1: PROMISED}, 1.0)
    assert caught.value.reason == "full"
    file.close()
    assert read(tmp_path) == ("0badcafe", 0.0, {})
