"""A process that has imported clusterkit, and is forked to start Python programs.

A new interpreter takes half a second of CPU time to import a node, but a fork takes a few milliseconds. `request`
starts ``python -m module``, ``python -c program`` or ``python file``. The program is a process like any other, with its
own pid, session, streams, environment, directory and ``sys.path``.

It differs from a new interpreter in three ways: the modules that clusterkit needs are already loaded,
``/proc/PID/environ`` and ``cmdline`` are the server's, and all programs share the seed of `hash`. Programs with
different ``PYTHON...`` variables get separate servers, because an interpreter reads these variables when it starts.

The server exits with the process that started it, and kills the programs that are still running.
"""

import atexit
import contextlib
import fcntl
import gc
import importlib
import io
import json
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import termios
import traceback
from collections.abc import Mapping, Sequence
from functools import cache
from types import ModuleType
from typing import Any, NoReturn, TextIO

from clusterkit.base.introspection.interpreter import join_threads, run_exit_functions

AVAILABLE = sys.platform == "linux"
"""Other systems cannot fork a process that has loaded their frameworks, or lack SOCK_SEQPACKET sockets."""

_NUMBER = struct.Struct("=i")
_REQUEST_LIMIT = 1 << 18
_EXIT_TIMEOUT = 60.0  # seconds for a server to kill its programs and exit
_DESCRIPTORS = 4096  # the server has fewer
_FLUSH_FAILED = 120  # the exit code of an interpreter that could not write all of its output


def request(
    arguments: Sequence[str],
    *,
    environment: Mapping[str, str],
    streams: tuple[int, int, int],
    directory: str | None = None,
    modules: Sequence[str] = ("clusterkit.node.node",),
) -> int:
    """Start a program, and return a pipe from which `read_number` reads its pid, and later its wait status.

    The caller closes the pipe and its ``streams``. If stdin is a terminal, it becomes the controlling terminal. The
    server imports ``modules`` before it forks. Returns immediately. The first request of a process starts the server.
    """
    status, theirs = os.pipe()
    settings = {key: value for key, value in environment.items() if key.startswith("PYTHON") and key != "PYTHONPATH"}
    asked = {
        "arguments": arguments,
        "environment": dict(environment),
        "directory": directory or os.getcwd(),  # noqa: PTH109 - a string is sent
        "modules": modules,
    }
    try:
        socket.send_fds(_server(tuple(sorted(settings.items()))), [json.dumps(asked).encode()], [*streams, theirs])
    except BaseException:
        os.close(status)
        raise
    finally:
        os.close(theirs)
    return status


def has_number(status: int) -> bool:
    """Return whether `read_number` has something to read from the pipe of a program."""
    watched = select.poll()
    watched.register(status, select.POLLIN)
    return bool(watched.poll(0))


def read_number(status: int) -> int | None:
    """Read the next number from the pipe of a program, blocking until it arrives. None if the server has exited."""
    data = os.read(status, _NUMBER.size)
    return int(_NUMBER.unpack(data)[0]) if data else None


