"""The replica file: writes persist, also after they move out of the log, and damage is reported."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from clusterkit.clocks.vector import VectorClock
from clusterkit.errors import StoreError
from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.protocol.entries import NO_CLOCK, Change, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.services.store.replication import replica_file
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile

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


def opened(directory: Path, new_id: str = "0badcafe", *, name: str = "a", at: float = 1_000.0) -> ReplicaFile:
    return ReplicaFile.open(directory, name, new_id, lambda: at)


def filled(directory: Path) -> Path:
    """Write what the sample has."""
    file = opened(directory)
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
    file = opened(directory, "another1", name="b")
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


def test_written_replicas_are_read_after_reopening(tmp_path: Path) -> None:
    filled(tmp_path)
    assert read(tmp_path) == read(tmp_path) == ("0badcafe", 8.0, WRITTEN)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


@pytest.mark.stored
def test_files_of_format_1_stay_readable(tmp_path: Path) -> None:
    """The sample has rows in all tables: `filled` wrote it twice, and changes began to move at the second time."""
    shutil.copy(SAMPLE, tmp_path / FILE)
    os.utime(tmp_path / FILE, (900.0, 900.0))
    assert read(tmp_path) == read(tmp_path) == ("0badcafe", 108.0, WRITTEN)  # 100 s after it was modified
    with closing(opened(tmp_path, name="c")) as file:
        assert file.replica == "b/0badcafe"  # the node that migrated it
        file.write({}, {770: PROMISED}, 110.0)
    assert read(tmp_path) == ("0badcafe", 110.0, WRITTEN)


@pytest.mark.stored
def test_files_of_format_2_stay_readable(tmp_path: Path) -> None:
    """The sample was made like that of format 1, at the wall time 1000."""
    shutil.copy(SAMPLE.with_name("replicas_2.sqlite"), tmp_path / FILE)
    assert read(tmp_path) == ("0badcafe", 8.0, WRITTEN)
    with closing(opened(tmp_path, name="c", at=1_030.0)) as file:
        assert (file.replica, file.clock) == ("a/0badcafe", 38.0)


def test_the_clock_advances_while_the_file_is_closed_and_never_goes_back(tmp_path: Path) -> None:
    filled(tmp_path)
    for at, clock in [(1_050.0, 58.0), (1_060.0, 68.0), (5.0, 68.0), (1_070.0, 78.0)]:
        with closing(opened(tmp_path, at=at)) as file:
            assert file.clock == clock
    with closing(opened(tmp_path, at=500.0)) as file:  # the wall clock was set back for good
        file.write({}, {770: PROMISED}, 80.0)
    with closing(opened(tmp_path, at=510.0)) as file:
        assert file.clock == 90.0


@pytest.mark.parametrize("max_log", [0, 1 << 20])
def test_partition_0_and_replicas_without_entries_or_term_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_log: int
) -> None:
    monkeypatch.setattr(replica_file, "_MAX_LOG", max_log)
    blank = Replica()
    placed = blank.status._replace(sets=SETS)
    with closing(opened(tmp_path)) as file:
        file.write({(0, "x"): X.entry}, {0: header(START, FIRST, X)}, 1.0)
        for _ in range(4):
            file.write({}, {1: Header(blank.promised, blank.status, blank.last, ())}, 1.0)
            file.write({}, {2: Header(blank.promised, placed, blank.last, ())}, 1.0)
    replicas = read(tmp_path)[2]
    assert replicas[0][:3] == WRITTEN[769][:3]
    assert replicas[1] == (blank.promised, blank.status, {}, [], blank.last)
    assert replicas[2] == (blank.promised, placed, {}, [], blank.last)


def test_changes_move_from_the_log_to_the_tables_and_none_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_file, "_MAX_LOG", 2_000)
    chance, copies, stamp, remembered = Random(7), [Replica() for _ in range(20)], 0, 0
    for run in range(8):
        file = opened(tmp_path)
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
        ("DELETE FROM store", "with its id is missing"),
        ("DELETE FROM log WHERE number = (SELECT min(number) + 1 FROM log)", "a row is missing"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path: Path, statement: str, reported: str) -> None:
    shutil.copy(SAMPLE, tmp_path / FILE)
    db = sqlite3.connect(tmp_path / FILE)
    db.executescript(statement)
    db.close()
    with pytest.raises(StoreError, match=reported) as caught:
        opened(tmp_path)
    assert caught.value.reason == "damaged"
    assert "move it away, with store.sqlite-wal" in str(caught.value)


def test_other_files_and_later_formats_are_refused(tmp_path: Path) -> None:
    StoreFile.open(tmp_path / FILE).close()
    with pytest.raises(StoreError, match="not a store"):
        opened(tmp_path)
    shutil.copy(SAMPLE, tmp_path / FILE)
    with sqlite3.connect(tmp_path / FILE) as db:
        db.execute("PRAGMA user_version = 3")
    db.close()
    with pytest.raises(StoreError, match="has format 3, but this clusterkit reads format 2"):
        opened(tmp_path)


def test_a_full_disk_is_reported(tmp_path: Path) -> None:
    file = opened(tmp_path)
    file._database._db.execute("PRAGMA max_page_count = 1")
    with pytest.raises(StoreError, match="free some space, and start the node again") as caught:
        file.write({(1, "large"): StoreEntry(bytes(1 << 16), FIRST, 1)}, {1: PROMISED}, 1.0)
    assert caught.value.reason == "full"
    file.close()
    assert read(tmp_path) == ("0badcafe", 0.0, {})


@pytest.mark.parametrize("max_log", [1, 1 << 20])
def test_evicting_cached_term_ids_does_not_change_the_loaded_data(tmp_path, monkeypatch, max_log):
    monkeypatch.setattr(replica_file, "_MAX_LOG", max_log)
    for name, limit in (("kept", 100), ("forgotten", 0)):
        monkeypatch.setattr(replica_file, "_MAX_TERMS", limit)
        (tmp_path / name).mkdir()
        with closing(sqlite3.connect(filled(tmp_path / name))) as db:
            [(terms,)] = db.execute("SELECT count(*) FROM reign")
        assert (terms > 2) == (name == "forgotten" and max_log == 1)
    expected = read(tmp_path / "kept")
    assert read(tmp_path / "forgotten") == read(tmp_path / "forgotten") == expected
