"""Measuring rivals in turns, so that a machine whose speed drifts slows them all alike.

All contestants keep running, and each gets one short turn per round. A figure is the median of a contestant's turns. A
ratio is the median of the ratios within each round, so it can differ slightly from the ratio of two figures. Two runs
agree best with many short turns (50 of 0.05 s), with all rows of a table in the same rounds, and with the two sides of a
ratio listed next to each other. `benchmarks.report` has a complete example.
"""

import asyncio
import gc
import inspect
import math
import time
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from statistics import median
from typing import Any, NamedTuple

from benchmarks.report import figure, markdown, ratio

Turn = Callable[[], Any]
"""A plain or async function that measures once. It returns a figure, or a dict of figures."""


@dataclass(frozen=True)
class Turns:
    """The results of each contestant, round by round. The figures of a contestant that did not take part are NaN."""

    results: Mapping[Hashable, list[Any]]

    def of(self, field: str) -> "Turns":
        """Select one figure from turns that returned a dict."""
        return Turns({name: [result[field] for result in results] for name, results in self.results.items()})

    def median(self, name: Hashable) -> float:
        """Return the median of a contestant's turns."""
        return float(median(self.results.get(name, [math.nan])))

    def ratio(self, above: Hashable, below: Hashable) -> float:
        """Divide one contestant's figure by another's in each round, and return the median."""
        if above not in self.results or below not in self.results:
            return math.nan
        return float(median(one / other for one, other in zip(self.results[above], self.results[below], strict=True)))

    def cells(self, ours: Hashable, theirs: Hashable, unit: str = "", *, is_time: bool = False) -> list[str]:
        """Return the cells of our figure, the rival's, and a ratio that is above 1 when clusterkit is better.

        Figures are rates, unless ``is_time`` says that less is better.
        """
        advantage = self.ratio(theirs, ours) if is_time else self.ratio(ours, theirs)
        return [figure(self.median(ours), unit), figure(self.median(theirs), unit), ratio(advantage)]


async def take_turns(contestants: Mapping[Any, Turn], rounds: int) -> Turns:
    """Give each contestant one turn per round, after a round of warm-up. Every other round runs in reverse order."""
    results: dict[Hashable, list[Any]] = {name: [] for name in contestants}
    for number in range(rounds + 1):
        for name in reversed(results) if number % 2 else results:
            result = contestants[name]()
            results[name].append(await result if inspect.isawaitable(result) else result)
    return Turns({name: found[1:] for name, found in results.items()})


class Comparison(NamedTuple):
    """One operation of clusterkit, and the same of each rival or configuration of a rival, by its name."""

    operation: str
    ours: Turn
    rivals: Mapping[str, Turn]
    unit: str = ""
    """The unit of a time, of which less is better. A rate has none."""


async def rows_of(comparisons: Sequence[Comparison], rounds: int) -> list[list[str]]:
    """Measure the comparisons in the same rounds, and return a row for each rival. They may share a turn."""
    turns = await take_turns(
        {turn: turn for each in comparisons for turn in (each.ours, *each.rivals.values())}, rounds
    )
    return [
        [f"{each.operation}, against {rival}", *turns.cells(each.ours, theirs, each.unit, is_time=bool(each.unit))]
        for each in comparisons
        for rival, theirs in each.rivals.items()
    ]


def table_of(head: str, rows: Iterable[Sequence[str]]) -> str:
    """Return a table whose rows name their rivals."""
    return markdown([head, "clusterkit", "rival", "ratio"], rows)


async def compare(head: str, comparisons: Sequence[Comparison], rounds: int) -> str:
    """Measure the comparisons, and return their table."""
    return table_of(head, await rows_of(comparisons, rounds))


async def rate[T](
    call: Callable[[T], Awaitable[object]], arguments: Iterable[T], seconds: float, *, callers: int = 1
) -> float:
    """Let callers call with one argument after another until the time or the arguments run out. Return calls per second."""
    remaining, done, clock = iter(arguments), 0, time.perf_counter
    start = clock()
    end = start + seconds

    async def caller() -> None:
        nonlocal done
        for argument in remaining:
            await call(argument)
            done += 1
            if clock() >= end:
                break

    await asyncio.gather(*(caller() for _ in range(callers)))
    return done / (clock() - start)


async def rate_in_batches[T](
    call: Callable[[list[T]], Awaitable[object]], arguments: Iterable[T], seconds: float, *, size: int
) -> float:
    """Let one caller pass ``size`` of the endless arguments in each call. Return arguments per second."""
    remaining = iter(arguments)
    return size * await rate(call, iter(lambda: list(islice(remaining, size)), []), seconds)


def rate_of_batch(batch: Callable[[], object], operations: int) -> float:
    """Run a batch of very short operations without the garbage collector, and return the operations per second."""
    gc.disable()
    try:
        start = time.perf_counter()
        batch()
        return operations / (time.perf_counter() - start)
    finally:
        gc.enable()
