"""The ring's store compared with etcd and Redis: ``python -m benchmarks.store``.

clusterkit and etcd each run three members on this machine, and acknowledge a put when two have synced it to disk. The
callers run in one of clusterkit's members, and reach etcd through its leader. The second table compares three replicas in
memory with one Redis server that keeps nothing on disk. Values have 100 bytes.
"""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import report, servers
from benchmarks.side_by_side import rate, take_turns
from benchmarks.store.ring import cluster

VALUE = bytes(100)
KEYS = [f"key-{number}" for number in range(2_000)]
Call = Callable[[str], Awaitable[Any]]


class Row(NamedTuple):
    """One operation of clusterkit, and the same of the rival if that is installed."""

    ours: Call
    theirs: Call | None
    callers: int = 1


async def filled_store(stack: AsyncExitStack, folder: Path | None) -> Any:
    """Start a ring, and return its store when all keys have three replicas."""
    node, _ = await stack.enter_async_context(cluster(folder))
    store = node.store("benchmark")
    async with asyncio.timeout(servers.START_TIMEOUT):
        await fill(lambda key: store.put(key, VALUE))
        while (status := await store.status()).moving or status.under_replicated:
            await asyncio.sleep(0.1)
    return store


async def fill(put: Call) -> None:
    await rate(put, KEYS, servers.START_TIMEOUT, callers=64)


async def table(rival: str, rows: dict[str, Row], rounds: int, seconds: float) -> str:
    keys = cycle(KEYS)
    contestants = {
        (label, side): partial(rate, call, keys, seconds, callers=row.callers)
        for label, row in rows.items()
        for side, call in (("ours", row.ours), ("theirs", row.theirs))
        if call
    }
    turns = await take_turns(contestants, rounds)
    cells = [[label, *turns.cells((label, "ours"), (label, "theirs"))] for label in rows]
    return report.markdown(["per second", "clusterkit", rival, "ratio"], cells)


async def on_disk(rounds: int, seconds: float, *, has_etcd: bool) -> str:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        store = await filled_store(stack, folder)
        put: Call | None = None
        get: Call | None = None
        if has_etcd:
            etcd, _ = await stack.enter_async_context(servers.etcd_client(folder))
            put, get = (lambda key: etcd.put(key.encode(), VALUE)), (lambda key: etcd.get(key.encode()))
            await fill(put)
        rows = {
            "durable put, one caller": Row(lambda key: store.put(key, VALUE), put),
            "durable put, 64 callers": Row(lambda key: store.put(key, VALUE), put, 64),
            "consistent get, one caller": Row(store.get, get),
            "consistent get, 64 callers": Row(store.get, get, 64),
        }
        return await table("etcd", rows, rounds, seconds)


async def in_memory(rounds: int, seconds: float, *, has_redis: bool) -> str:
    async with AsyncExitStack() as stack:
        store = await filled_store(stack, None)
        put: Call | None = None
        get: Call | None = None
        if has_redis:
            redis = await stack.enter_async_context(servers.redis_client())
            put, get = (lambda key: redis.set(key, VALUE)), redis.get
            await fill(put)
        rows = {
            "put in memory, one caller": Row(lambda key: store.put(key, VALUE), put),
            "put in memory, 64 callers": Row(lambda key: store.put(key, VALUE), put, 64),
            "stale get from a local replica, one caller": Row(lambda key: store.get(key, stale=True), get),
        }
        return await table("Redis", rows, rounds, seconds)


def main() -> None:
    options = report.parser(__doc__, rounds=51, seconds=0.08).parse_args()
    etcd, redis = servers.installed("etcd", "aetcd"), servers.installed("redis-server", "redis", "hiredis")
    tables = [
        asyncio.run(on_disk(options.rounds, options.seconds, has_etcd=bool(etcd))),
        asyncio.run(in_memory(options.rounds, options.seconds, has_redis=bool(redis))),
    ]
    report.publish("store", "\n\n".join(tables), options, etcd + redis)


if __name__ == "__main__":
    main()