@cache
def _server(settings: tuple[tuple[str, str], ...]) -> socket.socket:
    """Start a server with these ``PYTHON...`` variables."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("PYTHON")}
    with theirs:
        process = subprocess.Popen(  # noqa: S603 - this module
            [sys.executable, "-m", __name__, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            env={**inherited, **dict(settings), "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for the process that started it
        )
    atexit.register(_end, ours, process, os.getpid())
    return ours


def _end(server: socket.socket, process: subprocess.Popen[bytes], owner: int) -> None:
    if os.getpid() == owner:  # otherwise it is a forked child that exits
        server.shutdown(socket.SHUT_RDWR)
        server.close()
        process.wait(_EXIT_TIMEOUT)


# -- in the server


def _serve(requests: socket.socket) -> None:
    """Fork a program for each request that arrives on the socket ``requests``, until the peer closes the socket."""
    # SIGCHLD writes a byte to a pipe, so that one `select` waits for both exits and requests.
    ended, wakes = os.pipe()  # readable when a program has exited
    os.set_blocking(wakes, False)
    signal.set_wakeup_fd(wakes)
    signal.signal(signal.SIGCHLD, lambda *_: None)

    running: dict[int, int] = {}  # the status pipes, by pid
    while True:
        watched: list[int | socket.socket] = [ended, requests]
        ready = select.select(watched, [], [])[0]
        if ended in ready:
            os.read(ended, 4096)
            _report_ended(running)
        if requests in ready:
            asked, descriptors, *_ = socket.recv_fds(requests, _REQUEST_LIMIT, 4)
            if not asked:
                break
            _fork(json.loads(asked), descriptors, running)

    # The process that started this server has closed its end, so no program may stay behind.
    for pid in running:
        for kill in (os.killpg, os.kill):  # it may not have its own session yet
            with contextlib.suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)
    for pid in running:
        os.waitpid(pid, 0)


def _fork(asked: dict[str, Any], descriptors: list[int], running: dict[int, int]) -> None:
    if new := [name for name in asked["modules"] if name not in sys.modules]:
        for name in new:
            with contextlib.suppress(Exception):  # the program will raise it
                importlib.import_module(name)
        if (node := sys.modules.get("clusterkit.node.node")) is not None:
            node.Provided.load_all(node.Node)
        gc.collect()
        gc.freeze()  # so that the program's garbage collector skips the shared objects
    *streams, status = descriptors
    pid = os.fork() or _become(asked, streams)
    running[pid] = status
    _tell(status, pid)
    for stream in streams:
        os.close(stream)


def _report_ended(running: dict[int, int]) -> None:
    while running:
        pid, ended = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        status = running.pop(pid)
        _tell(status, ended)
        os.close(status)


def _tell(status: int, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # the requester is no longer listening
        os.write(status, _NUMBER.pack(number))


# -- in a forked process


def _become(asked: dict[str, Any], streams: list[int]) -> NoReturn:
    """Turn this forked process into the requested program."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.setsid()
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
        os.closerange(3, _DESCRIPTORS)
        if os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        os.environ.clear()
        os.environ.update(asked["environment"])
        os.chdir(asked["directory"])
        _open_streams()
        code = _run(asked["arguments"])
    except BaseException:  # noqa: BLE001 - as the interpreter does
        traceback.print_exc()
    finally:
        os._exit(code)


def _open_streams() -> None:
    """Open the standard streams as the interpreter does, with the encodings of the server's streams."""
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))

    def writer(number: int, like: TextIO, *, lines: bool) -> io.TextIOWrapper:
        raw: Any = open(number, "wb", 0 if unbuffered else -1, closefd=False)  # noqa: SIM115 - a descriptor
        return io.TextIOWrapper(raw, like.encoding, like.errors, line_buffering=lines, write_through=unbuffered)

    sys.stdin = open(0, encoding=sys.stdin.encoding, errors=sys.stdin.errors, closefd=False)  # noqa: SIM115
    sys.stdout = writer(1, sys.stdout, lines=os.isatty(1))
    sys.stderr = writer(2, sys.stderr, lines=True)
    vars(sys).update(__stdin__=sys.stdin, __stdout__=sys.stdout, __stderr__=sys.stderr)


def _run(arguments: list[str]) -> int:
    """Run the program, wait for its threads, run its exit handlers, and return its exit code."""
    code = 0
    try:
        _execute(arguments)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            sys.stderr.write(f"{end.code}\n")
    except BaseException as error:  # noqa: BLE001 - as the interpreter does
        sys.excepthook(type(error), error, error.__traceback__)
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1

    join_threads()  # as multiprocessing ends its children
    run_exit_functions()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            code = code or _FLUSH_FAILED

    # After a `KeyboardInterrupt` the interpreter ends by the signal itself, which the parent sees in the wait status.
    if code == -signal.SIGINT:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    return code & 0xFF


def _execute(arguments: list[str]) -> None:
    first, *rest = arguments
    place = os.getcwd() if first in ("-m", "-c") else os.path.dirname(os.path.abspath(first))  # noqa: PTH100, PTH109, PTH120
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    sys.path[:] = dict.fromkeys([place, *filter(None, given), *sys.path])
    sys.orig_argv = [sys.executable, *arguments]
    if first == "-m":
        sys.argv = rest
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        sys.argv = ["-c", *rest[1:]]
        main = sys.modules["__main__"] = ModuleType("__main__")
        exec(compile(rest[0], "<string>", "exec"), vars(main))  # noqa: S102 - as the interpreter does
    else:
        sys.argv = arguments
        runpy.run_path(first, run_name="__main__")


if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as given:
        _serve(given)
