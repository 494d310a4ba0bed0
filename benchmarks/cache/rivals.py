"""The rivals of the cache's benchmark: Redis from Debian with redis-py, and aiocache in memory.

The redis-server is a child process of our own that keeps nothing and ends with the run.
"""

import asyncio
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.cache.rounds import KEYS, SIZES, Get, Source, key_of
from benchmarks.servers import free_port, library, redis_options, redis_server

_START = 20.0  # seconds for a process to come up or end


@dataclass
class Theirs:
    """The rivals with the keys in them, and those that begin empty."""

    pid: int
    redis: Any
    redis_new: Any
    timed: Any
    untimed: Any
    new: Any

    async def fill(self) -> None:
        """Put the keys in."""
        source = Source()
        for size in SIZES:
            for number in range(KEYS):
                key = key_of(size, number)
                value = await source.load(key)
                for cache in (self.redis, self.timed, self.untimed):
                    await cache.set(key, value)
                    assert await cache.get(key) == value


@asynccontextmanager
async def rivals(*, unix: bool) -> AsyncIterator[Theirs]:
    """Run a redis-server of our own, with clients for two of its databases, and make aiocache's caches."""
    program, client_of, cache_of = redis_server(), library("redis.asyncio").Redis, library("aiocache").SimpleMemoryCache
    with tempfile.TemporaryDirectory() as folder:
        port = free_port()
        where = {"unix_socket_path": f"{folder}/socket"} if unix else {"host": "127.0.0.1", "port": port}
        process = await asyncio.create_subprocess_exec(program, *redis_options(port, folder), stdin=subprocess.DEVNULL)
        same, new = client_of(**where), client_of(**where, db=1)
        try:
            if not await answers(same, process):
                sys.exit(f"redis-server did not start:\n{log_in(folder)}")
            caches = cache_of(), cache_of(timeout=None), cache_of(timeout=None)
            theirs = Theirs(process.pid, same, new, *caches)
            await theirs.fill()
            yield theirs
        finally:
            await same.aclose()
            await new.aclose()
            if process.returncode is None:
                process.terminate()
            await asyncio.wait_for(process.wait(), _START)


def log_in(folder: str) -> str:
    """What the server wrote before it ended."""
    log = Path(folder, "log")
    return log.read_text() if log.exists() else "it wrote no log"


async def answers(client: Any, process: asyncio.subprocess.Process) -> bool:
    """Wait until the server answers; False when it ended, as it does when its port was taken meanwhile."""
    failed = library("redis").exceptions.ConnectionError
    async with asyncio.timeout(_START):
        while process.returncode is None:
            try:
                await client.ping()
                return True
            except failed:
                await asyncio.sleep(0.02)
    return False


def cache_aside(cache: Any, source: Source) -> Get:
    """What a program does that has a cache and loads by itself."""

    async def get(key: str) -> bytes:
        found: bytes | None = await cache.get(key)
        if found is None:
            found = await source.load(key)
            await cache.set(key, found)
        return found

    return get
