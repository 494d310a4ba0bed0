"""What one host does for the workers that should run there."""

import signal
from dataclasses import replace
from math import inf

import pytest

from clusterkit.portal.scheduler.lifecycle import MAX_TRIES
from clusterkit.portal.scheduler.records import Worker
from clusterkit.portal.scheduler.roster import Orders, Roster
from clusterkit.portal.scheduler.tasks import Task

TASKS = {"a": Task(("a",)), "b": Task(("b",), restart="never"), "f": Task(("f",), restart="on-failure")}


def accepted(*names: str) -> dict[str, Worker]:
    return {name: Worker(name[0], "one", "me", once=name[0] == "b") for name in names}


def test_a_worker_starts_once_it_is_accepted() -> None:
    roster = Roster("one", TASKS)
    records = {"a-1": Worker("a", "one"), "a-2": Worker("a", "two"), "c-1": Worker("c", "one")}
    assert roster.step(0.0, records, "me") == Orders()
    assert roster.records_to_write(records, "me") == accepted("a-1")
    assert roster.step(0.0, accepted("a-1"), "me") == Orders({"a-1": ("a", TASKS["a"])})
    assert roster.records_to_write(accepted("a-1"), "me") == {}
    roster.started("a-1", 0.0)
    assert roster.report() == {"a-1": {"task": "a", "state": "running", "restarts": 0, "why": ""}}
    assert (roster.due, len(roster), roster.processes) == (inf, 1, {"a-1"})


def test_a_worker_that_belongs_elsewhere_is_stopped_and_forgotten() -> None:
    roster = Roster("one", TASKS)
    roster.adopt("a-1", "a", 0.0)
    roster.adopt("old-1", "old", 0.0)  # its task is no longer in the file
    assert roster.step(0.0, {"a-1": Worker("a", "two")}, "me") == Orders(
        signals={"a-1": signal.SIGTERM, "old-1": signal.SIGTERM}
    )
    assert roster.due == 10.0
    assert roster.step(10.0, {}, "me") == Orders(signals={"a-1": signal.SIGKILL, "old-1": signal.SIGKILL})
    roster.ended("a-1", 10.1, -9)
    roster.ended("old-1", 10.1, -9)
    assert roster.step(10.1, {}, "me") == Orders()
    assert (len(roster), roster.due) == (0, inf)


def test_a_worker_of_the_former_agent_goes_on_until_it_is_accepted_again() -> None:
    roster = Roster("one", TASKS)
    roster.adopt("a-1", "a", 0.0)
    before = {"a-1": Worker("a", "one", "former")}
    assert roster.step(0.0, before, "me") == Orders()
    assert roster.records_to_write(before, "me") == accepted("a-1")


def test_finished_worker_is_recorded_as_done_and_a_new_record_restarts_it() -> None:
    roster = Roster("one", TASKS)
    roster.step(0.0, accepted("b-1"), "me")
    roster.started("b-1", 0.0)
    roster.ended("b-1", 1.0, 0)
    done = {"b-1": Worker("b", "one", "me", done=True, once=True)}
    assert roster.records_to_write(accepted("b-1"), "me") == done
    new = {"b-1": Worker("b", "one")}
    assert roster.records_to_write(new, "me") == accepted("b-1")
    assert roster.step(2.0, new, "me") == Orders()
    assert roster.step(2.0, accepted("b-1"), "me") == Orders({"b-1": ("b", TASKS["b"])})
    roster.not_started("b-1", 2.0, "no memory")
    assert roster.report()["b-1"]["why"] == "no memory"
    assert roster.step(2.1, done, "me") == Orders()
    assert len(roster) == 0


def running(name: str) -> Roster:
    roster = Roster("one", TASKS)
    roster.records_to_write({name: Worker(name[0], "one")}, "me")
    roster.step(0.0, accepted(name), "me")
    assert list(roster.step(0.0, accepted(name), "me").start) == [name]
    roster.started(name, 0.0)
    return roster


