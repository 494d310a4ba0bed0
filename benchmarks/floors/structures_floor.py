"""The floors of `benchmarks.floors.structures`: the least work that makes the same change."""

from collections.abc import Sequence
from contextlib import AsyncExitStack

from benchmarks.floors.rows import Row
from benchmarks.floors.structures import ENTRIES, KEYS, MOVED_KEYS, NAMES, loaded, plain, with_new_node
from benchmarks.floors.timing import Operation, TakeTurn, turns_of
from clusterkit import HashRing


def insert_node() -> Operation:
    """Copy the ring, and insert the node by which the two rings differ."""
    ring = HashRing(NAMES)
    return plain(lambda: with_new_node(ring), lambda larger: "new" in larger)


def assign_keys() -> Operation:
    """Assign the keys that the row releases."""
    loads = loaded()

    async def release() -> None:
        for key in MOVED_KEYS:
            loads.release(key)

    def is_right(_result: object) -> bool:
        return len(loads) == len(KEYS)

    return plain(
        lambda: [*map(loads.assign, MOVED_KEYS)], is_right, reset=release, is_repeatable=False, items=len(MOVED_KEYS)
    )


def merge_dicts() -> Operation:
    """Make a dict of the greater entries."""
    other = dict(ENTRIES)

    def merge() -> object:
        return {name: max(entry, other[name]) for name, entry in ENTRIES.items()}

    return plain(merge, lambda merged: merged == ENTRIES)


FLOORS = {"ring_diff": insert_node, "ring_merge": insert_node, "load_release": assign_keys, "clock_merge": merge_dicts}


async def start(_stack: AsyncExitStack, _rows: Sequence[Row]) -> TakeTurn:
    async def prepare(row: Row) -> Operation:
        return FLOORS[row.feature]()

    return turns_of(prepare)
