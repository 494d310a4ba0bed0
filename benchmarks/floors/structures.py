"""The rows of hash rings and clocks, each with 1,000 nodes."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.floors.rows import Row
from benchmarks.floors.timing import Operation, TakeTurn, turns_of
from clusterkit import BoundedLoad, HashRing, VectorClock

NAMES = [f"n{number}" for number in range(1_000)]
ENTRIES = {name: (number + 1, 1.0, 2.0) for number, name in enumerate(NAMES)}
KEYS = [f"k{number}" for number in range(20_000)]
MOVED_KEYS = KEYS[:500]


def plain(function: Callable[[], Any], is_right: Callable[[Any], bool], **options: Any) -> Operation:
    """Return an operation that calls a plain function on the loop, since starting a thread would distort short turns."""

    async def once() -> Any:
        return function()

    async def check(result: Any, _count: int) -> bool:
        return is_right(result)

    return Operation(once, check, **options)


def with_new_node(ring: HashRing[str]) -> HashRing[str]:
    larger = ring.copy()
    larger.insert("new")
    return larger


def loaded() -> BoundedLoad[str]:
    loads = BoundedLoad(HashRing(NAMES))
    for key in KEYS:
        loads.assign(key)
    return loads


def ring_diff() -> Operation:
    """Compare two rings that differ by one node."""
    after = with_new_node(before := HashRing(NAMES))
    return plain(lambda: before.diff(after), lambda diff: {move.target for move in diff.moves} == {"new"})


def ring_merge() -> Operation:
    """Merge two rings that differ by one node."""
    after = with_new_node(before := HashRing(NAMES))
    return plain(lambda: before | after, lambda merged: merged == after)


def load_release() -> Operation:
    """Release some of the assigned keys."""
    loads = loaded()

    async def assign() -> None:
        for key in MOVED_KEYS:
            loads.assign(key)

    def is_right(_result: object) -> bool:
        return len(loads) == len(KEYS) - len(MOVED_KEYS)

    return plain(
        lambda: [*map(loads.release, MOVED_KEYS)], is_right, reset=assign, is_repeatable=False, items=len(MOVED_KEYS)
    )


def clock_merge() -> Operation:
    """Merge two concurrent clocks whose entries have time stamps."""
    clock = VectorClock.from_dict(ENTRIES)
    one, other = clock.increment("n1", 3.0), clock.increment("n2", 3.0)
    return plain(lambda: one.merge(other), lambda merged: merged == one.increment("n2", 3.0))


async def start(_stack: AsyncExitStack, _rows: Sequence[Row]) -> TakeTurn:
    async def prepare(row: Row) -> Operation:
        return {make.__name__: make for make in (ring_diff, ring_merge, load_release, clock_merge)}[row.feature]()

    return turns_of(prepare)
