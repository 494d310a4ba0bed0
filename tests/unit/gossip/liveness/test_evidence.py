"""Suspicions, refused dials, and the members that can confirm them."""

from random import Random

import pytest

from clusterkit.core.gossip.liveness.evidence import Refusals, Suspicion, Witnesses
from clusterkit.core.gossip.replication.entry import Claim, Rank


def suspicion(enough: int = 3) -> Suspicion:
    return Suspicion((7, 0), 10.0, shortest=2.5, longest=6.0, enough=enough)


def test_each_confirmation_shortens_the_suspicion_by_a_decreasing_amount() -> None:
    one = suspicion()
    deadlines = []
    for by in "abcdef":
        assert one.confirm(by)
        deadlines.append(one.deadline - 10.0)
    assert deadlines == pytest.approx([6.0, 4.25, 3.2263, 2.5, 2.5, 2.5], abs=1e-4)


def test_an_accuser_counts_once() -> None:
    one = suspicion(enough=1)
    assert [one.confirm("a"), one.confirm("a"), one.is_confirmed] == [True, False, False]
    assert [one.confirm("b"), one.is_confirmed, one.deadline] == [True, True, 12.5]


def test_suspicion_that_needs_no_confirmation_has_the_minimum_timeout() -> None:
    assert suspicion(enough=0).deadline == 12.5


def test_restart_resets_the_deadline_and_the_accusers() -> None:
    one = suspicion()
    for by in "abcd":
        one.confirm(by)
    one.defer(13.0)
    one.restart(20.0)
    assert (one.begun, one.deadline, one.accusers, one.is_deferred) == (20.0, 26.0, {}, False)


def test_deferred_verdict_keeps_its_later_deadline() -> None:
    one = suspicion(enough=0)
    one.defer(12.8)
    assert (one.is_deferred, one.deadline) == (True, 12.8)
    one.confirm("a")
    assert one.deadline == 12.8


def noted(*observers: str, incarnation: int = 7) -> Refusals:
    refusals = Refusals(window=1.0)
    for by in observers:
        refusals.add("x", incarnation, by, now=5.0)
    return refusals


def test_observers_count_within_the_window() -> None:
    refusals = noted("a")
    refusals.add("x", 7, "b", now=5.5)
    assert [refusals.observers("x", now) for now in (5.5, 6.0, 6.2, 7.0)] == [["a", "b"], ["a", "b"], ["b"], []]
    assert refusals.observers("y", 5.0) == []


def test_refusal_for_a_later_incarnation_resets_observers_and_an_earlier_incarnation_is_ignored() -> None:
    refusals = noted("a")
    refusals.add("x", 8, "b", now=5.0)
    refusals.add("x", 7, "c", now=5.0)
    assert refusals.observers("x", 5.0) == ["b"]


def test_retracting_a_refusal_removes_the_observer_and_cancels_the_report() -> None:
    refusals = noted("a", "b")
    refusals.schedule("x", at=5.2, now=5.0)
    refusals.retract("x", "a")
    refusals.retract("y", "a")
    assert (refusals.observers("x", 5.0), refusals.deadline, refusals.take_due(9.0)) == (["b"], None, [])


def test_refusal_is_reported_once_within_the_window() -> None:
    refusals = noted("a")
    refusals.schedule("x", at=5.2, now=5.0)
    refusals.schedule("x", at=9.9, now=5.1)
    assert (refusals.deadline, refusals.take_due(5.1), refusals.take_due(5.2), refusals.take_due(5.3)) == (
        5.2,
        [],
        [("x", 7)],
        [],
    )
    refusals.schedule("x", at=6.0, now=6.0)
    assert refusals.deadline is None
    refusals.schedule("x", at=6.3, now=6.3)
    assert refusals.deadline == 6.3


def test_drop_forgets_the_refusals_of_a_member() -> None:
    refusals = noted("a")
    refusals.drop("x")
    refusals.drop("x")
    assert (refusals.names, refusals.observers("x", 5.0)) == ([], [])


NAMES = [f"n{number}" for number in range(20)]


class Claims(dict[str, Claim]):
    def claim(self, name: str) -> Claim:
        return self[name]


def witnesses(names: list[str], *, down: str = "") -> Witnesses:
    claims = Claims({name: Claim(7, 0, Rank.DOWN if name == down else Rank.ALIVE, ready=True) for name in names})
    return Witnesses(names, claims, Random(1))


def test_witnesses_exclude_down_members_and_the_target() -> None:
    assert list(witnesses(["a", "b", "c"], down="b").alive(but="c")) == ["a"]


def test_sample_is_limited_to_the_available_witnesses() -> None:
    one = witnesses(["a", "b", "c", "d"])
    assert sorted(one.sample(9, but="d")) == ["a", "b", "c"]
    drawn = one.sample(2, but="d")
    assert len(set(drawn)) == 2
    assert "d" not in drawn


def order(target: str) -> list[str]:
    """Return the order of reporters, with each position computed by the member that holds it."""
    turns = {}
    for speaker in NAMES:
        turn, of = witnesses([name for name in NAMES if name != speaker]).turn(speaker, target)
        assert of == len(NAMES)
        turns[turn] = speaker
    return [turns[turn] for turn in range(len(NAMES))]


def test_members_agree_on_a_reporting_order_that_differs_by_target() -> None:
    assert order("x") != order("y")


def test_down_members_are_skipped_in_the_reporting_order() -> None:
    first, second, *_ = order("x")
    rest = [name for name in NAMES if name != second]
    assert witnesses(rest, down=first).turn(second, "x") == (0, len(NAMES) - 1)
