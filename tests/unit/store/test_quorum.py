from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.clocks.vector import VectorClock
from clusterkit.store.copy import Standing
from clusterkit.store.entries import Reign, Tip
from clusterkit.store.quorum import ElectionResult, have_majority, judge, name_of, newest

HOLDERS = ("a/1", "b/1", "c/1", "d/1", "e/1")
a_set = st.lists(st.sampled_from(HOLDERS), min_size=1, unique=True).map(tuple)
some = st.frozensets(st.sampled_from(HOLDERS))


@given(a_set, some, some)
def test_two_majorities_of_a_set_have_a_member_in_common(
    holders: tuple[str, ...], one: set[str], other: set[str]
) -> None:
    if have_majority((holders,), one) and have_majority((holders,), other):
        assert one & other


@given(a_set, a_set, some)
def test_while_copies_move_both_sets_need_a_majority(
    new: tuple[str, ...], old: tuple[str, ...], some: set[str]
) -> None:
    both = have_majority((new, old), some)
    assert both == (have_majority((new,), some) and have_majority((old,), some))


def test_a_leader_needs_a_majority_or_all_that_are_left() -> None:
    sets = (("a/1", "b/1", "c/1"),)
    assert judge(sets, {"a/1"}, frozenset()) == ElectionResult(False, False, ("b/1", "c/1"))
    assert judge(sets, {"a/1"}, {"b/1"}) == ElectionResult(False, False, ("c/1",))
    assert judge(sets, {"a/1", "c/1"}, {"b/1"}) == ElectionResult(True, False, ())
    assert judge(sets, {"a/1"}, {"b/1", "c/1"}) == ElectionResult(True, True, ())
    assert judge(sets, frozenset(), {"b/1", "c/1"}) == ElectionResult(False, True, ("a/1",))


def test_the_newest_copy_of_each_branch() -> None:
    def standing(number: int, leader: str, branch: str, stamp: int) -> Standing:
        reign = Reign(number, leader, branch)
        return Standing(reign, Tip(reign, stamp), (), VectorClock())

    copies = {
        "a/1": standing(2, "a/1", "x", 5),
        "b/1": standing(2, "a/1", "x", 7),
        "c/1": standing(1, "c/1", "x", 9),
        "d/1": standing(3, "d/1", "y", 1),
        "e/1": standing(0, "", "", 0),
    }
    best = newest(copies.items())
    assert {branch: holder for branch, (holder, _) in best.items()} == {"y": "d/1", "x": "b/1"}
    assert list(best) == ["y", "x"]


def test_every_majority_of_five() -> None:
    for answers in product((False, True), repeat=5):
        some = {holder for holder, answered in zip(HOLDERS, answers, strict=True) if answered}
        assert have_majority((HOLDERS,), some) == (len(some) >= 3)


def test_a_holder_has_the_name_of_its_member() -> None:
    assert name_of("worker/2/5f") == "worker/2"
