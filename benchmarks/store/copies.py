"""Five replicas of each key compared with three: ``python -m benchmarks.store.copies``.

Two rings of five members run on this machine, and the callers run in a member. Values have 100 bytes.
"""

import asyncio
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle
from pathlib import Path

from benchmarks import report, servers
from benchmarks.side_by_side import Turn, rate, take_turns
from benchmarks.store.clients import CALLERS, VALUE, Call
from benchmarks.store.ring import cluster

KEYS = [f"key-{number}" for number in range(2_000)]
MEMBERS = 5


async def start(stack: AsyncExitStack, copies: int, seconds: float, *, on_disk: bool) -> dict[str, Turn]:
    """Start a ring, and return a turn for each operation."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory())) if on_disk else None
    node, _ = await stack.enter_async_context(cluster(folder, MEMBERS, copies))
    store, keys = node.store("benchmark"), cycle(KEYS)
    put = partial(store.put, value=VALUE)
    async with asyncio.timeout(servers.START_TIMEOUT):
        await rate(put, KEYS, servers.START_TIMEOUT, callers=CALLERS)
        while (status := await store.status()).moving or status.under_replicated:
            await asyncio.sleep(0.1)
    calls: dict[str, Call] = {"durable put": put, "consistent get": store.get} if on_disk else {"put in memory": put}
    return {
        f"{operation}, {label}": partial(rate, call, keys, seconds, callers=callers)
        for operation, call in calls.items()
        for label, callers in (("one caller", 1), (f"{CALLERS} callers", CALLERS))
    }


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""
    rows = []
    for on_disk in (True, False):
        async with AsyncExitStack() as stack:
            rings = {copies: await start(stack, copies, seconds, on_disk=on_disk) for copies in (5, 3)}
            contestants = {(row, copies): rings[copies][row] for row in rings[5] for copies in rings}
            turns = await take_turns(contestants, rounds)
            rows += [[row, report.ratio(turns.ratio((row, 5), (row, 3)))] for row in rings[5]]
    return report.markdown(["rate", "five copies, compared with three"], rows)


def main() -> None:
    options = report.parser(__doc__, rounds=25, seconds=0.12).parse_args()
    report.publish("copies", asyncio.run(measure(options.rounds, options.seconds)), options)


if __name__ == "__main__":
    main()
