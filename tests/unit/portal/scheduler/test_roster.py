"""What one host does for the workers that should run there."""

import signal
from math import inf

from clusterkit.portal.scheduler.records import Worker
from clusterkit.portal.scheduler.roster import Orders, Roster
from clusterkit.portal.scheduler.tasks import Task

TASKS = {"a": Task(("a",)), "b": Task(("b",), restart="never")}


def accepted(*names: str) -> dict[str, Worker]:
    return {name: Worker(name[0], "one", "me") for name in names}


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


def test_a_worker_that_is_done_is_noted_and_a_new_record_starts_it_again() -> None:
    roster = Roster("one", TASKS)
    roster.step(0.0, accepted("b-1"), "me")
    roster.started("b-1", 0.0)
    roster.ended("b-1", 1.0, 0)
    done = {"b-1": Worker("b", "one", "me", done=True)}
    assert roster.records_to_write(accepted("b-1"), "me") == done
    new = {"b-1": Worker("b", "one")}
    assert roster.records_to_write(new, "me") == accepted("b-1")
    assert roster.step(2.0, new, "me") == Orders()
    assert roster.step(2.0, accepted("b-1"), "me") == Orders({"b-1": ("b", TASKS["b"])})
    roster.not_started("b-1", 2.0, "no memory")
    assert roster.report()["b-1"]["why"] == "no memory"
    assert roster.step(2.1, done, "me") == Orders()
    assert len(roster) == 0
