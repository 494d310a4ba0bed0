from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.clocks.vector import VectorClock
from clusterkit.store.protocol.entries import LogPosition, Term
from clusterkit.store.protocol.quorum import ElectionResult, has_quorum, judge, name_of, newest
from clusterkit.store.protocol.replica import ReplicaStatus

HOLDERS = ("a/1", "b/1", "c/1", "d/1", "e/1")
a_set = st.lists(st.sampled_from(HOLDERS), min_size=1, unique=True).map(tuple)
some = st.frozensets(st.sampled_from(HOLDERS))


@given(a_set, some, some)
def test_two_majorities_of_a_set_have_a_member_in_common(
    holders: tuple[str, ...], one: set[str], other: set[str]
) -> None:
    if has_quorum((holders,), one) and has_quorum((holders,), other):
        assert one & other


@given(a_set, a_set, some)
def test_while_copies_move_both_sets_need_a_majority(
    new: tuple[str, ...], old: tuple[str, ...], some: set[str]
) -> None:
    both = has_quorum((new, old), some)
    assert both == (has_quorum((new,), some) and has_quorum((old,), some))


def test_a_leader_needs_a_majority_or_all_that_are_left() -> None:
    sets = (("a/1", "b/1", "c/1"),)
    assert judge(sets, {"a/1"}, frozenset()) == ElectionResult(False, False, ("b/1", "c/1"))
    assert judge(sets, {"a/1"}, {"b/1"}) == ElectionResult(False, False, ("c/1",))
    assert judge(sets, {"a/1", "c/1"}, {"b/1"}) == ElectionResult(True, False, ())
    assert judge(sets, {"a/1"}, {"b/1", "c/1"}) == ElectionResult(True, True, ())
    assert judge(sets, frozenset(), {"b/1", "c/1"}) == ElectionResult(False, True, ("a/1",))


def test_the_newest_copy_of_each_branch() -> None:
    def status(number: int, leader: str, branch: str, stamp: int) -> ReplicaStatus:
        term = Term(number, leader, branch)
        return ReplicaStatus(term, LogPosition(term, stamp), (), VectorClock())

    copies = {
        "a/1": status(2, "a/1", "x", 5),
        "b/1": status(2, "a/1", "x", 7),
        "c/1": status(1, "c/1", "x", 9),
        "d/1": status(3, "d/1", "y", 1),
        "e/1": status(0, "", "", 0),
    }
    best = newest(copies.items())
    assert {branch: holder for branch, (holder, _) in best.items()} == {"y": "d/1", "x": "b/1"}
    assert list(best) == ["y", "x"]


def test_every_majority_of_five() -> None:
    for answers in product((False, True), repeat=5):
        some = {holder for holder, answered in zip(HOLDERS, answers, strict=True) if answered}
        assert has_quorum((HOLDERS,), some) == (len(some) >= 3)


def test_a_holder_has_the_name_of_its_member() -> None:
    assert name_of("worker/2/5f") == "worker/2"
