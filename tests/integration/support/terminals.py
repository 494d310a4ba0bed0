"""Runs a command on its own pseudo-terminal, types keys, and reads the output until the expected text appears."""

import asyncio
import codecs
import contextlib
import fcntl
import os
import pty
import re
import signal
import struct
import sys
import termios
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

from clusterkit.testing import LocalCluster, ProcessCluster
from clusterkit.testing.local_cluster import COOKIE as LOCAL_COOKIE
from tests.support import forked

TIMEOUT = 60.0
Cluster = ProcessCluster | LocalCluster
_ROOT = str(Path(__file__).parents[3])
_ESCAPES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07]*(?:\x07|\x1b\\)|[()][A-Z0-9]|[=>78])|\r")
_PARTIAL_ESCAPE = re.compile(r"\x1b[^\x1b]{0,20}$")
_CURSOR_QUERY = "\x1b[6n"  # asks the terminal for the cursor position
CTRL_C, CTRL_D, TAB, ENTER, UP = "\x03", "\x04", "\t", "\r", "\x1b[A"


def address(cluster: Cluster, name: str = "alpha") -> str:
    """Return the address that a node listens on."""
    return cluster.address(name) if isinstance(cluster, ProcessCluster) else cluster[name].id.address


def port(cluster: Cluster, name: str = "alpha") -> str:
    return address(cluster, name).rpartition(":")[2]


def cookie_of(cluster: Cluster) -> str:
    return cluster.cookie if isinstance(cluster, ProcessCluster) else LOCAL_COOKIE


def environment(folder: Path, cookie: str | None, **more: str) -> dict[str, str]:
    """Return a command's environment, without inherited cluster settings and with its files under ``folder``."""
    left_out = ("CLUSTERKIT_", "NO_COLOR", "FORCE_COLOR", "COLUMNS", "LINES")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(left_out)}
    path = os.pathsep.join(filter(None, [_ROOT, os.environ.get("PYTHONPATH")]))
    files = {"XDG_STATE_HOME": str(folder / "state"), "XDG_CONFIG_HOME": str(folder / "config")}
    given = {"CLUSTERKIT_COOKIE": cookie} if cookie is not None else {}
    return kept | {"PYTHONPATH": path, "TERM": "xterm-256color", "PYTHONWARNINGS": "error"} | files | given | more


