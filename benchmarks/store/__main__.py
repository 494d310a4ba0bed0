"""The ring's store beside etcd and Redis: writes and reads a second, and how long they take, in one run.

    python -m benchmarks.store                  # four minutes; needs etcd and redis-server, and pip install aetcd redis
    python -m benchmarks.store --databases      # only the rows of SQLite and PostgreSQL: see benchmarks.store.databases
    python -m benchmarks.store --keys 1000000   # instead: memory, time of a join and moved keys of five members

Three members of each cluster run as processes on this machine, and callers in this one write values of 100 bytes. clusterkit
runs twice, with its copies on disk and in memory; etcd has no such choice. Redis is one server, without a disk. Rounds
alternate; the figures are medians.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.servers import COOKIE, etcd_client, process, redis_client
from benchmarks.side_by_side import machine
from benchmarks.store import databases
from clusterkit import Node
from clusterkit.runtime import memory
from clusterkit.store.protocol.placement import USUAL_COPIES, parts_of
from clusterkit.store.ring import RingBackend

VALUE = bytes(100)
KEYS = 2_000
CALLERS = 64
RATIOS = {
    f"put on disk, {CALLERS}, clusterkit": f"put, {CALLERS}, etcd",
    f"put in memory, {CALLERS}, clusterkit": f"put, {CALLERS}, etcd",
    "get of an own copy, 1, clusterkit": "get, 1, redis",
}
Call = Callable[[str], Awaitable[Any]]


async def member(name: str, seed: str, folder: str | None) -> None:
    """Hold copies until this process is killed."""
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, state_dir=folder) as node:
        await node.ring.join("benchmark", seeds=[seed])
        print(memory(), flush=True)
        while True:
            await asyncio.to_thread(sys.stdin.readline)
            print(memory(), flush=True)


@asynccontextmanager
async def cluster(
    folder: Path | None, members: int = 3
) -> AsyncIterator[tuple[Node, list[asyncio.subprocess.Process]]]:
    """Run a ring; one member is in this process."""
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            Node("m0@127.0.0.1:0", cookie=COOKIE, state_dir=folder and folder / "m0")
        )
        await node.ring.join("benchmark")
        others = [await another(stack, node, folder, f"m{number}") for number in range(1, members)]
        while len(node.ring.alive) < members:
            await asyncio.sleep(0.05)
        yield node, others


async def another(stack: AsyncExitStack, node: Node, folder: Path | None, name: str) -> asyncio.subprocess.Process:
    """Start another member, and wait until it is in the ring."""
    arguments = ["--member", name, node.id.address, *([str(folder / name)] if folder else [])]
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    running = await stack.enter_async_context(process(sys.executable, "-m", "benchmarks.store", *arguments, **pipes))
    assert running.stdout is not None
    await running.stdout.readline()
    return running


@asynccontextmanager
async def etcd(folder: Path) -> AsyncIterator[tuple[Call, Call]]:
    """Run three members of etcd, and return functions that put and get."""
    async with etcd_client(folder) as (client, _):
        yield lambda key: client.put(key.encode(), VALUE), lambda key: client.get(key.encode())


@asynccontextmanager
async def redis() -> AsyncIterator[tuple[Call, Call]]:
    """Run a Redis server, and return functions that set and get."""
    async with redis_client() as client:
        yield lambda key: client.set(key, VALUE), client.get


async def measure(call: Call, callers: int, seconds: float) -> tuple[float, float]:
    """Return how many calls a second some callers make, and the median of their milliseconds."""
    taken: list[float] = []
    end = time.perf_counter() + seconds

    async def repeat(caller: int) -> None:
        number = caller
        while (start := time.perf_counter()) < end:
            await call(f"key-{number % KEYS}")
            taken.append(time.perf_counter() - start)
            number += callers

    await asyncio.gather(*(repeat(caller) for caller in range(callers)))
    return len(taken) / seconds, median(taken) * 1000


async def compare(folder: Path, rounds: int, seconds: float) -> None:
    """Measure all in turn, and print the medians."""
    async with AsyncExitStack() as stack:
        on_disk = (await stack.enter_async_context(cluster(folder)))[0].store("benchmark")
        in_memory = (await stack.enter_async_context(cluster(None)))[0].store("benchmark")
        contestants: dict[str, tuple[Call, int]] = {}
        for callers in (1, CALLERS):
            contestants[f"put on disk, {callers}, clusterkit"] = lambda key: on_disk.put(key, VALUE), callers
            contestants[f"put in memory, {callers}, clusterkit"] = lambda key: in_memory.put(key, VALUE), callers
            contestants[f"get, {callers}, clusterkit"] = in_memory.get, callers
        contestants["get of an own copy, 1, clusterkit"] = lambda key: in_memory.get(key, stale=True), 1
        if shutil.which("etcd"):
            put, get = await stack.enter_async_context(etcd(folder))
            contestants |= {f"put, {callers}, etcd": (put, callers) for callers in (1, CALLERS)}
            contestants |= {f"get, {callers}, etcd": (get, callers) for callers in (1, CALLERS)}
        else:
            print("etcd is missing: apt-get install etcd-server, and pip install aetcd")
        if shutil.which("redis-server"):
            put, get = await stack.enter_async_context(redis())
            contestants |= {
                "set, 1, redis": (put, 1),
                f"set, {CALLERS}, redis": (put, CALLERS),
                "get, 1, redis": (get, 1),
            }
        else:
            print("Redis is missing: apt-get install redis-server, and pip install redis")
        results: dict[str, list[tuple[float, float]]] = {name: [] for name in contestants}
        for call, _ in contestants.values():
            await measure(call, CALLERS, 0.5)  # create what is created with the first write
        for _ in range(rounds):
            for name, (call, callers) in contestants.items():
                results[name].append(await measure(call, callers, seconds))
    print(machine())
    for name, each in results.items():
        rate, taken = (median(values) for values in zip(*each, strict=True))
        print(f"{name:36} {rate:10,.0f} a second  {taken:8.2f} ms")
    for ours, theirs in RATIOS.items():
        if theirs in results:
            ratios = [one[0] / other[0] for one, other in zip(results[ours], results[theirs], strict=True)]
            print(f"{ours} / {theirs}: {median(ratios):.1f} (rounds from {min(ratios):.1f} to {max(ratios):.1f})")


async def grow(keys: int) -> None:
    """Fill five members, let a sixth join, and print what that costs."""
    async with AsyncExitStack() as stack:
        node, others = await stack.enter_async_context(cluster(None, 5))
        store, before = node.store("benchmark"), await memories(others)
        start = time.perf_counter()
        for first in range(0, keys, 10_000):
            await asyncio.gather(*(store.put(f"key-{number}", VALUE) for number in range(first, first + 10_000)))
        filled = time.perf_counter() - start
        used = [after - was for was, after in zip(before, await memories(others), strict=True)]
        copies = 3 * keys / 5
        print(f"{keys:,} keys: {keys / filled:,.0f} puts a second, {sum(used) / len(used) / copies:,.0f} bytes a copy")
        former = holders(node)
        start = time.perf_counter()
        await another(stack, node, None, "m5")
        while holders(node) == former or (await store.status()).moving:
            await asyncio.sleep(0.25)
        taken = time.perf_counter() - start
        counts = Counter(store._place(f"key-{number}")[1] for number in range(keys))
        now = holders(node)
        moved = sum(count * len(now[part] - former[part]) for part, count in counts.items())
        print(f"a sixth member has its copies after {taken:.1f} s; {moved / (3 * keys):.1%} of all copies have moved")
        print(f"that is {moved / (3 * keys / 6):.2f} times what it takes to give it a sixth")


def holders(node: Node) -> dict[int, frozenset[str]]:
    """Return the members that should hold each partition."""
    assert isinstance(node.store.backend, RingBackend)
    member = node.store.backend.service.member
    return {part: frozenset(member.machine.context.wanted(part, ())) for part in parts_of(USUAL_COPIES)}


async def memories(members: list[asyncio.subprocess.Process]) -> list[int]:
    """Ask processes for their memory."""
    found = []
    for each in members:
        assert each.stdin is not None
        assert each.stdout is not None
        each.stdin.write(b"\n")
        found.append(int(await each.stdout.readline()))
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--member", nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--keys", type=int, help="fill a store with so many keys instead")
    parser.add_argument("--databases", action="store_true", help="measure only SQLite and PostgreSQL")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    options = parser.parse_args()
    if options.member:
        asyncio.run(member(*options.member, *([None] if len(options.member) == 2 else [])))
    elif options.keys:
        asyncio.run(grow(options.keys))
    else:
        with tempfile.TemporaryDirectory() as made:
            if not options.databases:
                asyncio.run(compare(Path(made), options.rounds, options.seconds))
            asyncio.run(databases.compare(Path(made), options.rounds, options.seconds))
