"""HashRing compared with uhashring: ``python -m benchmarks.hash_ring``.

Both rings have 128 virtual nodes per node and the same random names. Keys are random, and are hashed in the call.
"3 replicas" asks for keys that were looked up before, so HashRing answers from its cache.
"""

import asyncio
import gc
import random
import tracemalloc
from collections.abc import Callable
from functools import partial

from benchmarks import report, servers
from benchmarks.side_by_side import Turn, rate_of_batch, take_turns
from clusterkit.hashring.ring import HashRing

VNODES = 128
SIZES = (10, 100, 1000)
OPERATIONS = ("find", "3 replicas", "insert and remove")


def batch(call: Callable[[str], object], arguments: list[str]) -> Turn:
    """Return a turn that makes one call for each argument."""

    def call_each() -> None:
        for argument in arguments:
            call(argument)

    return partial(rate_of_batch, call_each, len(arguments))


def megabytes_of(make: Callable[[], object]) -> float:
    """Return the memory that the result of ``make`` holds."""
    gc.collect()
    tracemalloc.start()
    made = make()
    gc.collect()
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    del made
    return held / 1e6


async def compare(size: int, rounds: int) -> list[list[str]]:
    """Return the rows for rings of ``size`` nodes. The rival gets fewer keys where it is slow."""
    chance = random.Random(size)
    names = [f"node-{chance.getrandbits(48):012x}" for _ in range(size)]
    keys = [f"key:{chance.getrandbits(64)}" for _ in range(5000)]
    joiners = [f"joiner-{number}" for number in range(max(1, 100 // size))]
    make_ours = partial(HashRing[str], names)
    make_theirs = partial(servers.library("uhashring").HashRing, dict.fromkeys(names, 1), vnodes=VNODES)
    ours, theirs = make_ours(), make_theirs()

    def change(insert: Callable[[str], object], remove: Callable[[str], object], name: str) -> None:
        insert(name)
        remove(name)

    contestants = {
        ("find", "ours"): batch(ours.find, keys),
        ("find", "theirs"): batch(theirs.get_node, keys),
        ("3 replicas", "ours"): batch(lambda key: ours.range(key, 3), keys),
        ("3 replicas", "theirs"): batch(lambda key: list(theirs.range(key, size=3)), keys[: max(50, 20_000 // size)]),
        ("insert and remove", "ours"): batch(partial(change, ours.insert, ours.remove), joiners),
        ("insert and remove", "theirs"): batch(partial(change, theirs.add_node, theirs.remove_node), joiners),
    }
    rows = []
    for row in OPERATIONS:  # one after another, because a change empties the cache
        turns = await take_turns({side: contestants[row, side] for side in ("ours", "theirs")}, rounds)
        rows.append([f"{row}, {size:,} nodes", *turns.cells("ours", "theirs")])
    held = [megabytes_of(make) for make in (make_ours, make_theirs)]
    memory = [*(report.figure(each, "MB") for each in held), report.ratio(held[1] / held[0])]
    return [*rows, [f"memory, {size:,} nodes", *memory]]


def main() -> None:
    options = report.parser(__doc__, rounds=31).parse_args()
    rivals = servers.require("uhashring")
    by_size = [asyncio.run(compare(size, options.rounds)) for size in SIZES]
    rows = [row for operation in zip(*by_size, strict=True) for row in operation]
    table = report.markdown(["per second, or memory", "clusterkit", "uhashring", "ratio"], rows)
    report.publish("hash-ring", table, options, rivals)


if __name__ == "__main__":
    main()
