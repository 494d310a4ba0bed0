"""Starts, finds, signals and measures the worker processes of one host.

Everything that must survive the agent is in its folder:

================  ===================================================================================
``agent.lock``    locked while an agent is running
``workers.json``  the pid and start time of each process, for the next agent and for `guard`
``lease``         when the lease expires, for each `keeper`
``exits/``        ``ID.code`` has the exit code of a worker, until the agent no longer needs it
``logs/``         the output of each worker; see `rotate_logs`
================  ===================================================================================

Rules:

- A worker is in the file before its command starts.
- A process is identified by its pid and its start time, so a reused pid is never signalled.
- Each worker has a `keeper` as its parent, and counts as running until the keeper exits, which it does after the whole
  process tree. If the file names no keeper for a worker, only the worker's process group is signalled.

All methods block for a few milliseconds.
"""

import json
import logging
import marshal
import os
import signal
import subprocess
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from clusterkit.base.system import keeper
from clusterkit.base.system.forks import keep_from_children
from clusterkit.core.disk.local_group import LockedFile
from clusterkit.core.disk.replacing import replace_file
from clusterkit.errors import StateError
from clusterkit.portal.scheduler import guard
from clusterkit.portal.scheduler.guard import SavedState, SavedWorker, is_running, read_state, signal_group, started_at
from clusterkit.portal.scheduler.records import fault_of_id
from clusterkit.portal.scheduler.tasks import Task
from clusterkit.runtime import machine_time

LOG_SIZE = 10 << 20  # bytes of a log, and the same again for its older part
MAX_LOGS = 200  # log files that are kept for workers that are no longer running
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
    keeper: tuple[int, str] | None = None
    """The pid and start time of its keeper."""


class Measurement(NamedTuple):
    """The load of a worker, including its children."""

    seconds: float
    """The processor time that its running processes have used."""
    cpu: float
    """The percentage of one core that it has used since the previous measurement."""
    memory: int
    """Resident bytes."""


