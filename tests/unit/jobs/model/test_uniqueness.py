"""Which job holds a unique key, and the records of unique jobs."""

import pytest

from clusterkit.errors import ValueUnreadable
from clusterkit.jobs.model import transitions, uniqueness
from clusterkit.jobs.model.backlog import Terms, comes_alone
from clusterkit.jobs.model.records import UNIQUE, VALUES, JobRecord, dump, load
from clusterkit.jobs.model.uniqueness import Holder, Pointer, Step

JOB = transitions.require(JobRecord("f", args=b"old", enqueued=1.0, unique="7"), UNIQUE)
KEY, POINTER = "unique/f\t7", Pointer("id", "token")
RUNNING = transitions.claim(JOB, "a/1/1", transitions.Policy(), 2.0)
NEW = JOB._replace(args=b"new", enqueued=5.0, due=9.0, replaces=True)


@pytest.mark.stored
def test_a_pointer_is_stored_with_its_format():
    assert (uniqueness.pointer_key(JOB), POINTER.dump()) == (KEY, [1, "id", "token"])
    assert (Pointer.load(KEY, POINTER.dump()), Pointer.load(KEY, None)) == (POINTER, ("", ""))


@pytest.mark.parametrize("value", [[2, "id", "token"], [1, "id"], [1, 7, "token"], "id"])
def test_a_pointer_of_another_format_is_refused(value):
    with pytest.raises(ValueUnreadable) as raised:
        Pointer.load(KEY, value)
    assert raised.value.key == KEY


@pytest.mark.parametrize(
    ("record", "holder", "is_obsolete"),
    [
        (None, Holder.NONE, True),
        (JOB, Holder.WAITING, False),
        (JOB._replace(unique="8"), Holder.NONE, True),
        (JOB._replace(name="g"), Holder.NONE, True),
        (uniqueness.propose(JOB, "token"), Holder.UNCONFIRMED, False),
        (uniqueness.propose(JOB, "a later call with this id"), Holder.NONE, False),
        (RUNNING, Holder.NONE, False),
        (transitions.fail(RUNNING, "E", "", 3.0, 0.0), Holder.WAITING, False),
        (transitions.suspend(RUNNING._replace(generation="g"), 50.0, ""), Holder.NONE, False),
        (transitions.fail(RUNNING._replace(generation="g"), "E", "", 3.0, 0.0), Holder.NONE, False),
        (transitions.accept_values(JOB, "g"), Holder.WAITING, False),
        (transitions.expiring(JOB, 10.5), Holder.WAITING, False),
        (transitions.expiring(JOB, 10.0), Holder.OVERDUE, False),
        (transitions.succeed(RUNNING, b"", 3.0), Holder.NONE, True),
        (transitions.give_up(RUNNING, "E", "", 3.0), Holder.NONE, True),
        (transitions.retry(transitions.cancel(JOB, 3.0), 4.0), Holder.NONE, True),
    ],
)
def test_only_a_job_that_will_run_from_its_first_line_holds_its_key(record, holder, is_obsolete):
    assert uniqueness.holder_of(KEY, POINTER, record, 10.0) is holder
    assert uniqueness.is_obsolete(KEY, record) == is_obsolete


def test_a_tentative_job_is_deleted_unless_it_is_confirmed():
    tentative = load(JobRecord, "", dump(uniqueness.propose(NEW, "token")))
    assert (transitions.ttl_of(tentative), transitions.cancel(tentative, 6.0)) == (60.0, None)
    assert uniqueness.confirm(tentative) == NEW._replace(replaces=False)
    assert transitions.ttl_of(uniqueness.confirm(tentative)) is None


def test_a_replacement_keeps_only_the_place_and_the_values():
    failed = transitions.fail(RUNNING, "E", "trace", 3.0, 0.0)
    assert uniqueness.replace(failed, NEW) == NEW._replace(enqueued=1.0, created=5.0, replaces=False)
    replaced = uniqueness.replace(transitions.accept_values(JOB, "g"), NEW._replace(due=0.0))
    assert (replaced.generation, replaced.needs) == ("g", f"{UNIQUE} {VALUES}")
    assert (replaced.place, replaced.ready_at) == (1.0, 5.0)


def test_a_late_job_replaces_only_the_arguments_of_a_call_that_is_not_newer():
    replaced = uniqueness.replace(JOB, NEW)
    assert [uniqueness.replaces_late(replaced, NEW._replace(enqueued=at)) for at in (4.0, 5.0)] == [False, True]
    assert [uniqueness.replaces_late(JOB, NEW._replace(enqueued=at)) for at in (0.5, 4.0)] == [False, True]
    assert not uniqueness.replaces_late(JOB, NEW._replace(replaces=False))


