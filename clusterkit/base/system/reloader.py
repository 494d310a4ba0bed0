"""The parent process of a worker with ``--reload``. It starts the worker again when a source file changes.

The reloader runs none of the program's code, so each worker gets the first worker's folder, environment, arguments and
signals.

Rules:

- A worker is asked to stop through a socket, not by a signal. It is killed after the limit that it has reported.
- A worker that dies while it runs jobs is started again. A worker that fails to start is started again after an edit.
- The reloader exits with the worker after SIGINT or SIGTERM, when the worker stops by itself, and when the first worker
  fails for another reason than a mistake in a source file. Another signal, after half a second, kills the worker.

The worker sends lines of JSON: ``{"files": {path: modification time}}``, or ``{"state": ..., "limit": seconds}``.
`clusterkit.sync.reloading` is the worker's side. This module runs as ``python -P -S reloader.py COMMAND...``.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep, strftime  # noqa: TID251 - a program of its own, without clusterkit.runtime
from typing import NamedTuple

VARIABLE = "_CLUSTERKIT_RELOADER"  # the descriptor of the worker's socket
POLL = 0.3  # seconds between two looks at the source files
GRACE = 5.0  # seconds for a process that runs no jobs to exit
STARTING, RUNNING, STOPPED, BROKEN, FAILED = "starting", "running", "stopped", "broken", "failed"
_COPY_WINDOW = 0.5  # seconds in which a signal counts as a copy of the first, as in `clusterkit.base.system.signals`
_PAUSE = 1.0  # seconds between a crash and the next start


class _Signal(NamedTuple):
    name: str
    at: float


def modified(file: str) -> int:
    """Return the modification time of a file; 0 if it is missing, as it is while an editor replaces it."""
    try:
        return Path(file).stat().st_mtime_ns
    except OSError, ValueError:
        return 0


def _changed(times: dict[str, int]) -> str:
    return next((file for file, time in times.items() if modified(file) not in (0, time)), "")


def _nearby_modules(files: Iterable[str]) -> Iterator[str]:
    """Yield the modules in the folders of some files and in their packages, which a failed import may have wanted."""
    folders = {Path(file).parent for file in files}
    seen = set()
    while folders:
        folder = folders.pop()
        with suppress(OSError):
            seen.add(folder.resolve())
            yield from map(str, folder.glob("*.py"))
            folders |= {mark.parent for mark in folder.glob("*/__init__.py") if mark.parent.resolve() not in seen}


def _say(text: str) -> None:
    with suppress(OSError, ValueError):
        sys.stderr.write(f"{strftime('%H:%M:%S')} {text}\n")
        sys.stderr.flush()


class _Worker:
    """One run of the command. It adds the files that it reports to ``times``."""

    def __init__(self, command: list[str], times: dict[str, int]) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            theirs.set_inheritable(True)
            environment = os.environ | {VARIABLE: str(theirs.fileno())}
            self.process = subprocess.Popen(command, env=environment, close_fds=False)  # noqa: S603 - the same program
        self.state, self.reason = STARTING, ""
        self._times, self._limit, self._unread = times, GRACE, b""
        self._ending_since: float | None = None
        self._is_connected = True
        self.was_killed = False

    def listen(self, timeout: float) -> None:
        """Wait for reports, and take all that have arrived."""
        while select.select([self._socket] if self._is_connected else [], [], [], timeout)[0]:
            data, timeout = b"", 0.0
            with suppress(ConnectionError):
                data = self._socket.recv(1 << 16)
            self._is_connected = bool(data)
            *lines, self._unread = (self._unread + data).split(b"\n")
            for report in map(json.loads, lines):
                for file, time in report.get("files", {}).items():
                    self._times.setdefault(file, time)
                if "state" in report:
                    self.state, self._limit = report["state"], report["limit"]
                    if self.state != RUNNING or self.reason:
                        self._ending_since = monotonic()

    def stop(self, reason: str) -> None:
        """Ask the worker to stop, unless that was done before."""
        if not self.reason:
            self.reason, self._ending_since = reason, self._ending_since or monotonic()
            with suppress(OSError):
                self._socket.sendall(os.fsencode(reason))

    def kill_if_overdue(self) -> None:
        """Kill a worker that should have exited by now."""
        if self._ending_since is not None and monotonic() > self._ending_since + self._limit and not self.was_killed:
            _say("the worker does not exit, probably because of a thread or a job that is stuck: killing it")
            self.was_killed = True
            self.process.kill()

    def close(self) -> int:
        """Take the last reports of a worker that has exited, and return its exit code as a shell would."""
        self.listen(0.0)
        self._socket.close()
        code = 0 if self.was_killed and self.state == STOPPED else self.process.wait()
        return code if code >= 0 else 128 - code


def main(command: list[str]) -> int:
    """Run the command, and restart it by the rules at the top of this file. Return the exit code."""
    signals: list[_Signal] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: signals.append(_Signal(signal.Signals(number).name, monotonic())))

    times: dict[str, int] = {}  # the modification times of the source files that workers have reported
    is_first = True
    while not signals:
        # Take the times before the worker starts, so that an edit during its start counts as a change.
        nearby = {file: modified(file) for file in _nearby_modules(times)}
        times = {file: modified(file) for file in times}
        worker = _Worker(command, times)

        while worker.process.poll() is None:
            worker.listen(POLL)
            if signals and signals[-1].at > signals[0].at + _COPY_WINDOW:
                worker.process.kill()
            elif signals:
                worker.stop(signals[0].name)
            elif file := _changed(times):
                worker.stop(f"{file} has changed")
            worker.kill_if_overdue()
        code = worker.close()

        # The worker has exited. Without a signal, a `reason` means an edit, so the next worker starts immediately.
        if signals:
            return code
        if worker.reason:
            pass
        elif worker.state == STOPPED or (is_first and worker.state in (STARTING, FAILED)):
            return code
        elif worker.state == RUNNING:
            _say(f"the worker has died with exit code {code}: starting it again")
            sleep(_PAUSE)
        else:
            _wait_for_edit(times, nearby, signals)
        is_first = False
    return 0


def _wait_for_edit(times: dict[str, int], nearby: dict[str, int], signals: list[_Signal]) -> None:
    """Wait until a known file or a nearby module changes or appears. ``nearby`` has times from before the failure."""
    watched = {file: modified(file) for file in _nearby_modules(times)} | nearby | times
    _say("the worker starts when the file is saved again")
    while not (signals or _changed(watched) or set(_nearby_modules(times)) - watched.keys()):
        sleep(POLL)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