class WorkerProcesses:
    """The processes of one agent, in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: dict[str, Running] = {}
        self.agent = ""
        """The id of the agent that has written the file."""
        self.failure = ""
        """Why the last write of the file failed, for example a full disk. No worker starts until a write succeeds."""
        self.ended_before: dict[str, int | None] = {}
        """The exit codes of the workers that had exited before `open`. A lost code is None."""
        self._lease: int | None = None  # the descriptor of the file `lease`
        self._file = folder / "workers.json"
        self._children: dict[str, subprocess.Popen[bytes]] = {}  # keepers
        self._guard: subprocess.Popen[bytes] | None = None
        self._former_guard: tuple[int, str] | None = None
        self._lock: LockedFile | None = None
        self._measured: dict[str, Measurement] = {}
        self._measured_at = 0.0
        self._machine: dict[str, Any] = {}

    # -- the folder

    def open(self) -> None:
        """Lock the folder, and find the running workers. Raises `StateError`."""
        try:
            (self.folder / "logs").mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = LockedFile(self.folder / "agent.lock")
            keep_from_children(self._lock)
            (self.folder / "exits").mkdir(mode=0o700, exist_ok=True)
            self._lease = os.open(self.folder / "lease", os.O_RDWR | os.O_CREAT, 0o600)
        except BlockingIOError as error:
            raise StateError(f"another agent uses the folder {self.folder}: give each agent its own folder") from error
        except OSError as error:
            self.close()
            raise StateError(f"cannot use the folder {self.folder}: {error.strerror or error}") from error

        state = read_state(str(self._file))
        self.agent = state.get("agent", "")
        self._former_guard = tuple(former) if (former := state.get("guard")) else None
        keepers = {name: (pid, started) for name, (pid, started) in state.get("keepers", {}).items()}
        found = {name: Running(**fields, keeper=keepers.get(name)) for name, fields in state.get("workers", {}).items()}

        # A worker that is no longer alive may have left processes in its group.
        self.running = {name: worker for name, worker in found.items() if _is_alive(worker)}
        for name in found.keys() - self.running.keys():
            signal_group(found[name].pid, found[name].started, signal.SIGKILL)
        ended = {path.name.removesuffix(".code") for path in (self.folder / "exits").glob("*.code")}
        self.ended_before = {name: self._read_code(name) for name in ended - self.running.keys()}

    def close(self) -> None:
        """Release the folder. The guard stays as long as a worker runs."""
        if self._lease is not None:
            rotate_logs(self.folder / "logs", self.running)
            os.close(self._lease)
            self._lease = None
        for child in self._children.values():
            child.returncode = 0  # it keeps running without us, so Popen should not warn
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
        """Replace ``workers.json``. Return why that failed, or "" if it succeeded.

        The file is not synced, because no process survives a reboot.
        """
        own = self._guard and (self._guard.pid, started_at(self._guard.pid))
        workers = {
            name: SavedWorker(task=worker.task, pid=worker.pid, started=worker.started, since=worker.since)
            for name, worker in self.running.items()
        }
        keepers = {name: worker.keeper for name, worker in self.running.items() if worker.keeper}
        state: SavedState = {
            "boot": guard.boot(),
            "init": started_at(1),
            "agent": self.agent,
            "guard": own or self._former_guard,
            "workers": workers,
            "keepers": keepers,
        }
        try:
            with replace_file(self._file, sync=False) as file:
                file.write(json.dumps(state).encode())
        except OSError as error:
            failure = f"{self._file}: {error.strerror or error}"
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
        """Make the guard and the keepers kill all workers at loop time ``end``, unless this is called again."""
        assert self._lease is not None
        with suppress(OSError):  # the keepers then stop the workers too early, which is safe
            os.pwrite(self._lease, f"{end:{keeper.LEASE_SIZE}.3f}".encode(), 0)

        # Start a guard if none is running, and send it the remaining seconds.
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
            self.agent = ""  # so that the file is saved below, with the new guard's pid
        assert self._guard.stdin is not None
        with suppress(BrokenPipeError):  # the guard was killed just now: the next call starts another
            os.write(self._guard.stdin.fileno(), f"{end - machine_time():.3f}\n".encode())

        # The previous agent's guard would kill the workers when the previous lease ends. It is stopped once the file
        # names the new guard.
        if self.agent != agent:
            self.agent = agent
            if self._save():
                self.agent = ""  # so that the next call tries again
            elif self._former_guard is not None:
                signal_group(*self._former_guard, signal.SIGKILL)
                self._former_guard = None

    # -- starting and stopping

    def start(
        self, tasks: Mapping[str, tuple[str, Task]], variables: Mapping[str, str], since: float
    ) -> dict[str, str]:
        """Start a process for each worker. Return the reasons why some could not be started.

        ``tasks`` maps each worker to the name and definition of its task. ``variables`` are added to the environment.
        """
        # Start all keepers first, so that their interpreters start up in parallel.
        errors, children = dict[str, str](), dict[str, subprocess.Popen[bytes]]()
        for name, (task, how) in tasks.items():
            try:
                children[name] = self._spawn(
                    name, how, {**variables, "CLUSTERKIT_WORKER": name, "CLUSTERKIT_TASK": task}
                )
            except OSError as error:
                errors[name] = f"{error.filename or how.command[0]}: {error.strerror or error}"
            except ValueError as error:  # a string that the operating system cannot accept
                errors[name] = str(error)

        # Each keeper reports the pid of its worker, which does not run the command yet.
        for name, child in children.items():
            assert child.stdout is not None
            with child.stdout:
                pid = int(child.stdout.readline() or 0)
            if pid:
                own = child.pid, started_at(child.pid) or ""
                self.running[name] = Running(tasks[name][0], pid, started_at(pid) or "", since, own)
            else:
                errors[name] = f"no process could be created: see {self._log_file(name)}"

        # A worker must be in the file before its command starts, or the guard could not kill it. One byte then lets
        # the command start. A keeper whose input is closed without that byte never starts it.
        if failure := self._save():
            errors = dict.fromkeys(children, failure) | errors
        for name, child in children.items():
            assert child.stdin is not None
            with suppress(BrokenPipeError), child.stdin:  # the keeper was killed
                child.stdin.write(b"" if name in errors else b"\n")
            if name in errors:
                child.wait()
                self.running.pop(name, None)
                self.forget([name])
            else:
                self._children[name] = child
        return errors

    def _spawn(self, name: str, task: Task, variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start the keeper of a worker, and send it the command."""
        assert self._lease is not None
        if fault := fault_of_id(name):
            raise ValueError(fault)

        order = {
            "command": [_to_bytes(part) for part in task.command],
            "environment": _environment(task, variables),
            "stop_timeout": float(task.stop_timeout),
            "lease": self._lease,
            "exit_file": str(self._exit_file(name).absolute()),
            "packages": str(Path(psutil.__file__).parent.parent),
        }

        self.forget([name])  # the exit code of an earlier process must not be taken for this one's
        (self.folder / "logs").mkdir(mode=0o700, exist_ok=True)
        with self._log_file(name).open("ab") as log:
            child = subprocess.Popen(  # noqa: S603 - this interpreter
                [sys.executable, "-S", "-P", keeper.__file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                pass_fds=[self._lease],
                cwd=task.directory or None,
                env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
                start_new_session=True,
            )

        assert child.stdin is not None
        with suppress(BrokenPipeError):  # the keeper has exited, which `start` notices by the missing pid
            child.stdin.write(marshal.dumps(order))
            child.stdin.flush()
        return child

    def signal(self, name: str, number: int) -> None:
        """Send SIGTERM or SIGKILL to all processes of a worker."""
        if (worker := self.running.get(name)) is None:
            return
        if worker.keeper is None or number != signal.SIGTERM:
            signal_group(worker.pid, worker.started, number)
        if worker.keeper is not None and number in (signal.SIGTERM, signal.SIGKILL):
            signal_group(*worker.keeper, keeper.KILL_TREE if number == signal.SIGKILL else number)
            signal_group(*worker.keeper, signal.SIGCONT)

    def take_ended(self) -> dict[str, int | None]:
        """Return the exit codes of the workers that have exited since the last call. A lost code is None."""
        ended: dict[str, int | None] = {}
        for name, worker in list(self.running.items()):
            child = self._children.get(name)
            if (child.poll() is None) if child else _is_alive(worker):
                continue
            code = self._read_code(name) if worker.keeper else None
            ended[name] = child.returncode if code is None and child else code
            signal_group(worker.pid, worker.started, signal.SIGKILL)  # any survivors, if the keeper was killed
            del self.running[name]
            self._children.pop(name, None)
        if ended:
            self._save()
        return ended

    def forget(self, names: Iterable[str]) -> None:
        """Remove the exit codes of workers, so that the next agent does not find them."""
        for name in names:
            with suppress(OSError, ValueError):
                if not fault_of_id(name):
                    self._exit_file(name).unlink()

    def _read_code(self, name: str) -> int | None:
        try:
            return int(self._exit_file(name).read_bytes())
        except OSError, ValueError:
            return None

    def _exit_file(self, name: str) -> Path:
        return self.folder / "exits" / f"{name}.code"

    def _log_file(self, name: str) -> Path:
        return self.folder / "logs" / f"{name}.log"

    # -- measuring

    def measure(self) -> tuple[dict[str, dict[str, Any]], dict[str, Any]]:
        """Return the load of each worker including its children, and of the machine. Also rotate the logs.

        Measurements are at least `_PAUSE` apart. ``cpu`` is a percentage of one core for a worker, and of all cores for
        the machine. ``memory`` is in bytes.
        """
        time = machine_time()
        passed = time - self._measured_at
        if passed >= _PAUSE:
            self._measured_at = time
            former, measured = self._measured, {}
            for name, (seconds, memory) in self._sum_up().items():
                cpu = _share(seconds - former[name].seconds, passed) if name in former else 0.0
                measured[name] = Measurement(seconds, cpu, memory)
            self._measured = measured
            self._machine = _measure_machine()
            if self.failure:
                self._save()
            rotate_logs(self.folder / "logs", self.running)
        loads = {name: {"cpu": load.cpu, "memory": load.memory} for name, load in self._measured.items()}
        return loads, self._machine

    def _sum_up(self) -> dict[str, tuple[float, int]]:
        """Return the processor seconds and memory bytes of each worker, summed over its Unix session."""
        workers = {worker.pid: name for name, worker in self.running.items()}
        sums: dict[str, tuple[float, int]] = {}
        for pid in psutil.pids() if workers else ():
            with suppress(OSError, psutil.Error):
                if (name := workers.get(os.getsid(pid))) is not None:
                    process = psutil.Process(pid)
                    with process.oneshot():
                        times, size = process.cpu_times(), process.memory_info().rss
                    seconds, memory = sums.get(name, (0.0, 0))
                    sums[name] = seconds + times.user + times.system, memory + size
        return sums


def _is_alive(worker: Running) -> bool:
    return is_running(*(worker.keeper or (worker.pid, worker.started)))


def _environment(task: Task, variables: Mapping[str, str]) -> dict[bytes, bytes]:
    """Return the environment of a worker. Raises `ValueError` for a variable that no process can have."""
    inherited = dict(os.environ)
    if task.directory and "PWD" in inherited:  # the agent's value would be wrong there
        inherited["PWD"] = str(Path(task.directory).resolve())
    for name in task.environment:
        if not name or "=" in name:
            raise ValueError(f"{name!r} is not a valid name of an environment variable")
    return {_to_bytes(name): _to_bytes(value) for name, value in {**inherited, **variables, **task.environment}.items()}


def _to_bytes(text: str) -> bytes:
    if b"\0" in (data := os.fsencode(text)):
        raise ValueError("the command or the environment contains a NUL character")
    return data


def _share(seconds: float, passed: float) -> float:
    return round(max(0.0, 100 * seconds / passed), 1)  # can be negative: an exited child's time is no longer counted


def _measure_machine() -> dict[str, Any]:
    memory = psutil.virtual_memory()
    return {"cpu": psutil.cpu_percent(), "memory": memory.total - memory.available, "memory_total": memory.total}


def rotate_logs(folder: Path, running: Collection[str]) -> None:
    """Rotate logs larger than `LOG_SIZE`. Keep only the `MAX_LOGS` newest files of workers that are not running.

    A worker writes directly to its file, so that its output does not depend on a running agent. A log is therefore
    rotated by copying its end and truncating it. A pipe would lose more: Node.js drops what does not fit into it at an
    exit, and the long lines of several processes get mixed.
    """
    try:
        paths = list(folder.iterdir())
    except OSError:
        return  # the folder was removed; the next start of a worker creates it again
    others = []
    for path in paths:
        with suppress(OSError):
            found = path.stat()
            if path.name.endswith(".log") and found.st_size > LOG_SIZE:
                _rotate(path, LOG_SIZE)
            if path.name.removesuffix(".1").removesuffix(".log") not in running:
                others.append((found.st_mtime, path))
    for _, path in sorted(others)[:-MAX_LOGS]:
        with suppress(OSError):
            path.unlink()


def _rotate(path: Path, size: int) -> None:
    """Copy the last ``size`` bytes of a log to ``ID.log.1``, and empty it even if the disk has no room for the copy."""
    with path.open("r+b") as log:
        log.seek(-size, os.SEEK_END)
        tail = log.read(size)
        log.truncate(0)  # immediately, because what the worker writes after the read is lost
    path.with_name(f"{path.name}.1").write_bytes(tail)
