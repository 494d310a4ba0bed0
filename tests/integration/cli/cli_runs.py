"""Runs many command lines concurrently, each in its own process, with output to pipes or to a terminal."""

import os
import pty
import selectors
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support import forked

AT_ONCE = 10
STRICT = {"PYTHONWARNINGS": "error"}


@dataclass(frozen=True)
class Run:
    """A command line. If it takes longer than ``cap`` seconds, it counts as hung and is killed."""

    arguments: list[str]
    environ: dict[str, str]
    terminal: bool = False
    cap: float = 90.0
    beside: bool = False
    """Whether `run_in_turn` starts the next run without waiting for this one."""

    typed: str = ""
    """The text for stdin, if that is a pipe."""


@dataclass(frozen=True)
class Ran:
    """The result of a run. On a terminal, ``out`` is the terminal's output, and stderr is still a pipe."""

    code: int
    out: str
    err: str
    seconds: float
    hung: bool


def run_all(runs: Sequence[Run], *, at_once: int = AT_ONCE) -> list[Ran]:
    """Run them, at most ``at_once`` at a time; the results are in the order of the runs."""
    forked.warm_up({**os.environ, **STRICT})
    waiting, ran = list(enumerate(runs)), dict[int, Ran]()
    running: list[_Running] = []
    with selectors.DefaultSelector() as selector:
        while waiting or running:
            while waiting and sum(not each.run.beside for each in running) < at_once:
                number, run = waiting.pop(0)
                running.append(begun := _start(run, number))
                selector.register(begun.out, selectors.EVENT_READ, begun)
                selector.register(begun.err, selectors.EVENT_READ, begun)
            for key, _ in selector.select(0.05):
                if not _read(key.data, key.fd):
                    selector.unregister(key.fd)
                    os.close(key.fd)
            is_open = {key.data.number for key in selector.get_map().values()}
            ended = [each for each in running if _has_ended(each, ran, is_open=each.number in is_open)]
            running = [each for each in running if each not in ended]
    return [ran[number] for number in range(len(runs))]


def run_in_turn(runs: Sequence[Run]) -> list[Ran]:
    """Run them in sequence, except that a run marked ``beside`` overlaps with the next."""
    return run_all(runs, at_once=1)


@dataclass(eq=False)
class _Running:
    run: Run
    number: int
    process: forked.Popen
    begun: float
    out: int
    err: int
    read: dict[int, list[bytes]]
    hung: bool = False

    def text(self, stream: int) -> str:
        return b"".join(self.read[stream]).decode(errors="replace")


def _start(run: Run, number: int) -> _Running:
    err, err_end = os.pipe()
    out, out_end = pty.openpty() if run.terminal else os.pipe()
    stdin = os.dup(out_end) if run.terminal else _giving(run.typed)
    begun = time.monotonic()
    command = [sys.executable, "-m", "clusterkit", *run.arguments]
    process = forked.Popen(command, env={**run.environ, **STRICT}, stdin=stdin, stdout=out_end, stderr=err_end)
    for each in (stdin, out_end, err_end):
        os.close(each)
    return _Running(run, number, process, begun, out, err, {out: [], err: []})


def _giving(text: str) -> int:
    """Make a pipe that gives a short text, and ends."""
    stdin, end = os.pipe()
    os.write(end, text.encode())
    os.close(end)
    return stdin


def _read(running: _Running, stream: int) -> bool:
    try:
        data = os.read(stream, 65536)
    except OSError:  # a terminal whose other end is closed
        return False
    running.read[stream].append(data)
    return bool(data)


def _has_ended(each: _Running, ran: dict[int, Ran], *, is_open: bool) -> bool:
    seconds = time.monotonic() - each.begun
    if not each.hung and seconds > each.run.cap:
        each.hung = True
        each.process.kill()
    if is_open or (code := each.process.poll()) is None:
        return False
    ran[each.number] = Ran(code, each.text(each.out), each.text(each.err), seconds, each.hung)
    return True
