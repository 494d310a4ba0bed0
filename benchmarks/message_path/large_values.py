"""Large values between two processes on 127.0.0.1, and what they do to small calls.

    python -m benchmarks.message_path.large_values

One caller sends or fetches a value again and again: first alone, for the rate, then beside a second caller that makes a
small call to the same actor and pauses for a millisecond.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial

from benchmarks.message_path.calls import Echo, cluster
from benchmarks.side_by_side import machine, markdown
from clusterkit import Ref

MB = 1_000_000
SECONDS = 1.0
HEAD = ("bytes", "MB/s", "small calls beside it: p50 ms", "p99 ms", "longest ms")


async def repeat(send: Callable[[], Awaitable[object]]) -> float:
    """Send for a while; return how often a second."""
    start, count = time.perf_counter(), 0
    while (took := time.perf_counter() - start) < SECONDS:
        await send()
        count += 1
    return count / took


async def small_calls(echo: Ref[Echo], send: Callable[[], Awaitable[object]]) -> list[float]:
    """Return the sorted milliseconds of small calls, each counted from the moment at which it was due."""
    sending, took = asyncio.create_task(repeat(send)), []
    while not sending.done():
        due = time.perf_counter() + 0.001
        await asyncio.sleep(0.001)
        await echo.call(Echo.counted)
        took.append((time.perf_counter() - due) * 1e3)
    await sending
    return sorted(took)


async def measure() -> str:
    """Return the table."""
    rows = []
    async with cluster("asyncio") as echo:
        for size in (20, 60, 250):
            value = os.urandom(MB) * size
            ways = {"argument": partial(echo.call, Echo.keep, value), "result": partial(echo.call, Echo.kept)}
            for way, send in ways.items():
                await send()
                rate, took = await repeat(send) * size, await small_calls(echo, send)
                delays = (took[len(took) // 2], took[len(took) * 99 // 100], took[-1])
                rows.append((f"{size} MB, {way}", f"{rate:.0f}", *(f"{each:.1f}" for each in delays)))
    return markdown(HEAD, rows)


if __name__ == "__main__":
    print(machine(), asyncio.run(measure()), sep="\n\n")
