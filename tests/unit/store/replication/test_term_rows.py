"""The replica file does not keep a row for every leader that it has ever had."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from clusterkit.services.store.protocol.entries import NO_CLOCK, Change, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.replica import ReplicaStatus
from clusterkit.services.store.replication import replica_file
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile

PART, MAX_TERMS = 768, 10


def open_file(directory):
    return ReplicaFile.open(directory, "a", "d00000001", lambda: 1_000.0)


def write_in_new_term(file, number, key, *, is_copied):
    """Write a value as a change, or as a state transfer does: then the log itself refers to the term's row."""
    term = Term(number, "a/d00000001", "branch")
    entry, last = StoreEntry(b"value", term, number), LogPosition(term, number)
    changes = () if is_copied else (Change(key, entry, term, number),)
    status = ReplicaStatus(term, last, (("a/d00000001",),), NO_CLOCK)
    file.write({(PART, key): entry}, {PART: Header(term.ballot, status, last._replace(stamp=0), changes)}, 0.0)
    return entry


def after_crash(directory, copy):
    """Return how many terms the open file has, and the entries that a member would read from it."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(directory, copy)
    with closing(sqlite3.connect(copy / FILE)) as connection:
        [(terms,)] = connection.execute("SELECT count(*) FROM reign")
    with closing(open_file(copy)) as file:
        return terms, dict(file.load()[PART].entries)


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state"


@pytest.mark.parametrize("is_copied", [False, True])
def test_unused_terms_are_deleted_while_the_file_is_open(directory, tmp_path, monkeypatch, is_copied):
    monkeypatch.setattr(replica_file, "_MAX_TERMS", MAX_TERMS)
    monkeypatch.setattr(replica_file, "_MAX_LOG", 400)
    with closing(open_file(directory)) as file:
        expected = {"old": write_in_new_term(file, 1, "old", is_copied=is_copied)}
        for number in range(2, 120):
            key = f"key {number % 3}"
            expected[key] = write_in_new_term(file, number, key, is_copied=is_copied)
            if number % 5 == 0:
                terms, entries = after_crash(directory, tmp_path / "copy")
                assert entries == expected
                assert terms <= len(expected) + 3 * MAX_TERMS


def test_a_rewritten_file_has_only_the_terms_of_its_values(directory, tmp_path, monkeypatch):
    monkeypatch.setattr(replica_file, "_MIN_WASTE", 0)
    with closing(open_file(directory)) as file:
        for number in range(1, 200):
            entry = write_in_new_term(file, number, "key", is_copied=True)
        file.tidy(0.0)
        assert after_crash(directory, tmp_path / "copy") == (1, {"key": entry})
        entry = write_in_new_term(file, 199, "key", is_copied=True)
        assert after_crash(directory, tmp_path / "copy")[1] == {"key": entry}
