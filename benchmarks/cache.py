"""CacheGroup compared with Redis and aiocache: ``python -m benchmarks.cache``.

For a peer hit and for Redis's GET, this process asks and another one answers over loopback TCP. This process owns no key
of the peer's group and keeps no hot copies, so every get goes to the peer; the run fails if one did not. No two callers
ask for the same key at the same time. redis-py has its default settings, with hiredis and a connection for each caller.
aiocache runs without a timeout, which is its faster setting.

A load is a get of a new key, from a source that answers immediately. The rivals get, miss and set, which does not stop
two callers from loading the same key.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, cycle
from typing import Any, NamedTuple

from benchmarks import report, servers
from benchmarks.side_by_side import Turn, rate, take_turns
from clusterkit import Node
from clusterkit.cache.group import CacheGroup

SMALL, LARGE = 100, 10 << 10  # bytes of a value
VALUES = {size: os.urandom(size) for size in (SMALL, LARGE)}
KEYS = {size: [f"{size}:{number}" for number in range(1_280)] for size in VALUES}
OWNER_TIMEOUT = 10.0  # seconds; the machine may be busy
Get = Callable[[str], Awaitable[Any]]


class Row(NamedTuple):
    """Two ways to do the same thing."""

    ours: Get
    theirs: Get
    keys: Iterator[str]
    callers: int = 1


async def load(key: str) -> bytes:
    """Return a value of the size that the key starts with."""
    return VALUES[int(key.partition(":")[0])]


def cache_aside(cache: Any) -> Get:
    """Return the get of a program that loads missing values itself."""

    async def get(key: str) -> None:
        if await cache.get(key) is None:
            await cache.set(key, await load(key))

    return get


async def own() -> None:
    """Own the keys of two groups until this process is killed."""
    async with Node("owner@127.0.0.1:0", cookie=servers.COOKIE) as node:
        await node.ring.join("bench")
        for name in ("hits", "loads"):
            CacheGroup(node, name, load, owner_timeout=OWNER_TIMEOUT)
        print(node.id.address, flush=True)
        await asyncio.Event().wait()


async def compare(rounds: int, seconds: float) -> str:
    """Return the table."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(servers.redis_client())
        memory = servers.library("aiocache").SimpleMemoryCache(timeout=None)
        command = sys.executable, "-m", "benchmarks.cache", "--own"
        owner = await stack.enter_async_context(servers.process(*command, stdout=asyncio.subprocess.PIPE))
        node = await stack.enter_async_context(Node("asker@127.0.0.1:0", cookie=servers.COOKIE))
        await node.ring.join("bench", seeds=[await servers.read_line(owner)])
        hits, loads = (
            CacheGroup(node, name, None, owns=False, hot_fraction=0.0, owner_timeout=OWNER_TIMEOUT)
            for name in ("hits", "loads")
        )
        local_hits, local_loads = (CacheGroup(node, name, load) for name in ("local-hits", "local-loads"))
        for get in (hits.get, local_hits.get, cache_aside(redis), cache_aside(memory)):
            await rate(get, KEYS[SMALL] + KEYS[LARGE], servers.START_TIMEOUT, callers=64)
        small, large, new = cycle(KEYS[SMALL]), cycle(KEYS[LARGE]), (f"{SMALL}:new-{number}" for number in count())
        tables = {
            "Redis": {
                "peer hit, 64 callers": Row(hits.get, redis.get, small, 64),
                "peer hit, one caller": Row(hits.get, redis.get, small),
                "peer hit of 10 KiB, 64 callers": Row(hits.get, redis.get, large, 64),
                "load at the peer, 64 callers": Row(loads.get, cache_aside(redis), new, 64),
                "load at the peer, one caller": Row(loads.get, cache_aside(redis), new),
            },
            "aiocache": {
                "local hit": Row(local_hits.get, memory.get, small),
                "local load": Row(local_loads.get, cache_aside(memory), new),
            },
        }
        texts = []
        for rival, rows in tables.items():
            contestants: dict[tuple[str, str], Turn] = {
                (label, side): partial(rate, get, row.keys, seconds, callers=row.callers)
                for label, row in rows.items()
                for side, get in (("ours", row.ours), ("theirs", row.theirs))
            }
            turns = await take_turns(contestants, rounds)
            cells = [[label, *turns.cells((label, "ours"), (label, "theirs"))] for label in rows]
            texts.append(report.markdown(["per second", "clusterkit", rival, "ratio"], cells))
        for group in (hits, loads):
            assert not group.stats.hits + group.stats.hot_hits, f"a get did not go to the peer: {group.stats}"
    return "\n\n".join(texts)


def main() -> None:
    parser = report.parser(__doc__, rounds=45, seconds=0.05)
    parser.add_argument("--own", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.own:
        asyncio.run(own())
        return
    rivals = servers.require("redis-server", "redis", "hiredis", "aiocache")
    report.publish("cache", asyncio.run(compare(options.rounds, options.seconds)), options, rivals)


if __name__ == "__main__":
    main()
