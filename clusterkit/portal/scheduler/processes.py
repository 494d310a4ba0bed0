"""The processes of the workers of one host: started, found again, signalled, measured.

Everything that must survive the agent is in its folder:

================  ===================================================================================
``agent.lock``    locked while an agent runs
``workers.json``  the number and the start of each process, for the next agent and for `guard`
``logs/``         what each worker prints; ``ID.log.1`` is the part before that
================  ===================================================================================

Rules:

- A worker is in the file before its command begins: it waits for a line on its standard input, and ends without one.
- A process is known by its number and its start, so a number that the system has used again is never signalled.
- A worker is the leader of a session and a process group. What is left of the group when it ends is killed.

All methods block for some milliseconds.
"""

import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import psutil

from clusterkit.core.dataclass import dataclass
from clusterkit.errors import StateError
from clusterkit.forks import keep_from_children
from clusterkit.portal.scheduler import guard
from clusterkit.portal.scheduler.guard import is_running, read_state, signal_group, started_at
from clusterkit.portal.scheduler.tasks import Task
from clusterkit.runtime import machine_time
from clusterkit.storage.local_group import LockedFile

LOG_SIZE = 10 << 20  # bytes of a log, and as many of the part before it
MOST_LOGS = 200  # files that are kept of workers that no longer run
_GATE = 'read go && exec "$@" </dev/null'
_PAUSE = 2.0  # seconds between two measurements
logger = logging.getLogger("clusterkit.scheduler")


@dataclass(frozen=True, slots=True)
class Running:
    """A process of a worker."""

    task: str
    pid: int
    started: str
    since: float
    """Unix time."""