def test_the_latest_replacement_or_else_the_earliest_call_stands_for_its_duplicates():
    other, overdue = JOB._replace(unique="8"), transitions.expiring(NEW, 9.0)
    jobs = {"a": JOB, "c": NEW, "b": NEW, "d": NEW._replace(enqueued=2.0), "f": other, "e": other, "g": overdue}
    assert sorted(uniqueness.duplicates(jobs.items(), 10.0)) == [["c", "b", "d", "a"], ["e", "f"], ["g"]]


def test_a_duplicate_names_the_job_that_does_its_work():
    record = uniqueness.as_duplicate(NEW, "other", 6.0)
    assert (record.state, record.finished, record.replaces) == ("cancelled", 6.0, False)
    assert "'other'" in record.error


def test_a_serial_worker_gets_a_unique_job_in_a_reply_of_its_own():
    serial = Terms("v1", follows={})
    assert (comes_alone(JOB, serial), comes_alone(JobRecord("f"), serial)) == (True, False)
    assert not comes_alone(JOB, Terms("v1"))


@pytest.mark.parametrize(("own", "other", "kept"), [(0, 9, 0), (9, 0, 0), (9, 5, 9), (5, 9, 9)])
def test_a_job_with_a_duplicate_gets_the_later_deadline_or_none(own, other, kept):
    assert uniqueness.outlasting(JOB._replace(expires=own), NEW._replace(expires=other)) == JOB._replace(expires=kept)


@pytest.mark.parametrize(
    ("new", "held", "direct", "late"),
    [
        (NEW, None, Step.TAKE_KEY, Step.TAKE_KEY),
        (NEW, RUNNING, Step.TAKE_KEY, Step.TAKE_KEY),
        (NEW, uniqueness.propose(JOB, "token"), Step.CONFIRM_HOLDER, Step.CONFIRM_HOLDER),
        (NEW, transitions.expiring(JOB, 10.0), Step.DROP_HOLDER, Step.DROP_HOLDER),
        (NEW, JOB, Step.REPLACE_HOLDER, Step.REPLACE_HOLDER),
        (NEW, transitions.expiring(JOB._replace(enqueued=6.0), 20.0), Step.REPLACE_HOLDER, Step.JOIN_HOLDER),
        (JOB, JOB, Step.JOIN_HOLDER, Step.JOIN_HOLDER),
        (JOB, transitions.expiring(JOB, 20.0), Step.EXTEND_HOLDER, Step.EXTEND_HOLDER),
        (transitions.expiring(JOB, 30.0), transitions.expiring(JOB, 20.0), Step.EXTEND_HOLDER, Step.EXTEND_HOLDER),
        (transitions.expiring(JOB, 20.0), transitions.expiring(JOB, 30.0), Step.JOIN_HOLDER, Step.JOIN_HOLDER),
    ],
)
def test_the_next_step_differs_for_a_late_job_only_if_the_holder_is_newer(new, held, direct, late):
    steps = [uniqueness.next_step(new, POINTER, held, 10.0, is_late=is_late) for is_late in (False, True)]
    assert steps == [direct, late]
    assert direct.is_duplicate == (uniqueness.holder_of(KEY, POINTER, held, 10.0) is Holder.WAITING)


@pytest.mark.parametrize(
    ("record", "early", "late"),
    [
        (RUNNING, True, False),
        (RUNNING._replace(first_started=2.0, started=200.0), True, True),
        (transitions.fail(RUNNING, "E", "", 3.0, 0.0), True, True),
        (JOB._replace(first_started=2.0, started=200.0), True, False),
        (RUNNING._replace(waits_at="approval"), False, False),
        (RUNNING._replace(unique="8"), False, False),
    ],
    ids=["a long attempt", "a new attempt", "a retry", "polling", "waiting", "another key"],
)
def test_a_job_keeps_its_turn_unless_it_may_never_end(record, early, late):
    assert [uniqueness.keeps_turn(uniqueness.turn_key(JOB), record, now) for now in (301.0, 302.0)] == [early, late]


def test_a_job_waits_for_its_turn_for_at_most_half_of_its_time():
    expiring = transitions.expiring(JOB, 21.0)
    assert [uniqueness.may_wait(expiring, until) for until in (10.9, 11.0)] == [True, False]
    assert uniqueness.may_wait(JOB, 1e12)
