"""The guard of an agent: a small process that kills the workers of a host when its lease expires.

The workers of an unresponsive host are given to other hosts. They must have exited here before that, even if the agent
was killed, hangs or is cut off. After each renewal, the agent writes the remaining seconds of its lease to the guard's
standard input. When they have passed, the guard kills every worker in the agent's file. It then waits for the next
lease, or exits if the agent is gone.

It runs as a separate program, ``python guard.py FILE``, and imports little, so that it needs only 8 MB.
"""

import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypedDict

_KILL_AGAIN = 0.5  # seconds; by then, a worker that was starting when the lease expired is in the file


class SavedWorker(TypedDict):
    """A worker's process in the agent's file. An agent that reads the file accepts no other fields here."""

    task: str
    pid: int
    started: str
    """The result of `started_at` for the pid."""
    since: float
    """Unix time."""


class SavedState(TypedDict, total=False):
    """The content of the agent's file, ``workers.json``. A stored file may have no ``keepers`` and no ``init``."""

    boot: str
    init: str | None
    """The start time of process 1. It identifies the boot on macOS, where ``boot`` moves when the clock is set."""
    agent: str
    guard: Sequence[Any] | None
    """The pid and start time of the guard."""
    workers: dict[str, SavedWorker]
    keepers: Mapping[str, Sequence[Any]]
    """The pid and start time of each worker's keeper."""


def main(file: str) -> None:
    """Read the remaining seconds of each lease from standard input, and kill the workers in ``file`` when they pass.

    When the input ends, because the agent is gone, wait until the last lease expires, kill the workers and return.
    """
    signal.signal(signal.SIGALRM, lambda *_: kill_all(file))
    while news := os.read(0, 4096):
        signal.setitimer(signal.ITIMER_REAL, max(0.001, float(news.split()[-1])))
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    if signal.getitimer(signal.ITIMER_REAL)[0] or signal.sigpending():
        signal.sigwait({signal.SIGALRM})
    kill_all(file)
    signal.setitimer(signal.ITIMER_REAL, _KILL_AGAIN)
    signal.sigwait({signal.SIGALRM})
    kill_all(file)


def kill_all(file: str) -> None:
    """Kill the workers that an agent has written to its file."""
    for worker in read_state(file).get("workers", {}).values():
        signal_group(worker["pid"], worker["started"], signal.SIGKILL)


def read_state(file: str) -> SavedState:
    """Read the file of an agent. Return an empty state if it is missing, damaged, or from before the last reboot."""
    with suppress(OSError, ValueError), open(file, encoding="utf-8") as opened:  # noqa: PTH123 - pathlib takes half of the start
        state: SavedState = json.load(opened)
        if isinstance(state, dict) and (
            state.get("boot") == boot() or (sys.platform != "linux" and (state.get("init") or "") == started_at(1))
        ):
            return state
    return {}


# -- processes, each identified by its pid and its start time


def boot() -> str:
    """Return the ID of this boot of the machine."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
            return file.read().strip()
    except OSError:
        import psutil  # noqa: PLC0415 - not needed on Linux

        return str(int(psutil.boot_time()))


def started_at(pid: int) -> str | None:
    """Return a process's start time in a form that clock changes do not affect, or None if it does not exist."""
    return _look_up(pid)[0]


def is_running(pid: int, started: str) -> bool:
    """Return whether a process is running and is still the one with this start time."""
    found, has_ended = _look_up(pid)
    return found == started and not has_ended


def _look_up(pid: int) -> tuple[str | None, bool]:
    """Return the start time of a process, and whether it has exited."""
    if sys.platform == "linux":
        try:
            with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123
                fields = file.read().rpartition(b")")[2].split()
        except OSError:
            return None, True
        return fields[19].decode(), fields[0] in b"ZX"
    import psutil  # noqa: PLC0415

    try:
        process = psutil.Process(pid)
        # On macOS, `create_time` shifts the kernel's fixed value by each step of the clock since psutil was imported.
        # psutil compares processes by the unshifted value, and has no public name for it.
        fixed = getattr(process, "_ident", (pid, None))[1]
        return str(fixed or process.create_time()), process.status() == psutil.STATUS_ZOMBIE
    except psutil.Error:
        return None, True


def signal_group(pid: int, started: str, number: int) -> None:
    """Send a signal to the process group of a worker, even if only its children are left.

    The operating system never gives a new process the id of an existing group. If another process has this pid, the
    whole group has therefore exited.
    """
    if started_at(pid) in (started, None):
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has ended
            os.killpg(pid, number)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main(sys.argv[1])
