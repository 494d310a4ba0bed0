"""The listings of workers and hosts."""

from typing import Any

from clusterkit.portal.scheduler.overview import describe_hosts, describe_workers
from clusterkit.portal.scheduler.records import AgentHost, Worker

REPORTS: dict[str, dict[str, Any]] = {
    "a-2": {"task": "a", "state": "running", "pid": 7, "cpu": 1.5, "why": "", "restarts": 0},
    "a-3": {"task": "a", "state": "failed", "why": "exit code 1"},
    "a-9": {"task": "a", "state": "stopping", "pid": 9},
}
HOSTS = {"one": AgentHost("x", frozenset({"a"}), 2, REPORTS, {"cpu": 3.0, "name": "else"}), "host-10": AgentHost("y")}
WORKERS = {
    "a-10": Worker("a"),
    "a-1": Worker("a", "one"),
    "a-2": Worker("a", "one"),
    "a-3": Worker("a", "one", "x"),
    "a-4": Worker("a", "gone"),
    "a-5": Worker("a", "one", done=True),
}


def test_each_worker_has_one_state() -> None:
    rows = describe_workers(WORKERS, HOSTS)
    assert [(row["id"], row["host"], row["state"]) for row in rows] == [
        ("a-1", "one", "starting"),
        ("a-2", "one", "running"),
        ("a-3", "one", "failed"),
        ("a-4", "gone", "lost"),
        ("a-5", "one", "done"),
        ("a-9", "one", "stopping"),
        ("a-10", "", "homeless"),
    ]
    assert rows[1] == {"id": "a-2", "taskName": "a", "host": "one", "state": "running", "pid": 7, "cpu": 1.5}
    assert rows[2]["why"] == "exit code 1"


def test_host_listing_includes_tasks_and_load() -> None:
    assert describe_hosts(WORKERS, HOSTS) == [
        {"name": "host-10", "tasks": [], "cores": 1, "workers": 0},
        {"name": "one", "tasks": ["a"], "cores": 2, "workers": 3, "cpu": 3.0},
    ]


def test_failed_workers_are_listed_with_the_reason() -> None:
    workers = {
        "a-1": Worker("a", "one", done=True, failure="exit code 3"),
        "a/2": Worker("a"),
        "b-1": Worker("b", "one", once=True),
    }
    rows = describe_workers(workers, {"one": AgentHost("x", frozenset({"a"}))})
    assert [(row["state"], row.get("why")) for row in rows] == [
        ("failed", "exit code 3"),
        ("failed", "invalid id: it contains '/'"),
        ("lost", None),
    ]


def test_a_worker_of_a_removed_task_is_homeless_once_it_has_exited() -> None:
    workers = {name: Worker("a", "one", "x") for name in ("a-1", "a-9")}
    host = AgentHost("x", frozenset({"b"}), workers={"a-9": REPORTS["a-9"]})
    assert [row["state"] for row in describe_workers(workers, {"one": host})] == ["homeless", "stopping"]


def test_a_new_worker_does_not_inherit_the_failure_of_its_id() -> None:
    rows = describe_workers({"a-3": Worker("a", "one")}, HOSTS)
    assert {"id": "a-3", "taskName": "a", "host": "one", "state": "starting"} in rows
