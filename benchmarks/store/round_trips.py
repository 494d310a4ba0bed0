"""The time of operations with a distant PostgreSQL: ``python -m benchmarks.store.round_trips``.

A proxy on loopback delays each direction. The operations run one at a time, after random pauses, so that they meet the
node's background reads at random moments. Each figure is the mean time of an operation, divided by that of a put.
"""

import asyncio
import os
import random
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from statistics import fmean

from benchmarks import report, servers
from clusterkit import GenServer, Node, call, job

DISTANCES = (0.001, 0.02, 0.07)  # seconds for a round trip
WORKERS = 4
_PAUSE = 0.05  # seconds, at most

Operation = Callable[[], Awaitable[object]]


class Counter(GenServer):
    """An actor by key."""

    count: int = 0

    @call
    async def add(self) -> None:
        """Change the state."""
        self.count += 1

    @call
    async def read(self) -> int:
        """Leave the state as it is."""
        return self.count


@job
async def nothing() -> None:
    pass


def operations(node: Node) -> dict[str, Operation]:
    store, counter = node.store("numbers"), node.actors(Counter)["visits"]

    async def lock() -> None:
        async with node.lock("report"):
            pass

    async def run_job() -> None:
        await (await node.jobs.enqueue(nothing)).result()

    return {
        "`put`": lambda: store.put("plain", 1),
        "`put` with a `ttl`": lambda: store.put("expiring", 1, ttl=60),
        "`update`": lambda: store.update("updated", lambda _: 1),
        "`increment`": lambda: store.increment("counted"),
        "a lock, taken and released": lock,
        "a saved change of a running actor": counter.add,
        "reading a running actor": counter.read,
        "a job, from `enqueue` to its result": run_job,
    }


async def mean_time(operation: Operation, rounds: int) -> float:
    """Leave out the first calls, which prepare statements, and the slowest tenth, which waited for a new connection."""
    times = []
    for _ in range(rounds + 4):
        await asyncio.sleep(random.uniform(0, _PAUSE))
        began = time.perf_counter()
        await operation()
        times.append(time.perf_counter() - began)
    return fmean(sorted(times[4:])[: rounds - rounds // 10])


async def measure(new_database: Callable[[int, str], str], port: int, distance: float, rounds: int) -> dict[str, float]:
    """Return the seconds of each operation."""
    async with AsyncExitStack() as stack:
        os.environ["CLUSTERKIT_LOCAL_DIR"] = stack.enter_context(tempfile.TemporaryDirectory())
        proxy = await stack.enter_async_context(import_module("tests.support.distant").Distant(port, distance))
        url = new_database(proxy.port, "?sslmode=disable")
        async with Node("shop", database=url) as node:
            times = {}
            for name, operation in operations(node).items():
                if "job" in name:
                    node.jobs.work(nothing)
                times[name] = await mean_time(operation, rounds)
        nodes = [await stack.enter_async_context(Node("shop", database=url)) for _ in range(WORKERS)]
        counting = (mean_time(partial(node.store("numbers").increment, "shared"), rounds) for node in nodes)
        times[f"`increment` of one key by {WORKERS} members concurrently"] = fmean(await asyncio.gather(*counting))
        return times


def main() -> None:
    options = report.parser(__doc__, rounds=30).parse_args()
    driver = servers.require("asyncpg")
    with servers.postgres() as server:
        version = f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"
        columns = [asyncio.run(measure(server.new_database, server.port, one, options.rounds)) for one in DISTANCES]
    rows = [["the time of a `put`", *(report.figure(times["`put`"] * 1000, "ms") for times in columns)]]
    rows += ([name, *(f"{times[name] / times['`put`']:.1f}" for times in columns)] for name in list(columns[0])[1:])
    head = ["in puts, with a round trip of", *(f"{distance * 1000:g} ms" for distance in DISTANCES)]
    del options.rounds  # the figures are not medians
    report.publish("round-trips", report.markdown(head, rows), options, [version, *driver])


if __name__ == "__main__":
    main()
