"""The guard of an agent: a small process that kills the workers of a host when its lease ends.

The Portal gives the workers of a silent host to others. So they must have ended here before that, also if the agent was
killed, hangs, or is cut off. After each renewal of its lease the agent writes how many seconds of it are left to the standard input of
this process. When they are over, the guard kills every worker in the agent's file. Then it waits for the next lease, or ends
if the agent is gone.

It runs as a program of its own, ``python guard.py FILE``, and imports little, so that it takes 8 MB.
"""

import json
import os
import signal
import sys
from contextlib import suppress
from typing import Any

_KILL_AGAIN = 0.5  # seconds: a worker that was being started when the lease ended is in the file by then


def main(file: str) -> None:
    """Kill the workers of ``file`` whenever a lease ends."""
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
    for each in read_state(file).get("workers", {}).values():
        signal_group(each["pid"], each["started"], signal.SIGKILL)


def read_state(file: str) -> dict[str, Any]:
    """Read the file of an agent; return an empty one if it is missing, damaged, or from before the machine started."""
    with suppress(OSError, ValueError), open(file, encoding="utf-8") as opened:  # noqa: PTH123 - pathlib takes half of the start
        state = json.load(opened)
        if isinstance(state, dict) and state.get("boot") == boot():
            return state
    return {}


# -- processes, each known by its number and its start


def boot() -> str:
    """Return what tells this run of the machine from others."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
            return file.read().strip()
    except OSError:
        import psutil  # noqa: PLC0415 - not needed on Linux

        return str(int(psutil.boot_time()))


def started_at(pid: int) -> str | None:
    """Return when a process started, in a form that no change of the clock alters; None if there is no such process."""
    return _look_up(pid)[0]


def is_running(pid: int, started: str) -> bool:
    """Return whether a process has not ended, and is still the one that started then."""
    found, has_ended = _look_up(pid)
    return found == started and not has_ended


def _look_up(pid: int) -> tuple[str | None, bool]:
    """Return the start of a process, and whether it has ended and waits for its parent."""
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
        return str(process.create_time()), process.status() == psutil.STATUS_ZOMBIE
    except psutil.Error:
        return None, True


def signal_group(pid: int, started: str, number: int) -> None:
    """Send a signal to the process group of a worker, also if only children of it are left.

    The system gives no new process the number of a group that exists. So another process with this number means that the whole
    group has ended.
    """
    if started_at(pid) in (started, None):
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has ended
            os.killpg(pid, number)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main(sys.argv[1])
