"""Faster replacements for `subprocess` and `asyncio.subprocess` that run ``[sys.executable, ...]`` by forking.

Use them to test a program's behaviour, but not its startup: see `clusterkit.testing.fork_server`. Each program runs in
a new session. If its stdin is a terminal, that becomes its controlling terminal. On platforms without the fork server,
these functions start a new interpreter.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

from clusterkit.testing import fork_server

_LAZY_IMPORTS = (
    *("clusterkit.cli.main", "clusterkit.cli.ask.request", "clusterkit.cli.ask.words"),
    *("difflib", "encodings.idna", "importlib.metadata"),
)
"""Modules that many commands load when they run."""


@cache
def _modules(program: str) -> list[str]:
    """Return the modules that the fork server imports before it forks."""
    if program != "clusterkit":
        return ["clusterkit.node.node"]
    from clusterkit.cli.table import TABLE  # noqa: PLC0415 - most tests that import this module need none of it

    return [
        "clusterkit.node.node",
        *{f"clusterkit.cli.{line.where.partition(':')[0]}": 0 for line in TABLE.values()},
        *_LAZY_IMPORTS,
    ]


class Popen(subprocess.Popen[Any]):
    """A running program; its streams, environment and directory are given as for `subprocess.Popen`."""

    _status = -1

    def _execute_child(
        self,
        args: list[object],
        executable: None,
        preexec_fn: None,
        close_fds: bool,
        pass_fds: tuple[int, ...],
        cwd: Any,
        env: Mapping[str, str] | None,
        startupinfo: None,
        creationflags: int,
        shell: bool,
        p2cread: int,
        p2cwrite: int,
        c2pread: int,
        c2pwrite: int,
        errread: int,
        errwrite: int,
        *rest: object,
    ) -> None:
        """Start the program and close its ends of the pipes."""
        pipes = p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite
        if not fork_server.AVAILABLE:
            first = args, executable, preexec_fn, close_fds, pass_fds, cwd, env, startupinfo, creationflags, shell
            super()._execute_child(*first, *pipes, *rest)  # type: ignore[misc]
            return
        assert args[0] == sys.executable
        assert (pass_fds, preexec_fn, shell) == ((), None, False)
        arguments = [os.fspath(arg) if isinstance(arg, os.PathLike) else str(arg) for arg in args[1:]]
        try:
            self._status = fork_server.request(
                arguments,
                environment=os.environ if env is None else env,
                streams=(max(p2cread, 0), 1 if c2pwrite == -1 else c2pwrite, 2 if errwrite == -1 else errwrite),
                directory=None if cwd is None else os.fspath(cwd),
                modules=_modules(arguments[1] if arguments[0] == "-m" else ""),
            )
            pid = fork_server.read_number(self._status)
            assert pid is not None, "the process that forks has ended"
            self.pid = pid
            self._child_created = True
        finally:
            self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]

    def _ended(self, pid: int, flags: int) -> tuple[int, int]:
        """Replace `os.waitpid`, because the program is a child of the fork server."""
        if self._status < 0:
            return os.waitpid(pid, flags)
        if flags & os.WNOHANG and not fork_server.has_number(self._status):
            return 0, 0
        ended = fork_server.read_number(self._status)
        os.close(self._status)
        assert ended is not None, "the process that forks has ended"
        return pid, ended

    def _try_wait(self, flags: int) -> tuple[int, int]:
        return self._ended(self.pid, flags)

    def _internal_poll(self, _deadstate: int | None = None) -> int | None:
        if self.returncode is None and self._waitpid_lock.acquire(blocking=False):
            try:
                if self.returncode is None and (ended := self._ended(self.pid, os.WNOHANG))[0]:
                    self._handle_exitstatus(ended[1])
            finally:
                self._waitpid_lock.release()
        return self.returncode


def run(
    args: list[Any],
    *,
    input: Any = None,  # noqa: A002 - the name that `subprocess.run` uses
    capture_output: bool = False,
    timeout: float,
    check: bool = False,
    **more: Any,
) -> subprocess.CompletedProcess[Any]:
    """Run a program to its end, as `subprocess.run` does."""
    if input is not None:
        more["stdin"] = subprocess.PIPE
    if capture_output:
        more |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Popen(args, **more) as process:
        try:
            out, err = process.communicate(input, timeout)
        except BaseException:
            process.kill()
            raise
    done = subprocess.CompletedProcess(process.args, process.returncode, out, err)
    if check:
        done.check_returncode()
    return done


class Process:
    """A running program with the methods of an `asyncio.subprocess.Process`."""

    def __init__(self, popen: Popen) -> None:
        self._popen = popen
        self.pid = popen.pid
        self.stdout: asyncio.StreamReader | None = None
        self.stderr: asyncio.StreamReader | None = None
        self.stdin = popen.stdin
        """Unbuffered: writes reach the program immediately."""
        self.send_signal, self.kill, self.terminate = popen.send_signal, popen.kill, popen.terminate

    @property
    def returncode(self) -> int | None:
        return self._popen.poll()

    async def wait(self) -> int:
        while (code := self.returncode) is None:
            await asyncio.sleep(0.005)
        if self.stdin is not None:
            self.stdin.close()
        return code

    async def communicate(self) -> tuple[bytes, bytes]:
        """Read stdout and stderr to their ends, and wait for the program to exit."""
        out, err = [b"" if pipe is None else await pipe.read() for pipe in (self.stdout, self.stderr)]
        await self.wait()
        return out, err


async def start(*command: object, **options: Any) -> Process:
    """Start a program as `asyncio.create_subprocess_exec` does."""
    popen = await asyncio.to_thread(partial(Popen, [*command], bufsize=0, **options))
    process = Process(popen)
    process.stdout, process.stderr = await _reader(popen.stdout), await _reader(popen.stderr)
    return process


async def _reader(pipe: Any) -> asyncio.StreamReader | None:
    if pipe is None:
        return None
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader


def warm_up(env: Mapping[str, str]) -> None:
    """Start the fork server for this environment in advance, so that the first command does not wait for it."""
    _warm_up(tuple((key, value) for key, value in env.items() if key.startswith("PYTHON")))


@cache
def _warm_up(variables: tuple[tuple[str, str], ...]) -> None:
    run([sys.executable, "-m", "clusterkit", "version"], env=dict(variables), stdout=subprocess.DEVNULL, timeout=60)