class Terminal:
    """A pseudo-terminal and the ``clusterkit`` command that runs on it."""

    def __init__(self, arguments: tuple[object, ...], env: Mapping[str, str], lines: int, columns: int) -> None:
        self._ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        self._before = termios.tcgetattr(theirs)
        self._theirs = theirs  # held open, so that its settings can be read after the command exits
        command = [sys.executable, "-m", "clusterkit", *map(str, arguments)]
        self.process = forked.Popen(command, env=dict(env), stdin=theirs, stdout=theirs, stderr=theirs)
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self.raw = ""
        self._at = 0
        self._news = asyncio.Event()
        os.set_blocking(self._ours, False)
        asyncio.get_running_loop().add_reader(self._ours, self._read)

    @property
    def text(self) -> str:
        """The output so far, without escape sequences."""
        return _ESCAPES.sub("", _PARTIAL_ESCAPE.sub("", self.raw) if _PARTIAL_ESCAPE.search(self.raw) else self.raw)

    def _read(self) -> bool:
        """Read some output, at most 4 KiB on Linux, and return whether there was any."""
        with contextlib.suppress(OSError):
            found = self._decoder.decode(os.read(self._ours, 65536))
            self.raw += found
            for _ in range(found.count(_CURSOR_QUERY)):
                os.write(self._ours, b"\x1b[1;1R")
            self._news.set()
            return bool(found)
        return False

    async def _is(self, *, raw: bool) -> None:
        """Wait until the terminal is in raw mode, or in canonical mode if ``raw`` is false."""
        async with asyncio.timeout(TIMEOUT):
            while bool(termios.tcgetattr(self._theirs)[3] & termios.ICANON) is raw:
                await asyncio.sleep(0.005)

    async def types(self, keys: str) -> None:
        """Wait for the prompt, and type keys."""
        await self._is(raw=True)
        os.write(self._ours, keys.encode())

    async def enters(self, line: str) -> None:
        """Type a line at the prompt."""
        await self.types(line + ENTER)

    def answers(self, line: str) -> None:
        """Type a line in canonical mode, such as the answer to a confirmation."""
        os.write(self._ours, (line + ENTER).encode())

    async def interrupts(self) -> None:
        """Press Ctrl-C while a command runs."""
        await self._is(raw=False)
        os.write(self._ours, CTRL_C.encode())

    async def sees(self, *texts: str, timeout: float = TIMEOUT) -> str:
        """Wait for each string in order, starting after the previous match. Return the output up to the last match."""
        return "".join([await self._finds(re.escape(text), timeout) for text in texts])

    async def completes(self, typed: str, rest: str) -> None:
        """Wait until a word is completed on the input line. Ignore the completion menu, which may show it earlier."""
        # The prompt may write the whole line again. A notice such as "* alpha joined" is not that line.
        whole = rf"(?:> |\x08)[^\n*]*{re.escape(typed + rest)}"
        await self._finds(f"(?<!{re.escape(typed)}){re.escape(rest)}|{whole}", TIMEOUT)

    async def _finds(self, pattern: str, timeout: float) -> str:
        try:
            async with asyncio.timeout(timeout):
                while (found := re.compile(pattern).search(self.text, self._at)) is None:
                    self._news.clear()
                    await self._news.wait()
        except TimeoutError:
            raise AssertionError(
                f"never seen: {pattern!r} in {self.text[self._at :]!r}, after {self.text[: self._at]!r}"
            ) from None
        seen, self._at = self.text[self._at : found.end()], found.end()
        return seen

    async def ends(self, timeout: float = TIMEOUT) -> int:
        """Wait for the command to end; returns its exit code."""
        async with asyncio.timeout(timeout):
            while (code := self.process.poll()) is None:
                await asyncio.sleep(0.01)
        while self._read():
            pass
        return code

    @property
    def is_as_before(self) -> bool:
        """Whether the terminal has the settings that it had when the command began."""
        return termios.tcgetattr(self._theirs) == self._before

    def sends(self, which: signal.Signals) -> None:
        self.process.send_signal(which)

    def close(self) -> None:
        """Close the terminal, as if the user had closed its window."""
        if self._ours >= 0:
            asyncio.get_running_loop().remove_reader(self._ours)
            os.close(self._ours)
            os.close(self._theirs)
            self._ours = -1

    def end(self) -> None:
        self.close()
        self.process.kill()
        self.process.wait(TIMEOUT)


class Terminals:
    """Opens terminals, and kills their commands in `end`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._open: list[Terminal] = []

    def __call__(
        self, *arguments: object, cookie: str | None, lines: int = 24, columns: int = 100, **more: str
    ) -> Terminal:
        self._open.append(Terminal(arguments, environment(self._folder, cookie, **more), lines, columns))
        return self._open[-1]

    def end(self) -> None:
        for terminal in self._open:
            terminal.end()


@contextlib.asynccontextmanager
async def terminals(folder: Path) -> AsyncIterator[Terminals]:
    await asyncio.to_thread(forked.warm_up, environment(folder, None))
    opened = Terminals(folder)
    try:
        yield opened
    finally:
        opened.end()


async def run_piped(*arguments: object, env: Mapping[str, str], typed: str = "") -> tuple[int, str, str]:
    """Run a command with pipes; returns its exit code, stdout and stderr."""
    command = [sys.executable, "-m", "clusterkit", *map(str, arguments)]
    done = await asyncio.to_thread(
        forked.run, command, env=dict(env), input=typed, capture_output=True, text=True, timeout=TIMEOUT
    )
    return done.returncode, done.stdout, done.stderr
