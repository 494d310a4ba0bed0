"""The worker's side of ``--reload``. `base.system.reloader` is its parent process, and describes the rules."""

import json
import os
import select
import socket
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from inspect import getattr_static
from pathlib import Path
from typing import NoReturn

from clusterkit.base.introspection.frames import places_of
from clusterkit.base.system import reloader
from clusterkit.runtime import Daemon


class Reloader:
    """The connection to the reloader. A ``with`` block around the worker reports how the worker has ended.

    A thread reports the files of the imported modules, except those of installed packages.
    """

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)
        self._lock = threading.Lock()
        self._reported: set[str] = set()
        self._state, self._limit = reloader.STARTING, reloader.GRACE
        self.reason = ""
        """Why the worker should stop; empty while it should run."""
        self._report([], {})
        Daemon("reloader", self._listen)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._state != reloader.BROKEN:
            self._enter(reloader.STOPPED if kind is None else reloader.FAILED)

    def running(self, stop_timeout: float) -> None:
        """Report that the worker takes jobs, and the seconds that it needs to stop."""
        self._enter(reloader.RUNNING, stop_timeout + reloader.GRACE)

    def broken(self, error: BaseException) -> None:
        """Report that the worker ends with an error in the program's source files."""
        files = [place.file for place in places_of(error)]
        self._report([*files, error.filename] if isinstance(error, SyntaxError) else files, {})
        self._enter(reloader.BROKEN)

    def _enter(self, state: str, limit: float = reloader.GRACE) -> None:
        self._state, self._limit = state, limit
        self._report([], {"state": state, "limit": limit})

    def _report(self, more: Iterable[object], report: dict[str, object]) -> None:
        files = [*more, *(getattr_static(module, "__file__", None) for module in sys.modules.copy().values())]
        with self._lock, suppress(OSError):  # `_listen` notices that the reloader has ended
            new = {file for file in files if isinstance(file, str) and not file.startswith(_installed())}
            times = {str(Path(file).absolute()): reloader.modified(file) for file in new - self._reported}
            self._reported |= new
            if times or report:
                self._socket.sendall(json.dumps({"files": times, **report}).encode() + b"\n")

    def _listen(self, wait: Callable[[float], bool]) -> None:
        with suppress(OSError, ValueError):
            while True:
                if not select.select([self._socket], [], [], reloader.POLL)[0]:
                    self._report([], {})
                elif reason := self._socket.recv(1 << 16):
                    self.reason = os.fsdecode(reason)
                else:
                    break
        self.reason = self.reason or "the reloader has ended"
        wait(self._limit)  # nobody is left to kill this process
        os._exit(1)


@cache
def _installed() -> tuple[str, ...]:
    folders = [Path(prefix, "lib") for prefix in (sys.prefix, sys.base_prefix)]
    return ("<", *(f"{folder}{os.sep}" for folder in (*folders, *map(sysconfig.get_path, ("stdlib", "platlib")))))


@cache
def under_reloader() -> Reloader:
    """Return the connection to this process's reloader.

    If there is no reloader yet, this never returns: the process becomes the reloader, and runs its own command line
    again as the worker.
    """
    if (descriptor := os.environ.pop(reloader.VARIABLE, None)) is None:
        _become_reloader()
    return Reloader(int(descriptor))


def _become_reloader() -> NoReturn:
    arguments = sys.orig_argv[1:]
    script = str(getattr(sys.modules["__main__"], "__file__", ""))  # Python has put the first folder before it
    typed = sys.argv[0]
    if typed in arguments and script.endswith(os.sep + typed):
        os.chdir(script.removesuffix(typed))  # Django's set-up may have left that folder
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, "-P", "-S", reloader.__file__, sys.executable, *arguments])  # noqa: S606
