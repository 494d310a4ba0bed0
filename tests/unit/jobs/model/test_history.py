"""The stored format of steps, and the order in which calls return."""

import random
from math import inf

import pytest

from clusterkit import ValueUnreadable
from clusterkit.jobs.model.history import (
    Blame,
    Overview,
    Step,
    earliest_after,
    overview_of,
    split_key,
    step_key,
    to_forget,
    to_forget_on_request,
)
from clusterkit.jobs.model.step_order import QUIET, StepOrder, Turn


@pytest.mark.stored
def test_a_step_has_format_2_only_if_it_needs_it():
    plain = Step("s", "step", 1.0, result=b"\x01")
    assert plain.dump() == [1, "s", "step", 1.0, "", b"\x01", 0.0, "", "", 0, 0.0]
    stored = plain._replace(position=2.0).dump()
    assert stored == [2, *plain.dump()[1:], {"position": 2.0}]
    assert Step.load("k", [*stored[:-1], {"position": 2.0, "later": 1}]) == plain._replace(position=2.0)
    for damaged in (stored[:-1], [1, *stored[1:]], [3, *stored[1:]], [*stored[:-1], {"position": "2"}]):
        with pytest.raises(ValueUnreadable):
            Step.load("k", damaged)


@pytest.mark.stored
def test_digests_are_stored_in_format_2_but_need_no_feature():
    stored = [2, "s", "step", 1.0, "", b"\x01", 0.0, "", "", 0, 0.0, {"arguments": "7902699b", "changed": "2c624232"}]
    step = Step.load("k", stored)
    assert (step.arguments, step.changed, step.needs_history, step.dump()) == ("7902699b", "2c624232", False, stored)


def test_a_run_that_has_diverged_forgets_nothing():
    steps = {"1/s": Step("s", "step", 3.5, error="OSError")}
    assert (to_forget(steps, Blame()), to_forget(steps, Blame(has_diverged=True))) == (["1/s"], [])


def test_a_failed_child_is_passed_by_a_later_wait_but_not_by_the_end_of_its_sibling():
    steps = {
        "1/a": Step("a", "call", 1.0, ended=3.0, error="JobFailed"),
        "1/b": Step("b", "call", 2.0, ended=4.0),
        "1/s": Step("s", "step", 3.5, error="OSError"),
    }
    assert to_forget(steps, Blame()) == ["1/a"]
    steps["1/c"] = Step("c", "sleep", 5.0)
    assert (to_forget(steps, Blame()), to_forget(steps, Blame(["1/a", "1/s"]))) == ([], ["1/a", "1/s"])
    steps["2/a"] = Step("a#2", "call", 6.0, ended=7.0)
    assert to_forget(steps, Blame(["1/a"])) == []


def turns(order, wall, *, is_running=False):
    found = []
    while isinstance(turn := order.next(wall, 1.0, is_running=is_running, is_looking=False, is_leaving=False), Turn):
        found.append(turn)
    return found, turn


@pytest.mark.parametrize("seed", range(20))
def test_the_history_returns_in_its_order_and_then_the_waits_by_their_ends(seed):
    chance = random.Random(seed)
    history = {f"old {n}": (chance.uniform(1, 50), 0.0) for n in range(8)}
    ends = {f"new {n}": chance.uniform(1, 90) for n in range(8)}
    order, removed = StepOrder(history, 50.0, 100.0), chance.choice([*history])
    for key in chance.sample([*history, *ends], 16):
        if key in ends:
            order.ended(key, ends[key])
        elif key != removed:
            order.begin(key)
            order.ready(key)
    found = turns(order, 100.0)[0] + turns(order, 101.0)[0]
    assert [turn.key for turn in found] == [
        *sorted(history.keys() - {removed}, key=history.get),
        *sorted(ends, key=ends.get),
    ]
    assert [turn.position for turn in found] == sorted({turn.position for turn in found})


def test_a_late_run_keeps_the_time_between_two_ends_while_a_step_runs():
    order = StepOrder({}, 1.0, 100.0)
    order.ended("limit", 60.0)
    order.ended("child", 5.0)
    assert order.next(100.0, 1.0, is_running=False, is_looking=True, is_leaving=False) == inf
    assert order.next(100.0, 1.0, is_running=False, is_looking=False, is_leaving=False) == Turn("child", 5.0)
    assert turns(order, 110.0, is_running=True) == ([], 45.0)
    assert order.place("step", 110.0) == 15.0
    assert turns(order, 160.0, is_running=True)[0] == []  # the step is still being stored
    order.ready("step")
    assert turns(order, 160.0)[0] == [Turn("step", 15.0), Turn("limit", 60.0)]