@pytest.mark.parametrize(("name", "code", "failure"), [("b-1", 0, ""), ("b-1", 3, "exit code 3"), ("f-1", 0, "")])
def test_a_result_outlives_the_lease_and_the_agent(name: str, code: int, failure: str) -> None:
    roster, successor, records = running(name), Roster("one", TASKS), accepted(name)
    roster.ended(name, 1.0, code)
    roster.step(2.0, None, "me")
    successor.adopt_end(name, code)
    for each in (roster, successor):
        assert each.step(3.0, records, "next") == Orders()
        done = each.records_to_write(records, "next")
        assert done == {name: replace(records[name], done=True, failure=failure)}
        assert each.take_obsolete() == set()
        assert (each.records_to_write(done, "next"), each.take_obsolete()) == ({}, {name})


@pytest.mark.parametrize(("name", "code"), [("a-1", 0), ("f-1", 1), ("f-1", None)])
def test_other_workers_start_again_with_the_next_agent(name: str, code: int | None) -> None:
    roster = Roster("one", TASKS)
    roster.adopt_end(name, code)
    assert roster.records_to_write(accepted(name), "next") == {name: Worker(name[0], "one", "next")}


def test_a_run_once_worker_that_was_interrupted_has_failed() -> None:
    roster = running("b-1")
    assert roster.step(1.0, None, "me") == Orders(signals={"b-1": signal.SIGTERM})
    roster.ended("b-1", 1.0, -15)
    record = roster.records_to_write(accepted("b-1"), "me", accept=False)["b-1"]
    assert (record.done, record.failure) == (True, "stopped before it had finished: ended by SIGTERM")
    record = Roster("one", TASKS).records_to_write(accepted("b-1"), "next")["b-1"]
    assert (record.done, "unknown" in record.failure) == (True, True)


def test_unstarted_run_once_worker_is_kept_or_released() -> None:
    roster, new = Roster("one", TASKS), {"b-1": Worker("b", "one")}
    assert roster.records_to_write(new, "me", accept=False) == {}
    assert roster.records_to_write(accepted("b-1"), "next") == {"b-1": Worker("b", "one", "next", once=True)}
    assert roster.records_to_write(accepted("b-1"), "me", accept=False) == new


def test_the_result_of_a_former_record_does_not_count() -> None:
    roster = running("b-1")
    roster.step(1.0, {}, "me")
    assert roster.records_to_write({"b-1": Worker("b", "one")}, "me") == accepted("b-1")
    roster.ended("b-1", 2.0, -15)
    assert roster.records_to_write(accepted("b-1"), "me") == {}
    assert list(roster.step(2.0, accepted("b-1"), "me").start) == ["b-1"]


def test_an_id_that_is_used_for_another_task_runs_that_task() -> None:
    roster, records = running("a-1"), {"a-1": Worker("f", "one", "me")}
    assert roster.stop_timeout == 10.0
    assert roster.step(1.0, records, "me") == Orders(signals={"a-1": signal.SIGTERM})
    roster.ended("a-1", 1.0, -15)
    roster.step(1.0, records, "me")
    assert roster.step(1.0, records, "me") == Orders({"a-1": ("f", TASKS["f"])})


def test_an_invalid_id_is_not_accepted() -> None:
    assert Roster("one", TASKS).records_to_write({"../a": Worker("a", "one")}, "me") == {}


@pytest.mark.parametrize(("name", "code"), [("b-1", 0), ("b-1", 3), ("f-1", 0)])
def test_a_job_with_a_final_result_is_finished(name: str, code: int) -> None:
    roster = running(name)
    assert roster.finished == []
    roster.ended(name, 1.0, code)
    assert roster.finished == [name]


def test_a_worker_that_was_given_up_is_not_finished() -> None:
    roster = running("f-1")
    for _ in range(MAX_TRIES):
        roster.started("f-1", 0.0)
        roster.ended("f-1", 0.0, 1)
    assert (roster.report()["f-1"]["state"], roster.finished) == ("failed", [])
