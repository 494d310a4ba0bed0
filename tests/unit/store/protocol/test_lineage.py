"""Which files contain a mark, and where two copies of a file have parted."""

import pytest

from clusterkit.services.store.protocol.entries import NO_CLOCK, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.lineage import Lineage, Run, disown, unpack_lineage, with_mark
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus

FIRST, SECOND = Run(0, "first", 0), Run(10, "second", 500)
MARK = Lineage((FIRST, SECOND), 15)


@pytest.mark.parametrize(
    ("runs", "commits", "is_contained"),
    [
        pytest.param((FIRST, SECOND), 15, True, id="unchanged"),
        pytest.param((FIRST, SECOND, Run(15, "third")), 15, True, id="a crash right after the commit"),
        pytest.param((Run(40, "ninth"),), 50, True, id="the run is no longer listed"),
        pytest.param((FIRST, SECOND, Run(14, "copy")), 14, False, id="copied while it was open"),
        pytest.param((FIRST, SECOND, Run(14, "copy")), 90, False, id="and used since"),
        pytest.param((FIRST, Run(10, "copy")), 90, False, id="copied while it was closed"),
    ],
)
def test_only_the_file_that_made_a_mark_contains_it(runs, commits, is_contained):
    assert Lineage(runs, commits).contains(MARK) == is_contained


def test_a_copy_has_diverged_from_its_first_run_that_others_may_rely_on():
    idle = (FIRST, Run(10, "idle"))
    assert Lineage(idle, 12).diverged_at(MARK) is None
    assert Lineage((*idle, Run(12, "used", 500), Run(30, "later", 900)), 40).diverged_at(MARK) == 500


def test_a_later_mark_replaces_an_earlier_one_and_a_contradicting_one_is_kept_beside_it():
    later, copy = MARK._replace(commits=20), Lineage((FIRST, Run(10, "copy")), 30)
    assert with_mark((MARK,), later) == with_mark((later,), MARK) == (later,)
    assert with_mark((MARK,), copy) == (MARK, copy)


def test_a_lineage_is_read_from_plain_lists():
    assert unpack_lineage([[list(FIRST), list(SECOND)], 15, ""]) == MARK


def written_by(*voters):
    """Return a replica with one value from stamp 5 and one from stamp 9."""
    replica, term = Replica(), Term(3, voters[0], "first")
    entries = {"old": StoreEntry(b"1", term, 5), "new": StoreEntry(b"2", term, 9)}
    replica.replace(entries, ReplicaStatus(term, LogPosition(term, 9), (voters,), NO_CLOCK))
    return replica


def test_a_copy_moves_only_what_it_wrote_alone_to_a_new_branch():
    alone, shared = written_by("a/d1"), written_by("a/d1", "b/d2")
    [(part, changed)] = disown({768: alone, 769: shared}, "a/d1", "c/d3", 5)
    assert (part, list(changed)) == (768, ["new"])
    assert alone.term.branch == changed["new"].term.branch != "first"
    assert shared.term.branch == "first"


def test_a_copy_that_wrote_nothing_takes_back_its_elections():
    replica = written_by("a/d1")
    replica.term = Term(4, "a/d1", "first")
    assert list(disown({768: replica}, "a/d1", "c/d3", None)) == [(768, {})]
    assert replica.term.number == 3