class WorkerProcesses:
    """The processes of one agent, in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: dict[str, Running] = {}
        self.agent = ""
        """The id of the agent that has written the file."""
        self.failure = ""
        """Why the file could not be written last, as on a full disk: no worker can start until it can."""
        self._file = folder / "workers.json"
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._guard: subprocess.Popen[bytes] | None = None
        self._former_guard: tuple[int, str] | None = None
        self._lock: LockedFile | None = None
        self._measured: dict[str, tuple[float, float, int]] = {}  # processor seconds, their share, bytes
        self._measured_at = 0.0
        self._machine: dict[str, Any] = {}

    # -- the folder

    def open(self) -> None:
        """Lock the folder, and find the workers that run. Raises `StateError`."""
        try:
            (self.folder / "logs").mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = LockedFile(self.folder / "agent.lock")
            keep_from_children(self._lock)
        except BlockingIOError as error:
            raise StateError(
                f"another agent uses the folder {self.folder}: give each agent a folder of its own"
            ) from error
        except OSError as error:
            raise StateError(f"cannot use the folder {self.folder}: {error.strerror or error}") from None
        state = read_state(str(self._file))
        self.agent = state.get("agent", "")
        self._former_guard = tuple(state["guard"]) if state.get("guard") else None
        found = {name: Running(**each) for name, each in state.get("workers", {}).items()}
        self.running = {name: each for name, each in found.items() if is_running(each.pid, each.started)}
        for name in found.keys() - self.running.keys():
            signal_group(found[name].pid, found[name].started, signal.SIGKILL)

    def close(self) -> None:
        """Release the folder. The guard stays as long as a worker runs."""
        for child in self._children.values():
            child.returncode = 0  # it goes on without us, and that is no mistake
        if self._guard is not None:
            assert self._guard.stdin is not None
            self._guard.stdin.close()
            if not self.running:
                self._guard.kill()
                self._guard.wait()
            self._guard.returncode = 0
        if self._lock is not None:
            self._lock.close()

    def _save(self) -> str:
        """Replace the file, and return why that failed. It need not survive a crash of the machine, as no process does."""
        own = self._guard and (self._guard.pid, started_at(self._guard.pid))
        workers = {
            name: {"task": each.task, "pid": each.pid, "started": each.started, "since": each.since}
            for name, each in self.running.items()
        }
        state = {"boot": guard.boot(), "agent": self.agent, "guard": own or self._former_guard, "workers": workers}
        new = self._file.with_suffix(".new")
        try:
            new.write_text(json.dumps(state))
            new.replace(self._file)
        except OSError as error:
            failure = f"{new}: {error.strerror or error}"
            if not self.failure:
                logger.warning("no worker can start here: cannot write %s: free space or change `--state-dir`", failure)
        else:
            failure = ""
            if self.failure:
                logger.info("%s can be written again", self._file)
        self.failure = failure
        return failure

    # -- the lease

    def extend(self, agent: str, end: float) -> None:
        """Let the guard kill all workers at ``end``, on the clock of the loop, unless this is called again."""
        if self._guard is None or self._guard.poll() is not None:
            if self._guard is not None and self._guard.stdin is not None:
                self._guard.stdin.close()
            with (self.folder / "guard.log").open("wb") as log:
                self._guard = subprocess.Popen(  # noqa: S603 - this interpreter
                    [sys.executable, "-P", guard.__file__, str(self._file)],
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            self.agent = ""
        assert self._guard.stdin is not None
        with suppress(BrokenPipeError):  # it was killed just now: the next call starts another one
            os.write(self._guard.stdin.fileno(), f"{end - machine_time():.3f}\n".encode())
        if self.agent != agent:
            self.agent = agent
            if self._save():
                self.agent = ""  # so that the next call tries again
            else:
                self._end_former_guard()

    def _end_former_guard(self) -> None:
        if self._former_guard is not None:
            signal_group(*self._former_guard, signal.SIGKILL)
            self._former_guard = None

    # -- starting and ending

    def start(
        self, tasks: Mapping[str, tuple[str, Task]], variables: Mapping[str, str], since: float
    ) -> dict[str, str]:
        """Start a process for each worker. Return why some could not be started.

        ``tasks`` has the name and the definition of the task by worker, ``variables`` what is added to the environment.
        """
        errors, gates = dict[str, str](), list[IO[bytes]]()
        for name, (task, how) in tasks.items():
            try:
                child = self._spawn(name, how, {**variables, "CLUSTERKIT_WORKER": name, "CLUSTERKIT_TASK": task})
            except OSError as error:
                errors[name] = f"{error.filename or how.command[0]}: {error.strerror or error}"
                continue
            assert child.stdin is not None
            gates.append(child.stdin)
            self._children[name] = child
            self.running[name] = Running(task, child.pid, started_at(child.pid) or "", since)
        if failure := self._save():
            for name in tasks.keys() - errors.keys():
                self.signal(name, signal.SIGKILL)
                self._children.pop(name).wait()
                del self.running[name]
                errors[name] = failure
        for gate in gates:
            with suppress(BrokenPipeError), gate:  # it was killed
                gate.write(b"go\n")
        return errors

    def _spawn(self, name: str, task: Task, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        with (self.folder / "logs" / f"{name}.log").open("ab") as log:
            return subprocess.Popen(  # noqa: S603 - the command is from the file of this host
                ["/bin/sh", "-c", _GATE, "sh", *task.command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=task.directory or None,
                env={**os.environ, **variables, **task.environment},
                start_new_session=True,
            )

    def signal(self, name: str, number: int) -> None:
        """Send a signal to the group of a worker."""
        if name in self.running:
            signal_group(self.running[name].pid, self.running[name].started, number)

    def take_ended(self) -> dict[str, int | None]:
        """Return the exit codes of the workers that have ended since the last call; None for one of a former agent."""
        ended: dict[str, int | None] = {}
        for name, each in list(self.running.items()):
            child = self._children.get(name)
            if (child.poll() is None) if child else is_running(each.pid, each.started):
                continue
            ended[name] = child.returncode if child else None
            signal_group(each.pid, each.started, signal.SIGKILL)  # what is left of the group
            del self.running[name]
            self._children.pop(name, None)
        if ended:
            self._save()
        return ended

    # -- measuring

    def measure(self) -> tuple[dict[str, dict[str, Any]], dict[str, Any]]:
        """Return the load of each worker with all its children, and that of the machine; see `_PAUSE`. Keep the logs short.

        ``cpu`` is in percent of one core for a worker, and of all for the machine; ``memory`` in bytes.
        """
        time = machine_time()
        passed = time - self._measured_at
        if passed >= _PAUSE:
            self._measured_at = time
            former = self._measured
            self._measured = {
                name: (seconds, _share(seconds - former[name][0], passed) if name in former else 0.0, size)
                for name, (seconds, size) in self._sum_up().items()
            }
            self._machine = _measure_machine()
            if self.failure:
                self._save()
            self._shorten_logs()
        return {
            name: {"cpu": share, "memory": size} for name, (_, share, size) in self._measured.items()
        }, self._machine

    def _sum_up(self) -> dict[str, tuple[float, int]]:
        """Return the processor time and memory of each session that a worker leads."""
        workers = {each.pid: name for name, each in self.running.items()}
        sums: dict[str, tuple[float, int]] = {}
        for pid in psutil.pids() if workers else ():
            with suppress(OSError, psutil.Error):
                if (name := workers.get(os.getsid(pid))) is not None:
                    process = psutil.Process(pid)
                    with process.oneshot():
                        times, size = process.cpu_times(), process.memory_info().rss
                    before = sums.get(name, (0.0, 0))
                    sums[name] = before[0] + times.user + times.system, before[1] + size
        return sums

    def _shorten_logs(self) -> None:
        """Begin a log again that has become too long, and remove the oldest ones of workers that have ended."""
        others = []
        for path in (self.folder / "logs").iterdir():
            with suppress(OSError):
                found = path.stat()
                if path.name.partition(".log")[0] not in self.running:
                    others.append((found.st_mtime, path))
                elif path.suffix == ".log" and found.st_size > LOG_SIZE:
                    _cut(path)
        for _, path in sorted(others)[:-MOST_LOGS]:
            path.unlink(missing_ok=True)


def _share(seconds: float, passed: float) -> float:
    return round(max(0.0, 100 * seconds / passed), 1)  # a child that has ended takes its time along


def _cut(path: Path) -> None:
    """Keep the end of a log in ``ID.log.1``, and empty it. The worker goes on writing to it."""
    with path.open("rb") as log, path.with_name(f"{path.name}.1").open("wb") as kept:
        log.seek(-LOG_SIZE, os.SEEK_END)
        while part := log.read(1 << 20):
            kept.write(part)
    os.truncate(path, 0)


def _measure_machine() -> dict[str, Any]:
    memory = psutil.virtual_memory()
    return {"cpu": psutil.cpu_percent(), "memory": memory.total - memory.available, "memory_total": memory.total}
