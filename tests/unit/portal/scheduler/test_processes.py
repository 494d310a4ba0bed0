"""Real processes: started, found again by the next agent, signalled as groups, and killed when the lease ends."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from clusterkit.errors import StateError
from clusterkit.portal.scheduler import processes as module
from clusterkit.portal.scheduler.guard import is_running, read_state, signal_group, started_at
from clusterkit.portal.scheduler.processes import WorkerProcesses
from clusterkit.portal.scheduler.tasks import Task

PATIENCE = 60.0
FAR = 600.0  # seconds until the lease ends
FAMILY = Task(("sh", "-c", "sleep 600 & echo $! of $CLUSTERKIT_WORKER on $HOST; wait"))


def until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[Callable[[], WorkerProcesses]]:
    """Open the processes of one agent after the other; all end with the test."""
    made: list[WorkerProcesses] = []

    def open_next() -> WorkerProcesses:
        made.append(WorkerProcesses(tmp_path / "one"))
        made[-1].open()
        made[-1].extend(f"agent {len(made)}", time.monotonic() + FAR)
        return made[-1]

    yield open_next
    for name in list(made[-1].running):
        made[-1].signal(name, signal.SIGKILL)
    until(lambda: made[-1].take_ended() or not made[-1].running)
    made[-1].close()


def start(processes: WorkerProcesses, **tasks: Task) -> dict[str, str]:
    return processes.start({name: ("task", task) for name, task in tasks.items()}, {"HOST": "one"}, 1.0)


def child_of(processes: WorkerProcesses, name: str) -> int:
    """The process that a worker of `FAMILY` has started."""
    log = processes.folder / "logs" / f"{name}.log"
    until(lambda: log.read_text().endswith("\n"))
    pid, _, words = log.read_text().partition(" ")
    assert words == f"of {name} on one\n"
    return int(pid)


def test_signals_reach_the_children_too(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    assert start(processes, a=FAMILY, b=FAMILY) == {}
    child, other = child_of(processes, "a"), child_of(processes, "b")
    processes.signal("a", signal.SIGTERM)
    until(lambda: not is_running(child, started_at(child) or ""))
    until(lambda: processes.take_ended() == {"a": -signal.SIGTERM})
    os.kill(processes.running["b"].pid, signal.SIGKILL)  # alone: its child would stay
    until(lambda: processes.take_ended() == {"b": -signal.SIGKILL})
    until(lambda: not is_running(other, started_at(other) or ""))


def test_the_next_agent_finds_the_workers(opened: Callable[[], WorkerProcesses]) -> None:
    first = opened()
    start(first, a=FAMILY, b=Task(("sleep", "600")))
    with pytest.raises(StateError, match="another agent uses the folder"):
        opened()
    running = dict(first.running)
    first.close()
    os.kill(running["b"].pid, signal.SIGKILL)
    until(lambda: not is_running(running["b"].pid, running["b"].started))
    second = opened()
    assert second.running == {"a": running["a"]}
    os.kill(running["a"].pid, signal.SIGKILL)
    until(lambda: second.take_ended() == {"a": None})


def test_a_number_that_was_used_again_is_not_signalled() -> None:
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as stranger:
        started = started_at(stranger.pid)
        assert started is not None
        assert is_running(stranger.pid, started)
        assert not is_running(stranger.pid, "1")
        signal_group(stranger.pid, "1", signal.SIGKILL)
        signal_group(stranger.pid, started, signal.SIGTERM)
        assert stranger.wait(PATIENCE) == -signal.SIGTERM
    assert started_at(stranger.pid) is None


def test_the_guard_kills_all_when_the_lease_ends(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    start(processes, a=FAMILY)
    child = child_of(processes, "a")
    processes.extend("agent 1", time.monotonic())
    until(lambda: processes.take_ended() == {"a": -signal.SIGKILL})
    until(lambda: not is_running(child, started_at(child) or ""))
    processes.extend("agent 1", time.monotonic() + FAR)
    start(processes, a=Task(("sleep", "600")))  # the guard has the next lease
    assert processes.take_ended() == {}


def test_the_guard_outlives_the_agent(tmp_path: Path) -> None:
    program = f"""
import os, sys, time
from pathlib import Path
from clusterkit.portal.scheduler.processes import WorkerProcesses
from clusterkit.portal.scheduler.tasks import Task
processes = WorkerProcesses(Path({str(tmp_path)!r}))
processes.open()
processes.extend("agent", time.monotonic() + 2)
processes.start({{"a": ("a", Task(("sleep", "600")))}}, {{}}, 1.0)
os.kill(os.getpid(), 9)
"""
    subprocess.run([sys.executable, "-c", program], timeout=PATIENCE, check=False)
    state = read_state(str(tmp_path / "workers.json"))
    [worker] = state["workers"].values()
    until(lambda: not is_running(worker["pid"], worker["started"]))
    until(lambda: not is_running(*state["guard"]))


def test_a_guard_that_was_killed_is_replaced(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    pid, started = read_state(str(processes.folder / "workers.json"))["guard"]
    os.kill(pid, signal.SIGKILL)
    until(lambda: not is_running(pid, started))

    def is_replaced() -> bool:
        processes.extend("agent 1", time.monotonic() + FAR)
        return bool(read_state(str(processes.folder / "workers.json"))["guard"][0] != pid)

    until(is_replaced)


def test_what_cannot_start_says_why(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    errors = start(processes, a=Task(("true",), "/nowhere"), b=Task(("no-such-program",)))
    assert errors == {"a": "/nowhere: No such file or directory"}
    until(lambda: processes.take_ended() == {"b": 127})
    assert "not found" in (processes.folder / "logs" / "b.log").read_text()


def test_nothing_starts_that_the_next_agent_could_not_find(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = opened()
    (processes.folder / "workers.new").mkdir()  # stands for a full disk
    assert "workers.new: Is a directory" in start(processes, a=Task(("sleep", "600")))["a"]
    assert (processes.running, processes.take_ended()) == ({}, {})
    assert "workers.new: Is a directory" in processes.failure
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    processes.measure()
    assert processes.failure
    (processes.folder / "workers.new").rmdir()
    processes.measure()
    assert processes.failure == ""
    assert start(processes, a=Task(("sleep", "600"))) == {}


def test_workers_are_measured_and_their_logs_stay_short(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    monkeypatch.setattr(module, "LOG_SIZE", 100)
    monkeypatch.setattr(module, "MOST_LOGS", 1)
    processes = opened()
    logs = processes.folder / "logs"
    for number in range(3):
        (logs / f"old-{number}.log").write_text("x")
        os.utime(logs / f"old-{number}.log", (number, number))
    start(processes, a=Task(("sh", "-c", "seq 1000; sleep 600 & wait")))  # during an exec it would have no memory
    until(lambda: (logs / "a.log").stat().st_size > 3_000)
    loads, machine = processes.measure()
    assert loads["a"]["memory"] > 0
    assert machine["memory_total"] > machine["memory"] > 0
    assert (logs / "a.log").read_text() == ""
    assert (logs / "a.log.1").read_text().endswith("999\n1000\n")
    assert len((logs / "a.log.1").read_text()) == 100
    assert sorted(path.name for path in logs.iterdir()) == ["a.log", "a.log.1", "old-2.log"]
    assert processes.measure()[0]["a"]["cpu"] >= 0