@pytest.mark.stored
def test_a_step_of_format_1_is_read_and_other_values_are_refused():
    assert Step.load("k", [1, "s", "step", 1.0, "", b"\x01", 0.0, "", "", 0, 0.0]) == Step(
        "s", "step", 1.0, "", b"\x01"
    )
    for damaged in (None, [], [1, "s", "step", "1.0", "", b"\x01", 0.0, "", "", 0, 0.0]):
        with pytest.raises(ValueUnreadable, match="'k' is not in a known format"):
            Step.load("k", damaged)


def test_the_ids_of_children_sort_in_their_order():
    step = Step("m", "map", 1.0, group="x", children=11)
    ids = step.child_ids("g")
    assert (len(ids), ids[0], ids[-1], sorted(ids)) == (11, "g.x.00", "g.x.10", ids)
    assert step._replace(children=10).child_ids("g")[-1] == "g.x.9"


def test_a_forgotten_failure_leaves_an_open_wait_or_a_result_or_nothing():
    wait, step = Step("w", "wait", 1.0, until=5.0, channel="c"), Step("s", "step", 1.0, result=b"\x01")
    assert wait._replace(ended=5.0, error="E", exception=b"e", position=5.0, pause=0.1).without_failure() == wait
    assert step._replace(cancelled_after=2.0).without_failure() == step
    assert Step("s", "step", 1.0, error="E").without_failure() is None


def test_an_overview_has_the_positions_and_the_taken_values_and_the_last_time():
    steps = {
        "1/w": Step("w", "wait", 1.0, channel="c", slot=1, ended=7.0, position=7.0, pause=0.5),
        "2/w": Step("w#2", "wait", 2.0, channel="c", slot=3),
        "1/open": Step("open", "wait", 3.0, channel="d"),
    }
    assert overview_of(steps, 4.0, 99) == Overview({"1/w": (7.0, 0.5)}, {"c": {1, 3}}, 7.0, 4.0, 99)
    assert overview_of({}, 0.0, 99) == Overview({}, {}, 0.0, 0.0, 99)


@pytest.mark.parametrize(
    ("wait", "after_a_retry"),
    [
        (Step("nap", "sleep", 70.0, until=100.0), 40.0),
        (Step("restarted", "wait", 15.0, until=100.0, timeout=5.0), 15.0),
        (Step("sent early", "wait", 110.0), 10.0),
        (Step("child", "call", 15.0, job="check"), 10.0),
    ],
)
def test_after_a_retry_by_hand_only_the_latest_duration_of_a_wait_counts(wait, after_a_retry):
    assert earliest_after(wait, 100.0, 10.0, is_retried=False) == 100.0
    assert earliest_after(wait, 100.0, 10.0, is_retried=True) == after_a_retry


def test_a_call_without_a_position_needs_no_turn():
    order = StepOrder({}, 0.0, 100.0)
    order.begin("new")
    assert (order.ready("new"), order.has_turns, order.has_ends, order.first_end) == (False, False, False, -inf)
    order.ended("late", 9.0)
    order.ended("early", 3.0)
    assert (order.has_turns, order.has_ends, order.first_end) == (False, True, 3.0)


def test_a_call_that_was_passed_over_takes_its_turn_if_it_comes_later():
    order = StepOrder({"a": (1.0, 0.0), "b": (2.0, 0.0)}, 2.0, 100.0)
    assert (turns(order, 101.0), order.has_turns) == (([], inf), False)
    order.begin("a")
    order.begin("b")
    assert (order.ready("b"), order.has_turns, turns(order, 101.0)[0]) == (True, True, [])
    order.ready("a")
    assert turns(order, 101.0)[0] == [Turn("a", 1.0), Turn("b", 2.0)]


def test_cancelled_steps_are_placed_between_the_last_turn_and_the_next():
    order = StepOrder({}, 0.0, 100.0)
    first, _, last = (order.place(key, 100.0) for key in "abc")
    order.ready("a")
    order.ready("c")
    assert turns(order, 100.0)[0] == [Turn("a", first)]
    assert first < order.place_cancelled("b") < order.place_cancelled("other") < last
    assert turns(order, 100.0)[0] == [Turn("c", last)]


def test_the_clock_jumps_to_the_next_end_only_when_the_branches_are_quiet():
    order, idle = StepOrder({}, 1.0, 100.0), {"is_running": False, "is_looking": False, "is_leaving": False}
    order.ended("sleep", 60.0)
    assert order.next(100.0, 0.0, **idle) == QUIET
    assert order.next(100.0, QUIET, **idle) == Turn("sleep", 60.0)


