"""Large values between two processes, and how they delay small calls: ``python -m benchmarks.message_path large``.

One caller sends or fetches a value repeatedly: first alone, for the rate, and then together with a second caller that
makes a small call to the same actor and pauses for a millisecond.
"""

import asyncio
import operator
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import repeat

from benchmarks import report
from benchmarks.message_path.calls import Echo, cluster
from benchmarks.side_by_side import rate, take_turns
from clusterkit import Ref

MB = 1_000_000
SIZES = (20, 250)  # MB
FIELDS = ("MB/s", "concurrent small calls: median, ms", "longest, ms")


async def take_turn(
    echo: Ref[Echo], send: Callable[[], Awaitable[object]], size: int, seconds: float
) -> dict[str, float]:
    """Measure the rate, and then the small calls, each from the moment at which it was due."""
    send_repeatedly = partial(rate, operator.call, repeat(send), seconds)
    megabytes = await send_repeatedly() * size
    sending, took = asyncio.create_task(send_repeatedly()), []
    while not sending.done():
        due = time.perf_counter() + 0.001
        await asyncio.sleep(0.001)
        await echo.call(Echo.counted)
        took.append((time.perf_counter() - due) * 1e3)
    await sending
    took.sort()
    return dict(zip(FIELDS, (megabytes, took[len(took) // 2], took[-1]), strict=True))


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""
    rows, values = [], {size: os.urandom(MB) * size for size in SIZES}
    async with cluster("asyncio") as echo:
        for size, value in values.items():
            ways = {"argument": partial(echo.call, Echo.keep, value), "result": partial(echo.call, Echo.kept)}
            turns = await take_turns({way: partial(take_turn, echo, ways[way], size, seconds) for way in ways}, rounds)
            rows += [
                [f"{size} MB, {way}", *(report.figure(turns.of(each).median(way)) for each in FIELDS)] for way in ways
            ]
    return report.markdown(["value", *FIELDS], rows)


def main(arguments: list[str]) -> None:
    options = report.parser(__doc__, rounds=7, seconds=0.3).parse_args(arguments)
    report.publish("large-values", asyncio.run(measure(options.rounds, options.seconds)), options)
