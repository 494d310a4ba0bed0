"""One turn of a row: the processor time of this process and its descendants, and a check of what has arrived."""

import asyncio
import gc
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import psutil

from benchmarks.floors.rows import Row
from benchmarks.floors.values import is_same


async def nothing(*_: object) -> None:
    pass


@dataclass(frozen=True)
class Operation:
    """What a row repeats. Only ``once`` and ``finish`` are timed."""

    once: Callable[[], Any]
    check: Callable[[Any, int], Awaitable[bool]]
    """Gets the last result and the number of repetitions, and returns whether the right thing has arrived."""
    is_blocking: bool = False
    """Whether ``once`` is a plain function. It then runs in a thread."""
    finish: Callable[[int], Awaitable[object]] = nothing
    """Waits until so many messages have been handled."""
    reset: Callable[[], Awaitable[object]] = nothing
    """Runs before each turn."""
    is_repeatable: bool = True
    """False if ``once`` uses up what ``reset`` has prepared."""
    items: int = 1
    """The keys or items that ``once`` handles. The time is that of one item."""


Prepare = Callable[[Row], Awaitable[Operation]]
TakeTurn = Callable[[Row, float], Awaitable[float]]


def returns(expected: object) -> Callable[[Any, int], Awaitable[bool]]:
    """Return a check that compares the result."""

    async def check(result: Any, _count: int) -> bool:
        return is_same(result, expected)

    return check


def leaves(expected: object, read: Callable[[], Awaitable[object]]) -> Callable[[Any, int], Awaitable[bool]]:
    """Return a check that reads back what was written."""

    async def check(_result: Any, _count: int) -> bool:
        return is_same(await read(), expected)

    return check


def hide_from_collector() -> None:
    """Exempt all present objects from garbage collection, whose rare full runs would otherwise decide a turn."""
    gc.collect()
    gc.freeze()


def processor_time(pids: list[int]) -> float:
    """Read the clocks that ``clock_getcpuclockid`` names on Linux. The times in /proc have steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


async def repeat(operation: Operation, count: int) -> Any:
    """Perform the operation so many times, and return its last result."""
    once = operation.once

    def repeat_blocking() -> Any:
        for _ in range(count - 1):
            once()
        return once()

    if operation.is_blocking:
        return await asyncio.to_thread(repeat_blocking)
    for _ in range(count - 1):
        await once()
    return await once()


class Timer:
    """Takes the turns of one row."""

    def __init__(self, operation: Operation, callers: int, root: psutil.Process) -> None:
        """``root`` is the process whose time counts, together with that of its descendants."""
        self.operation = operation
        self.callers = callers
        self.pids = [process.pid for process in (root, *root.children(recursive=True))]
        self.pace = math.inf  # seconds on the clock for each repetition of the last turn

    async def take_turn(self, seconds: float) -> float:
        """Repeat the operation for about so long, and return the microseconds of processor time for one item."""
        operation = self.operation
        repetitions = max(1, round(seconds / self.pace)) if operation.is_repeatable else 1
        count = repetitions * self.callers
        await operation.reset()

        began, used = time.perf_counter(), -processor_time(self.pids)
        results = await asyncio.gather(*(repeat(operation, repetitions) for _ in range(self.callers)))
        await operation.finish(count)
        used += processor_time(self.pids)
        self.pace = (time.perf_counter() - began) / repetitions

        for result in results:
            if not await operation.check(result, count):
                raise RuntimeError("what has arrived differs from what was sent")
        return used / count / operation.items * 1e6


def turns_of(prepare: Prepare, root: int | None = None) -> TakeTurn:
    """Return a function that takes a turn of any row. ``root`` is the pid at the top, if it is not this process."""
    timers: dict[Row, Timer] = {}

    async def take_turn(row: Row, seconds: float) -> float:
        if row not in timers:
            timers[row] = Timer(await prepare(row), row.callers, psutil.Process(root))
            await timers[row].take_turn(0)  # opens links and fills caches
            hide_from_collector()
            if timers[row].pace < seconds:
                await timers[row].take_turn(seconds / 4)  # finds the pace of the warm operation
        return await timers[row].take_turn(seconds)

    return take_turn
