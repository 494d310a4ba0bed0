"""The programs of `benchmarks.crowded_node`. Each runs real nodes in a new process, and prints one figure."""

import asyncio
import gc
import json
import logging
import os
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from statistics import median
from typing import Any

from benchmarks import servers
from clusterkit import CallTimeout, Config, GenServer, Node, call

SQLITE = "sqlite:///crowd.db"
CALLERS = 200
CHANGED = 3_000
FILL_TIMEOUT = 60  # seconds; a full garbage collection among so many keys can outlast the default


class Session(GenServer):
    """A counter."""

    count: int = 0

    @call
    async def add(self, amount: int) -> int:
        """Return the new count."""
        self.count += amount
        return self.count


async def opened(**settings: Any) -> Node:
    return await Node("crowd", **settings).__aenter__()


async def for_each(numbers: Sequence[int], work: Callable[[int], Awaitable[Any]], callers: int = CALLERS) -> list[Any]:
    results = []
    for first in range(0, len(numbers), callers):
        results += await asyncio.gather(*map(work, numbers[first : first + callers]))
    return results


async def milliseconds(work: Callable[[int], Awaitable[object]]) -> float:
    """Return the median processor time of several rounds."""
    times = []
    for number in range(9):
        began = time.process_time()
        await work(number)
        times.append(time.process_time() - began)
    return median(times) * 1_000


async def lost_rows(actors: int) -> float:
    """Each ``terminate`` writes a row in 4 ms, through a pool of 20 connections."""
    pool, rows = asyncio.Semaphore(20), []

    class Device(GenServer):
        async def terminate(self, reason: object) -> None:
            async with pool:
                await asyncio.sleep(0.004)
                rows.append(reason)

    async with Node("crowd") as node:
        await for_each(range(actors), lambda _: node.start(Device()))
    return actors - len(rows)


async def lost_changes(keys: int) -> float:
    newest = range(keys)[-CHANGED:]
    async with Node("crowd", database=SQLITE) as node:
        sessions = node.actors(Session, save="after").with_(timeout=FILL_TIMEOUT)
        await for_each(range(keys), lambda key: sessions[str(key)].add(0))
        await for_each(newest, lambda key: sessions[str(key)].add(1), CHANGED)
    sessions = (await opened(database=SQLITE)).actors(Session, save="after").with_(timeout=FILL_TIMEOUT)
    counts = await for_each(newest, lambda key: sessions[str(key)].add(0))
    return counts.count(0)


async def moving_call(keys: int) -> float:
    """The owner of all keys closes, and the newest key is called until its next owner answers."""
    old, new = await opened(), await opened()
    sessions = old.actors(Session, save="never").with_(timeout=FILL_TIMEOUT)
    await for_each(range(keys), lambda key: sessions[str(key)].add(0))
    closing = asyncio.create_task(old.aclose())
    newest = str(keys - 1)
    while sessions.owner(newest) == old.id and not closing.done():
        await asyncio.sleep(0)
    moved = new.actors(Session, save="never")
    while moved.owner(newest) != new.id:
        await asyncio.sleep(0)
    began = time.monotonic()
    while True:
        with suppress(CallTimeout):
            await moved[newest].add(0)
            return time.monotonic() - began


async def close_stall(kind: str, size: int) -> float:
    """Return the processor time of the loop's longest iteration while a node closes."""

    async def read(number: int, has_begun: asyncio.Event) -> None:
        async with node.topic(f"user:{number}").subscribe() as messages:
            has_begun.set()
            async for _ in messages:
                pass

    async def add(number: int) -> None:
        if kind == "actors":
            await node.start(Session())
        elif kind == "keys":
            await node.actors(Session)[str(number)].add(0)
        else:
            has_begun = asyncio.Event()
            readers.append(asyncio.create_task(read(number, has_begun)))
            await has_begun.wait()

    gc.disable()
    readers: list[asyncio.Task[None]] = []
    node, _ = await opened(), await opened()
    await for_each(range(size), add)
    closing, longest = asyncio.create_task(node.aclose()), 0.0
    while not closing.done():
        began = time.thread_time()
        await asyncio.sleep(0)
        longest = max(longest, time.thread_time() - began)
    await closing
    return longest


async def writes(watches: int) -> float:
    async def write(turn: int) -> None:
        await store.put_many({f"item:{number}": turn for number in range(1_000)})
        await store.put("user:0", turn)
        await anext(streams[0])  # the watches have now seen all changes

    store = (await opened(database=SQLITE, config=Config(call_timeout=60))).store("shop")
    streams = await for_each(range(watches), lambda number: store.watch(key=f"user:{number}").__aenter__())
    await anext(streams[0])
    return await milliseconds(write)


async def publication(patterns: int) -> float:
    """One more subscriber comes and goes for every ten publications of another member."""

    async def publish(turn: int) -> None:
        async with here.topic("user:guest:*").subscribe():
            for number in range(turn * 10, turn * 10 + 10):
                await there.topic(f"user:{number % patterns}:mail").publish(number)
                await anext(readers[number % patterns])

    here, there = await opened(), await opened()
    readers = await for_each(range(patterns), lambda number: here.topic(f"user:{number}:*").subscribe().__aenter__())
    return await milliseconds(publish) / 10


async def idle(database: str, seconds: float) -> float:
    node = await opened(database=database)
    for number in range(10):
        await node.actors(type(f"Session{number}", (Session,), {}))["key"].add(1)
    await asyncio.sleep(seconds / 2)
    began = time.process_time()
    await asyncio.sleep(seconds)
    return (time.process_time() - began) / seconds * 100


CLIENT = """
import asyncio
from clusterkit import connect

async def main():
    async with connect("crowd") as client:
        await client.store("shop").get("key")

asyncio.run(main())
"""


async def client_start() -> float:
    """Return the millions of instructions of a process that connects, reads a key and exits."""
    await (await opened()).store("shop").put("key", 1)
    command = sys.executable, "-c", CLIENT
    await servers.output_of(*command)  # compiles its modules
    output = await servers.output_of("valgrind", "--tool=cachegrind", "--cache-sim=no", *command)
    return int(output.partition("refs:")[2].split()[0].replace(",", "")) / 1e6


async def main(name: str, *arguments: object) -> None:
    logging.disable(logging.WARNING)
    print(await globals()[name](*arguments), flush=True)
    os._exit(0)  # closing the remaining nodes would take longer than the measurement


if __name__ == "__main__":
    asyncio.run(main(*json.loads(sys.argv[1])))
