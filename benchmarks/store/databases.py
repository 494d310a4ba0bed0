"""Stores in SQLite and PostgreSQL, compared with Redis and plain asyncpg: ``python -m benchmarks.store.databases``.

Four processes with 16 callers each write and read values of 100 bytes. Every write is synced before it returns, so Redis
runs with ``appendfsync always``. Each rival is measured with one command per call, and with each process's 16 requests in
one pipeline or statement. asyncpg's pool has a connection for each caller, and does not reset them after each use.
"""

import asyncio
import os
import sqlite3
import tempfile
from contextlib import AsyncExitStack
from functools import partial

from benchmarks import report, servers
from benchmarks.side_by_side import Comparison, compare
from benchmarks.store.clients import PROCESSES, Clients

RIVALS = {"SQLite": ("Redis", "pipelined Redis"), "PostgreSQL": ("asyncpg", "asyncpg in batches")}


async def measure(postgres_url: str, rounds: int, seconds: float) -> str:
    """Return the table."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["CLUSTERKIT_LOCAL_DIR"] = f"{folder}/local"
        redis = await stack.enter_async_context(servers.redis(durable=True))
        urls = {
            "SQLite": f"sqlite:///{folder}/benchmark.db",
            "Redis": f"redis://127.0.0.1:{redis.port}",
            "PostgreSQL": postgres_url,
            "asyncpg": postgres_url,
        }
        clients = Clients(stack, seconds)
        for _ in range(PROCESSES):
            await clients.add(urls)
        turn = partial(clients.turn, processes=PROCESSES)
        comparisons = [
            Comparison(
                f"{operation} with {database}",
                turn(database, operation),
                {rival: turn(rival, operation), batched: turn(rival, f"{operation} batch")},
            )
            for database, (rival, batched) in RIVALS.items()
            for operation in ("put", "get")
        ]
        return await compare("per second", comparisons, rounds)


def main() -> None:
    options = report.parser(__doc__, rounds=31, seconds=0.1).parse_args()
    rivals = servers.require("redis-server", "redis", "hiredis", "asyncpg")
    with servers.postgres(durable=True) as server:
        databases = [f"SQLite {sqlite3.sqlite_version}", f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"]
        table = asyncio.run(measure(server.new_database(), options.rounds, options.seconds))
    report.publish("databases", table, options, databases + rivals)


if __name__ == "__main__":
    main()
