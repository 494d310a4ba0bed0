"""The runs and marks in the file of a member's replicas."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit.errors import StoreError
from clusterkit.services.store.protocol.entries import NO_CLOCK, Change, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.lineage import Lineage, Run
from clusterkit.services.store.protocol.replica import ReplicaStatus
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile

SAMPLE = Path(__file__).parents[1] / "samples" / "replicas_2_lineage.sqlite"
TERM = Term(1, "a/first", "branch")
MARK = Lineage((Run(0, "theirs", 0),), 7, "b")


def opened(directory, token):
    return closing(ReplicaFile.open(directory, "a", token, lambda: 1_000.0))


def write(file, stamp, *, key="", term=TERM):
    """Save a change of a key, or else only a term, in a partition of which the file is the only voter."""
    entry = StoreEntry(b"value", term, stamp)
    status = ReplicaStatus(term, LogPosition(term if key else TERM, stamp), (("a/first",),), NO_CLOCK)
    changes = (Change(key, entry, term, stamp),) if key else ()
    file.write({(768, key): entry} if key else {}, {768: Header(term.ballot, status, status.last, changes)}, 1.0)


def fill(directory):
    """Write what the sample has."""
    with opened(directory, "first") as file:
        write(file, 5, key="carts\0ada")
    with opened(directory, "unused"):
        pass
    with opened(directory, "second") as file:
        file.tables.unsaved["b/theirs"] = (MARK,)
        write(file, 5, term=TERM._replace(number=2))
        assert file.relied_on == 0  # nobody else took part in that election


@pytest.mark.parametrize("is_sample", [False, True])
@pytest.mark.stored
def test_runs_and_marks_are_read_as_they_were_written(tmp_path, is_sample):
    shutil.copy(SAMPLE, tmp_path / FILE) if is_sample else fill(tmp_path)
    with opened(tmp_path, "third") as file:
        assert file.lineage == Lineage((Run(0, "first", 0), Run(1, "second"), Run(2, "third")), 2)
        assert file.tables.marks == {"b/theirs": (MARK,)}
        write(file, 6, key="carts\0bob")
        assert (file.relied_on, file.lineage.runs[-1]) == (3, Run(2, "third", 5))


def test_a_renamed_file_keeps_its_values_and_undoes_its_own_elections(tmp_path):
    fill(tmp_path)
    with opened(tmp_path, "third") as file:
        file.rename("a/renamed", None)
    with opened(tmp_path, "fourth") as file:
        replica = file.load()[768]
        assert (file.replica, replica.term, list(replica.entries)) == ("a/renamed", TERM, ["carts\0ada"])


def test_a_renamed_file_has_its_own_writes_on_a_new_branch(tmp_path):
    fill(tmp_path)
    with opened(tmp_path, "third") as file:
        write(file, 6, key="carts\0bob")
    with opened(tmp_path, "fourth") as file:
        file.rename("a/renamed", 5)
    with opened(tmp_path, "fifth") as file:
        replica = file.load()[768]
        assert replica.term.branch != TERM.branch
        assert [entry.term for entry in replica.entries.values()] == [TERM, replica.term]


@pytest.mark.parametrize("statement", ["UPDATE run SET token = 'other'", "UPDATE mark SET replica = 'other'"])
def test_modified_row_is_reported_as_damage(tmp_path, statement):
    fill(tmp_path)
    with closing(sqlite3.connect(tmp_path / FILE)) as db, db:
        db.execute(statement)
    with pytest.raises(StoreError, match="does not match its checksum"):
        opened(tmp_path, "third")
