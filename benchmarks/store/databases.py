"""Stores in SQLite and PostgreSQL, compared with Redis and plain asyncpg: ``python -m benchmarks.store.databases``.

Four processes with 16 callers each write and read values of 100 bytes. Every write is synced before it returns, so Redis
runs with ``appendfsync always``. Plain asyncpg makes one statement per call. Its pool has a connection for each caller, and
is made faster by not resetting a connection after each use.
"""

import argparse
import asyncio
import json
import os
import sqlite3
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from itertools import cycle
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import rate, take_turns
from clusterkit import Config, Node

PROCESSES, CALLERS = 4, 16
KEYS = 500  # of each process
VALUE = bytes(100)
RIVALS = {"SQLite": "Redis", "PostgreSQL": "asyncpg"}
UPSERT = "INSERT INTO plain VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
CONFIG = Config(call_timeout=60.0, watchdog=None)
Call = Callable[[str], Awaitable[Any]]


async def connect(stack: AsyncExitStack, name: str, url: str) -> dict[str, Call]:
    """Connect to a contestant, and return its operations."""
    if name == "Redis":
        client = await stack.enter_async_context(servers.library("redis.asyncio").Redis.from_url(url))
        return {"put": lambda key: client.set(key, VALUE), "get": client.get}
    if name == "asyncpg":
        options = {"min_size": CALLERS, "max_size": CALLERS, "reset": lambda _: asyncio.sleep(0)}
        pool = await stack.enter_async_context(servers.library("asyncpg").create_pool(url, **options))
        await pool.execute("CREATE TABLE IF NOT EXISTS plain (key text PRIMARY KEY, value bytea NOT NULL)")
        return {
            "put": lambda key: pool.execute(UPSERT, key, VALUE),
            "get": lambda key: pool.fetchval("SELECT value FROM plain WHERE key = $1", key),
        }
    store = (await stack.enter_async_context(Node(name.lower(), database=url, config=CONFIG))).store("benchmark")
    return {"put": lambda key: store.put(key, VALUE), "get": store.get}


async def work(urls: dict[str, str]) -> None:
    """Be one of the processes: write this process's keys, and then take the turn that each line of stdin names."""
    keys = [f"key-{os.getpid()}-{number}" for number in range(KEYS)]
    async with AsyncExitStack() as stack:
        calls = {name: await connect(stack, name, url) for name, url in urls.items()}
        for operations in calls.values():
            await rate(operations["put"], keys, servers.START_TIMEOUT, callers=CALLERS)
        print("ready", flush=True)
        endless = cycle(keys)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, operation, seconds = line.split()
            print(await rate(calls[name][operation], endless, float(seconds), callers=CALLERS), flush=True)


async def take_turn(workers: list[asyncio.subprocess.Process], name: str, operation: str, seconds: float) -> float:
    """Return the calls per second of all workers together."""
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.write(f"{name} {operation} {seconds}\n".encode())
    return sum([float(await servers.read_line(worker)) for worker in workers])


async def compare(postgres_url: str, rounds: int, seconds: float) -> str:
    """Return one table for each database."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        redis = await stack.enter_async_context(servers.redis(durable=True))
        urls = {
            "SQLite": f"sqlite:///{folder}/benchmark.db",
            "Redis": f"redis://127.0.0.1:{redis.port}",
            "PostgreSQL": postgres_url,
            "asyncpg": postgres_url,
        }
        command = sys.executable, "-m", "benchmarks.store.databases", "--worker", json.dumps(urls)
        pipe, environment = asyncio.subprocess.PIPE, os.environ | {"CLUSTERKIT_LOCAL_DIR": f"{folder}/local"}
        workers = []
        for _ in range(PROCESSES):
            worker = servers.process(*command, stdin=pipe, stdout=pipe, env=environment)
            workers.append(await stack.enter_async_context(worker))
            await servers.read_line(workers[-1])
        contestants = {
            (name, operation): partial(take_turn, workers, name, operation, seconds)
            for operation in ("put", "get")
            for name in urls
        }
        turns = await take_turns(contestants, rounds)
    return "\n\n".join(
        report.markdown(
            ["per second", "clusterkit", rival, "ratio"],
            [[f"{each} with {ours}", *turns.cells((ours, each), (rival, each))] for each in ("put", "get")],
        )
        for ours, rival in RIVALS.items()
    )


def main() -> None:
    parser = report.parser(__doc__, rounds=35, seconds=0.12)
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        asyncio.run(work(options.worker))
        return
    rivals = servers.require("redis-server", "redis", "hiredis", "asyncpg")
    postgres = import_module("tests.support.postgres")
    if not postgres.which("initdb"):
        sys.exit("PostgreSQL is not installed. On Debian or Ubuntu, run: apt-get install postgresql")
    with postgres.run_postgres(durable=True) as server:
        databases = [f"SQLite {sqlite3.sqlite_version}", f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"]
        tables = asyncio.run(compare(server.new_database(), options.rounds, options.seconds))
    report.publish("databases", tables, options, databases + rivals)


if __name__ == "__main__":
    main()
