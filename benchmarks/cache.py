"""CacheGroup compared with Redis and aiocache: ``python -m benchmarks.cache``.

For a peer hit and for Redis's GET, this process asks and another one answers over loopback TCP. This process owns no key
of the peer's group and keeps no hot copies, so every get goes to the peer; the run fails if one did not. No two callers
ask for the same key at the same time. redis-py has its default settings, with hiredis and a connection for each caller.
Where there are 64 callers, it is also measured with pipelines of 64 commands. aiocache runs without a timeout, which
is its faster setting.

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
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import Comparison, Turn, compare, rate, rate_in_batches
from clusterkit import Node
from clusterkit.services.cache.group import CacheGroup

SMALL, LARGE = 100, 10 << 10  # bytes of a value
VALUES = {size: os.urandom(size) for size in (SMALL, LARGE)}
KEYS = {size: [f"{size}:{number}" for number in range(1_280)] for size in VALUES}
OWNER_TIMEOUT = 10.0  # seconds; the machine may be busy
Get = Callable[[str], Awaitable[Any]]


async def load(key: str) -> bytes:
    """Return a value of the size that the key starts with."""
    return VALUES[int(key.partition(":")[0])]


def cache_aside(cache: Any) -> Get:
    """Return the get of a program that loads missing values itself."""

    async def get(key: str) -> None:
        if await cache.get(key) is None:
            await cache.set(key, await load(key))

    return get


async def get_pipelined(redis: Any, keys: list[str]) -> None:
    """Get some keys in one pipeline, and set those that are missing in a second one."""
    values = await servers.pipelined(redis, lambda pipeline, key: pipeline.get(key), keys)
    if missing := [(key, await load(key)) for key, value in zip(keys, values, strict=True) if value is None]:
        await servers.pipelined(redis, lambda pipeline, item: pipeline.set(*item), missing)


async def own() -> None:
    """Own the keys of two groups until this process is killed."""
    async with Node("owner@127.0.0.1:0", cookie=servers.COOKIE) as node:
        await node.ring.join("bench")
        for name in ("hits", "loads"):
            CacheGroup(node, name, load, owner_timeout=OWNER_TIMEOUT)
        print(node.id.address, flush=True)
        await asyncio.Event().wait()


async def measure(rounds: int, seconds: float) -> str:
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

        def turn(get: Get, keys: Iterator[str], callers: int = 1) -> Turn:
            return partial(rate, get, keys, seconds, callers=callers)

        def many(get: Get, keys: Iterator[str]) -> dict[str, Turn]:
            pipelined = partial(rate_in_batches, partial(get_pipelined, redis), keys, seconds, size=64)
            return {"Redis": turn(get, keys, 64), "pipelined Redis": pipelined}

        remote = [
            Comparison("peer hit, 64 callers", turn(hits.get, small, 64), many(redis.get, small)),
            Comparison("peer hit, one caller", turn(hits.get, small), {"Redis": turn(redis.get, small)}),
            Comparison("peer hit of 10 KiB, 64 callers", turn(hits.get, large, 64), many(redis.get, large)),
            Comparison("load at the peer, 64 callers", turn(loads.get, new, 64), many(cache_aside(redis), new)),
            Comparison("load at the peer, one caller", turn(loads.get, new), {"Redis": turn(cache_aside(redis), new)}),
        ]
        local = [
            Comparison("local hit", turn(local_hits.get, small), {"aiocache": turn(memory.get, small)}),
            Comparison("local load", turn(local_loads.get, new), {"aiocache": turn(cache_aside(memory), new)}),
        ]
        texts = [await compare("per second", comparisons, rounds) for comparisons in (remote, local)]
        for group in (hits, loads):
            assert not group.stats.hits + group.stats.hot_hits, f"a get did not go to the peer: {group.stats}"
    return "\n\n".join(texts)


def main() -> None:
    parser = report.parser(__doc__, rounds=41, seconds=0.05)
    parser.add_argument("--own", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.own:
        asyncio.run(own())
        return
    rivals = servers.require("redis-server", "redis", "hiredis", "aiocache")
    report.publish("cache", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)


if __name__ == "__main__":
    main()
