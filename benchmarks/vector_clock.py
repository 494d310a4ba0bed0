"""VectorClock compared with the vectorclock package: ``python -m benchmarks.vector_clock``.

"order test" asks whether a clock is before a later one, and "equality" compares two equal clocks that are different
objects, so both look at every entry. The rival cannot merge clocks.
"""

import asyncio
import operator
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import starmap
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import Turn, rate_of_batch, take_turns
from clusterkit.clocks.vector import VectorClock

SIZES = {"one node": 1, "10 nodes": 10, "100 nodes": 100}
NAME_SETS = 20  # the time depends on the hashes of the names, which differ between runs


def batch(test: Callable[[Any, Any], bool], pairs: list[tuple[Any, Any]]) -> Turn:
    """Return a turn that applies a test to each pair of clocks."""
    return partial(rate_of_batch, lambda: deque(starmap(test, pairs), maxlen=0), len(pairs))


def pair_of(size: int, chance: random.Random, *, equal: bool) -> tuple[VectorClock, VectorClock]:
    """Return a clock, and an equal or later one that was built in another order."""
    counts = {f"node-{chance.getrandbits(32)}": chance.randrange(1, 1000) for _ in range(size)}
    other = VectorClock(dict(chance.sample(sorted(counts.items()), size)))
    return VectorClock(counts), other if equal else other.increment(min(counts))


async def compare(rounds: int) -> str:
    """Return the table."""
    chance, rival = random.Random(0), servers.library("vectorclock.vectorclock").VectorClock
    contestants = {}
    for name, test in (("order test", operator.lt), ("equality", operator.eq)):
        for nodes, size in SIZES.items():
            ours = [pair_of(size, chance, equal=test is operator.eq) for _ in range(NAME_SETS)]
            theirs = [(rival(one.to_dict()), rival(other.to_dict())) for one, other in ours]
            for side, pairs in (("ours", ours), ("theirs", theirs)):
                assert all(starmap(test, pairs))
                contestants[f"{name}, {nodes}", side] = batch(test, pairs * (2_000 // (size + 10)))
    turns = await take_turns(contestants, rounds)
    rows = [[row, *turns.cells((row, "ours"), (row, "theirs"))] for row, side in contestants if side == "ours"]
    return report.markdown(["per second", "clusterkit", "vectorclock", "ratio"], rows)


def main() -> None:
    options = report.parser(__doc__, rounds=151).parse_args()
    rivals = servers.require("vectorclock")
    report.publish("clocks", asyncio.run(compare(options.rounds)), options, rivals)


if __name__ == "__main__":
    main()
