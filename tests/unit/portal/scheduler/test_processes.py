"""Real processes: started, found again by the next agent, signalled as groups, and killed when the lease ends."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from clusterkit.errors import StateError
from clusterkit.portal.scheduler import guard
from clusterkit.portal.scheduler import processes as module
from clusterkit.portal.scheduler.guard import boot, is_running, read_state, signal_group, started_at
from clusterkit.portal.scheduler.processes import WorkerProcesses
from clusterkit.portal.scheduler.tasks import Task

TIMEOUT = 60.0
FAR = 600.0  # seconds until the lease ends
FAMILY = Task(("sh", "-c", "sleep 600 & echo $! of $CLUSTERKIT_WORKER on $HOST; wait"))
linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and subreapers")


def until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + TIMEOUT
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
    until(lambda: not made[-1].take_ended() and not made[-1].running)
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
    until(lambda: not is_running(*running["b"].keeper))
    second = opened()
    assert second.running == {"a": running["a"]}
    assert second.ended_before == {"b": -signal.SIGKILL}
    os.kill(running["a"].pid, signal.SIGKILL)
    until(lambda: second.take_ended() == {"a": -signal.SIGKILL})


def test_reused_pid_is_not_signalled() -> None:
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as stranger:
        started = started_at(stranger.pid)
        assert started is not None
        assert is_running(stranger.pid, started)
        assert not is_running(stranger.pid, "1")
        signal_group(stranger.pid, "1", signal.SIGKILL)
        signal_group(stranger.pid, started, signal.SIGTERM)
        assert stranger.wait(TIMEOUT) == -signal.SIGTERM
    assert started_at(stranger.pid) is None


def test_guard_kills_all_workers_when_the_lease_ends(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    start(processes, a=FAMILY, b=FAMILY)
    children, ended = [child_of(processes, name) for name in "ab"], dict[str, int]()
    processes.extend("agent 1", time.monotonic())
    until(lambda: ended.update(processes.take_ended()) or len(ended) == 2)
    assert ended == dict.fromkeys("ab", -signal.SIGKILL)
    until(lambda: not any(is_running(child, started_at(child) or "") for child in children))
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
    subprocess.run([sys.executable, "-c", program], timeout=TIMEOUT, check=False)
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


def test_start_failure_is_reported_with_the_reason(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    errors = start(processes, a=Task(("true",), "/nowhere"), b=Task(("no-such-program",)))
    assert errors == {"a": "/nowhere: No such file or directory"}
    until(lambda: processes.take_ended() == {"b": 127})
    assert "not found" in (processes.folder / "logs" / "b.log").read_text()


def test_no_worker_starts_when_the_state_file_cannot_be_written(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = opened()
    (file := processes.folder / "workers.json").unlink(missing_ok=True)
    file.mkdir()  # stands for a full disk
    assert "workers.json: Is a directory" in start(processes, a=Task(("sleep", "600")))["a"]
    assert (processes.running, processes.take_ended()) == ({}, {})
    assert "workers.json: Is a directory" in processes.failure
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    processes.measure()
    assert processes.failure
    file.rmdir()
    processes.measure()
    assert processes.failure == ""
    assert start(processes, a=Task(("sleep", "600"))) == {}


def test_workers_are_measured_and_their_logs_stay_short(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    monkeypatch.setattr(module, "LOG_SIZE", 100)
    monkeypatch.setattr(module, "MAX_LOGS", 1)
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


def test_every_log_is_rotated(opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    monkeypatch.setattr(module, "LOG_SIZE", 100)
    processes = opened()
    logs, talker = processes.folder / "logs", Task(("sh", "-c", "seq 1000; exec sleep 600"))
    start(processes, **{"user.login": talker, "a.log.1": talker, "no-room": talker, "ended": Task(("seq", "1000"))})
    (logs / "no-room.log.1").mkdir()  # stands for a full disk
    until(lambda: processes.take_ended() == {"ended": 0})
    until(lambda: all(path.stat().st_size == 3_893 for path in logs.glob("*.log")))
    processes.measure()
    assert [path.stat().st_size for path in logs.glob("*.log")] == [0] * 4
    assert [(logs / f"{name}.log.1").stat().st_size for name in ("user.login", "a.log.1", "ended")] == [100] * 3


def test_an_agent_survives_the_removal_of_its_logs(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_PAUSE", 0.0)
    processes = opened()
    (processes.folder / "logs").rmdir()
    processes.measure()
    assert start(processes, a=Task(("sleep", "600"))) == {}


def test_worker_id_cannot_escape_the_folder(opened: Callable[[], WorkerProcesses], tmp_path: Path) -> None:
    processes, nap = opened(), Task(("sleep", "600"))
    invalid = ["../../out", str(tmp_path / "out"), "a\0", "a\nb", "x" * 250]
    errors = start(processes, **dict.fromkeys([*invalid, "..", "größe 1", "x" * 249], nap))
    assert [name for name, error in errors.items() if error.startswith("invalid id")] == invalid
    assert len(processes.running) == 3
    assert [path.name for path in tmp_path.iterdir()] == ["one"]


def test_invalid_command_environment_or_directory_fails_only_that_worker(opened: Callable[[], WorkerProcesses]) -> None:
    processes, nap = opened(), ("sleep", "600")
    errors = start(processes, a=Task(("a\0",)), b=Task(nap, environment={"A=": ""}), c=Task(nap, "\0"), d=Task(nap))
    assert (list(errors), list(processes.running)) == (["a", "b", "c"], ["d"])


def test_the_environment_arrives_unchanged(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("inherited.name", "1")
    monkeypatch.setenv("PWD", "/elsewhere")
    given = {
        "a.b-c": "x y",
        "IFS": ":",
        "OPTIND": "x",
        "go": "on",
        "LC_ALL": "",
        "LANG": "C",
        "PYTHONHOME": "/no",
        "E": "",
    }
    processes = opened()
    start(processes, a=Task(("env", "-0"), str(processes.folder), given))
    until(lambda: processes.take_ended() == {"a": 0})
    seen = dict(each.split("=", 1) for each in (processes.folder / "logs" / "a.log").read_text().split("\0")[:-1])
    added = {"HOST": "one", "CLUSTERKIT_WORKER": "a", "CLUSTERKIT_TASK": "task", "PWD": str(processes.folder.resolve())}
    assert seen == os.environ | added | given


def test_script_needs_execute_permission_but_no_shebang(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    for name, mode in (("a", 0o700), ("b", 0o600)):
        (processes.folder / name).write_text("exit $1")
        (processes.folder / name).chmod(mode)
        start(processes, **{name: Task((name, "7"), environment={"PATH": f"/nowhere:{processes.folder}"})})
        until(lambda name=name: processes.take_ended() == {name: 7 if name == "a" else 126})


@linux
def test_a_worker_inherits_no_descriptors_and_no_signal_settings(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    start(processes, a=Task(("sleep", "600")))
    folder = Path(f"/proc/{processes.running['a'].pid}")
    until(lambda: (folder / "comm").read_text() == "sleep\n")
    until(lambda: sorted(path.name for path in (folder / "fd").iterdir()) == ["0", "1", "2"])
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    assert int(status["SigBlk"], 16) == 0
    assert not int(status["SigIgn"], 16) & (1 << signal.SIGPIPE - 1)


def start_daemon(processes: WorkerProcesses, on_term: str, stop_timeout: float = FAR) -> tuple[int, str]:
    """Start a worker that leaves an orphan in another session, and return that."""
    daemon = f"trap '{on_term}' TERM; echo $$ of a on one; while :; do sleep 0.1; done 2>/dev/null"
    command = ("sh", "-c", '(setsid sh -c "$0" &); exec sleep 600', daemon)
    start(processes, a=Task(command, str(processes.folder), stop_timeout=stop_timeout))
    pid = child_of(processes, "a")
    return pid, started_at(pid) or ""


@linux
def test_a_stop_waits_for_the_whole_tree(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    daemon = start_daemon(processes, "touch asked; until test -e finish; do sleep 0.1; done; touch finished; exit")
    worker = processes.running["a"]
    processes.signal("a", signal.SIGTERM)
    until(lambda: (processes.folder / "asked").exists() and not is_running(worker.pid, worker.started))
    assert processes.take_ended() == {}
    (processes.folder / "finish").touch()
    until(lambda: processes.take_ended() == {"a": -signal.SIGTERM})
    assert (processes.folder / "finished").exists()
    assert not is_running(*daemon)


@linux
@pytest.mark.parametrize("cause", ["stop timeout", "kill", "exit", "lease"])
def test_no_descendant_process_outlives_its_worker(opened: Callable[[], WorkerProcesses], cause: str) -> None:
    processes = opened()
    daemon = start_daemon(processes, "", stop_timeout=0.2)
    if cause == "exit":
        os.kill(processes.running["a"].pid, signal.SIGHUP)
    elif cause == "lease":
        processes.extend("agent 1", time.monotonic() + 1)
        signal_group(*read_state(str(processes.folder / "workers.json"))["guard"], signal.SIGKILL)
    else:
        processes.signal("a", signal.SIGKILL if cause == "kill" else signal.SIGTERM)
    until(processes.take_ended)
    assert not is_running(*daemon)


def count_armed(pid: int) -> int:
    """Count the descriptors of a process for which the kernel sends a signal."""
    count = 0
    for path in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):  # it was closed meanwhile
            count += bool(int(path.read_text().partition("flags:")[2].split()[0], 8) & os.O_ASYNC)
    return count


@linux
def test_the_kernel_kills_the_tree_of_a_keeper_that_is_killed(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    daemon, worker = start_daemon(processes, ""), processes.running["a"]
    until(lambda: count_armed(worker.keeper[0]) >= 4)  # both ends of a pipe for each group
    os.kill(worker.keeper[0], signal.SIGKILL)
    until(lambda: not is_running(*daemon) and not is_running(worker.pid, worker.started))
    until(lambda: processes.take_ended() == {"a": -signal.SIGKILL})


def test_terminated_worker_counts_as_signalled_even_if_it_exits_0(opened: Callable[[], WorkerProcesses]) -> None:
    processes = opened()
    start(processes, a=Task(("sh", "-c", "trap 'exit 0' TERM; echo $$ of a on one; while :; do sleep 0.1; done")))
    child_of(processes, "a")
    processes.signal("a", signal.SIGTERM)
    until(lambda: processes.take_ended() == {"a": -signal.SIGTERM})


WORKER = '"workers": {"nap-1": {"task": "nap", "pid": PID, "started": "STARTED", "since": 1798229000.5}}'
STATE_FILES = {
    "without keepers": '{"boot": "BOOT", "agent": "5f0c1a2b3c4d5e6f", "guard": [PID, "1"], ' + WORKER + "}",
    "with keepers": '{"boot": "BOOT", "agent": "5f0c1a2b3c4d5e6f", "guard": [PID, "1"], '
    + WORKER
    + ', "keepers": {"nap-1": [PID, "STARTED"]}}',
    "with init": '{"boot": "BOOT", "init": "7", "agent": "5f0c1a2b3c4d5e6f", "guard": [PID, "1"], ' + WORKER + "}",
}


def test_workers_are_recognized_after_a_step_of_the_clock_on_macos(
    opened: Callable[[], WorkerProcesses], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The step moves the boot time, and psutil moves each `create_time` with it."""
    step, create_time = 0, psutil.Process.create_time
    monkeypatch.setattr(guard, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(guard, "boot", lambda: str(1_798_000_000 + step))
    monkeypatch.setattr(psutil.Process, "create_time", lambda process: create_time(process) + step)
    processes = opened()
    start(processes, a=Task(("sleep", "600")))
    file, worker = processes.folder / "workers.json", processes.running["a"]

    step = 5
    assert is_running(worker.pid, worker.started)
    guard.kill_all(str(file))
    until(lambda: processes.take_ended() == {"a": -signal.SIGKILL})

    file.write_text(json.dumps(json.loads(file.read_text()) | {"boot": "1", "init": "of another boot"}))
    assert read_state(str(file)) == {}

    monkeypatch.setattr(guard, "started_at", lambda _: None)  # process 1 is hidden from this user
    file.write_text(json.dumps({"boot": "1", "init": None}))
    assert read_state(str(file)) == {}


def test_a_psutil_without_its_private_identity_still_finds_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(psutil, "Process", lambda _: SimpleNamespace(create_time=lambda: 7.5, status=lambda: "running"))
    assert is_running(os.getpid(), "7.5")


def test_the_output_of_a_worker_is_a_file(opened: Callable[[], WorkerProcesses]) -> None:
    """A pipe would mix long lines, refuse `os.fsync`, and lose the last output of Node.js."""
    processes = opened()
    start(processes, a=Task((sys.executable, "-c", "import os; os.fsync(1); os.fsync(2)")))
    until(lambda: processes.take_ended() == {"a": 0})


@pytest.mark.parametrize("version", STATE_FILES)
@pytest.mark.stored
def test_the_state_files_of_all_versions_open(tmp_path: Path, version: str) -> None:
    (tmp_path / "exits").mkdir()
    if version == "with keepers":
        (tmp_path / "exits" / "nap-2.code").write_text("3\n")
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as worker:
        text = STATE_FILES[version].replace("PID", str(worker.pid)).replace("STARTED", started_at(worker.pid))
        (tmp_path / "workers.json").write_text(text.replace("BOOT", boot()))
        processes = WorkerProcesses(tmp_path)
        processes.open()
        found, ended = dict(processes.running), processes.ended_before
        processes.start({}, {}, 1.0)  # writes the file
        processes.signal("nap-1", signal.SIGTERM)
        assert worker.wait(TIMEOUT) == -signal.SIGTERM
    assert read_state(str(tmp_path / "workers.json"))["workers"] == json.loads(text)["workers"]
    assert (processes.agent, found["nap-1"].pid, found["nap-1"].since) == ("5f0c1a2b3c4d5e6f", worker.pid, 1798229000.5)
    assert ended == ({"nap-2": 3} if version == "with keepers" else {})
    assert processes.take_ended() == {"nap-1": None}
    processes.close()
