"""Processes that write to a PostgreSQL with a slow disk: ``python -m benchmarks.store.writers``.

Each process has one write under way, as a blocking web worker has, and keys of its own. Each sync of the server sleeps
first. The rival is a plain statement on one asyncpg connection of the same processes. Needs a C compiler.
"""

import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle

from benchmarks import report, servers
from benchmarks.side_by_side import Comparison, compare, rate
from benchmarks.store.clients import CONFIG, KEYS, UPSERT, VALUE, Call
from benchmarks.whole_site.hindrances import slow_sync
from clusterkit import Node

SYNC = 0.005  # seconds
ROWS = (("put", 1), ("put", 4), ("put", 16), ("increment", 16))  # the operation and the number of processes
_TABLES = """
    CREATE TABLE plain (key text PRIMARY KEY, value bytea NOT NULL);
    CREATE TABLE counters (key text PRIMARY KEY, count bigint NOT NULL)"""
_COUNT = (
    "INSERT INTO counters VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET count = counters.count + 1 RETURNING count"
)
_PUT = UPSERT.format("VALUES ($1, $2)")


async def work(url: str) -> None:
    """Be one of the processes, and take the turn that each line of stdin names."""
    keys = cycle(f"key-{os.getpid()}-{number}" for number in range(KEYS))
    async with AsyncExitStack() as stack:
        connection = await servers.library("asyncpg").connect(url)
        stack.push_async_callback(connection.close)
        node = await stack.enter_async_context(Node("writers", database=url, config=CONFIG))
        values = node.store("values")
        calls: dict[str, Call] = {
            "put": lambda key: values.put(key, VALUE),
            "increment": node.store("counters").increment,
            "plain put": lambda key: connection.execute(_PUT, key, VALUE),
            "plain increment": lambda key: connection.fetchval(_COUNT, key),
        }
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            operation, seconds = json.loads(line)
            start = time.monotonic()
            per_second = await rate(calls[operation], keys, seconds)
            end = time.monotonic()
            print(json.dumps([per_second * (end - start), start, end]), flush=True)


async def turn(processes: Sequence[asyncio.subprocess.Process], operation: str, seconds: float) -> float:
    """Return the writes per second of some processes, from the first start to the last end."""
    writes, starts, ends = zip(*await servers.ask_all(processes, [operation, seconds]), strict=True)
    return float(sum(writes) / (max(ends) - min(starts)))


async def measure(url: str, rounds: int, seconds: float) -> str:
    """Return the table."""
    connection = await servers.library("asyncpg").connect(url)
    await connection.execute(_TABLES)
    await connection.close()
    async with AsyncExitStack() as stack:
        os.environ["CLUSTERKIT_LOCAL_DIR"] = stack.enter_context(tempfile.TemporaryDirectory())
        command, pipe = (sys.executable, "-m", __spec__.name, "work", url), asyncio.subprocess.PIPE
        processes = []
        for _ in range(max(count for _, count in ROWS)):
            processes.append(await stack.enter_async_context(servers.process(*command, stdin=pipe, stdout=pipe)))
            await servers.read_line(processes[-1])
        comparisons = [
            Comparison(
                f"{operation}, {count} {'process' if count == 1 else 'processes'}",
                partial(turn, processes[:count], operation, seconds),
                {"plain upserts": partial(turn, processes[:count], f"plain {operation}", seconds)},
            )
            for operation, count in ROWS
        ]
        return await compare(f"per second, with a sync of {SYNC * 1000:g} ms", comparisons, rounds)


def main() -> None:
    options = report.parser(__doc__, rounds=11, seconds=0.5).parse_args()
    driver = servers.require("asyncpg")
    with servers.postgres(durable=True) as server:
        version = f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"
        url = server.new_database(options="?sslmode=disable")
        server.stop()
        server.environment = slow_sync(server.folder, SYNC)
        server.start()
        table = asyncio.run(measure(url, options.rounds, options.seconds))
    report.publish("writers", table, options, [version, *driver])


if __name__ == "__main__":
    if sys.argv[1:2] == ["work"]:
        asyncio.run(work(sys.argv[2]))
    else:
        main()