def test_a_chained_failure_is_forgotten_with_those_of_the_steps_inside_it():
    steps = {f"1/{name}": Step(name, "step", 1.0, error="E") for name in ("outer", "outer/inner", "outer too")}
    steps["1/z"] = Step("z", "sleep", 2.0)
    assert to_forget(steps, Blame(["1/outer"])) == ["1/outer", "1/outer/inner"]


def test_a_cancelled_step_is_forgotten_like_a_failed_one():
    assert to_forget({"1/s": Step("s", "step", 1.0, cancelled_after=2.0)}, Blame()) == ["1/s"]


def test_a_second_try_that_was_cancelled_with_its_result_keeps_the_failure_of_the_first():
    second = Step("s#2", "step", 2.0, result=b"\x01", cancelled_after=2.0)
    assert to_forget({"1/s": Step("s", "step", 1.0, error="E"), "2/s": second}, Blame()) == ["2/s"]


def test_a_wait_that_has_not_ended_does_not_keep_an_earlier_failure_of_its_name():
    steps = {"1/c": Step("c", "call", 1.0, ended=2.0, error="E"), "2/c": Step("c#2", "call", 3.0)}
    assert to_forget(steps, Blame(["1/c"])) == ["1/c"]


def decide(order, wall, **state):
    return order.next(wall, 1.0, **{"is_running": False, "is_looking": False, "is_leaving": False, **state})


@pytest.mark.parametrize(
    ("history", "latest", "position"), [({"old": (20.0, 0.0)}, 30.0, 23.0), ({}, 30.0, 33.0), ({}, 0.0, 103.0)]
)
def test_the_clock_of_a_job_begins_where_its_history_ends(history, latest, position):
    assert StepOrder(history, latest, 100.0).place("new", 103.0) == position


def test_the_clock_of_a_job_stands_still_until_its_history_has_returned():
    order = StepOrder({"old": (20.0, 0.0)}, 20.0, 100.0)
    order.begin("old")
    order.ended("sleep", 25.0)
    assert (decide(order, 150.0), order.has_ends) == (inf, True)
    order.ready("old")
    assert decide(order, 150.0) == Turn("old", 20.0)
    assert decide(order, 151.0, is_running=True) == 4.0


def test_a_missing_call_is_passed_over_after_its_pause_unless_a_wait_is_being_looked_at():
    order = StepOrder({"missing": (1.0, 4.0), "next": (2.0, 0.0)}, 2.0, 100.0)
    order.begin("next")
    order.ready("next")
    assert decide(order, 101.0) == pytest.approx(4.0 + QUIET)  # the pause may take a quarter longer
    assert decide(order, 106.0, is_looking=True) == inf
    assert decide(order, 106.0) == Turn("next", 2.0)


def test_a_call_that_comes_late_does_not_bring_back_the_earlier_ones_that_were_passed_over():
    order = StepOrder({"earlier": (1.0, 0.0), "late": (2.0, 0.0)}, 2.0, 100.0)
    assert decide(order, 101.0) == inf
    order.begin("late")
    order.ready("late")
    assert decide(order, 100.0) == Turn("late", 2.0)  # at a time when it would still wait for the earlier one


def test_no_wait_ends_while_the_job_is_leaving_its_worker():
    order = StepOrder({}, 1.0, 100.0)
    order.ended("sleep", 5.0)
    assert (decide(order, 200.0, is_leaving=True), order.has_ends) == (inf, True)


def test_the_clock_does_not_jump_while_a_step_is_being_stored():
    order = StepOrder({}, 1.0, 100.0)
    order.place("step", 100.0)
    order.ended("sleep", 60.0)
    assert (decide(order, 101.0), order.has_ends) == (58.0, True)


def test_the_key_of_a_step_gives_back_its_name_and_number():
    assert step_key("outer/inner", 12) == "12/outer/inner"
    assert split_key("12/outer/inner") == ("outer/inner", 12)


def test_a_request_forgets_all_failures_but_those_that_were_repeated_with_success():
    steps = {
        "1/pay": Step("pay", "step", 1.0, error="E", is_repeated=True),
        "2/pay": Step("pay", "step", 2.0, error="E"),
        "3/pay": Step("pay", "step", 3.0, result=b"\x01"),
        "1/mail": Step("mail", "step", 4.0, error="E", is_repeated=True),
    }
    assert to_forget_on_request(steps) == ["2/pay", "1/mail"]
