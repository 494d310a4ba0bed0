"""VectorClock compared with the vectorclock package: ``python -m benchmarks.vector_clock``.

"order test" asks whether a clock is before a later one, and "equality" compares two equal clocks that are different
objects, so both look at every entry. The rival cannot merge clocks.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial

from benchmarks import report, servers
from benchmarks.side_by_side import rate_of_batch, take_turns
from clusterkit.clocks.vector import VectorClock

SIZES = (1, 10, 100)


def repeat(call: Callable[[], object], times: int) -> None:
    for _ in range(times):
        call()


async def compare(size: int, rounds: int) -> list[list[str]]:
    """Return the rows for clocks with ``size`` entries, which were made in different orders."""
    chance, rival = random.Random(size), servers.library("vectorclock.vectorclock").VectorClock
    counts = {f"node-{number}": chance.randrange(1, 1000) for number in range(size)}
    base, same = VectorClock(counts), VectorClock(counts)
    after = VectorClock(dict(chance.sample(sorted(counts.items()), size))).increment("node-0")
    their_base, their_same, their_after = (rival(clock.to_dict()) for clock in (base, same, after))
    calls = {
        ("order test", "ours"): lambda: base < after,
        ("order test", "theirs"): lambda: their_base < their_after,
        ("equality", "ours"): lambda: base == same,
        ("equality", "theirs"): lambda: their_base == their_same,
    }
    times = 50_000 // (size + 10)
    batches = {name: partial(rate_of_batch, partial(repeat, call, times), times) for name, call in calls.items()}
    turns = await take_turns(batches, rounds)
    nodes = f"{size} nodes" if size > 1 else "one node"
    return [[f"{row}, {nodes}", *turns.cells((row, "ours"), (row, "theirs"))] for row in ("order test", "equality")]


def main() -> None:
    options = report.parser(__doc__, rounds=100).parse_args()
    rivals = servers.require("vectorclock")
    rows = [row for size in SIZES for row in asyncio.run(compare(size, options.rounds))]
    table = report.markdown(["per second", "clusterkit", "vectorclock", "ratio"], rows)
    report.publish("clocks", table, options, rivals)


if __name__ == "__main__":
    main()
