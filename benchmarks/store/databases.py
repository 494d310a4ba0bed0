"""Stores in SQLite and PostgreSQL, beside Redis with ``appendfsync always`` and plain asyncpg, in one run.

    python -m benchmarks.store --databases    # 90 s; needs redis-server and postgresql, and the extras [dev] and [bench]

Four processes with 16 callers each write and read values of 100 bytes. Every write is synced before it returns. Rounds
alternate, and the figures are medians. Plain asyncpg makes one upsert per call, through a pool with a connection for each
caller. That pool resets a connection after each use; the tuned one does not.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.servers import free_port
from benchmarks.side_by_side import machine
from clusterkit import Config, KeyPut, Node
from clusterkit.runtime import memory

PROCESSES, CALLERS = 4, 16
KEYS = 2_000
VALUE = bytes(100)
CHANGES = 200  # whose way to a watcher is timed
SIZES = (100_000, 1_000_000)
RATIOS = [
    ("sqlite", "redis", "put", 1.5),
    ("sqlite", "redis", "get", 3.0),
    ("postgresql", "asyncpg", "put", 3.0),
    ("postgresql", "asyncpg, tuned", "put", 3.0),
]
UPSERT = "INSERT INTO plain VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
COPY_ROW = """
    INSERT INTO clusterkit_entry SELECT $1::bytea || number::text::bytea, version, NULL, value
    FROM generate_series($2::int, $3::int - 1) AS number, clusterkit_entry WHERE key = $1::bytea || '0'::bytea
    ON CONFLICT DO NOTHING"""
CONFIG = Config(call_timeout=60.0, watchdog=None)
Call = Callable[[str], Awaitable[Any]]


class Worker:
    """One of the processes. Its public methods are the commands that it reads from stdin."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack
        self.calls: dict[str, dict[str, Call]] = {}
        self.nodes: dict[str, Node] = {}

    async def connect(self, name: str, url: str) -> float:
        """Connect to a contestant, read a key, and return the seconds that this took."""
        start = time.perf_counter()
        if name == "redis":
            from redis.asyncio import Redis  # type: ignore[import-not-found,unused-ignore]  # noqa: PLC0415 - of [bench]

            client = await self.stack.enter_async_context(Redis.from_url(url))
            self.calls[name] = {"put": lambda key: client.set(key, VALUE), "get": client.get}
        elif name.startswith("asyncpg"):
            import asyncpg  # noqa: PLC0415 - of [postgres]

            options = {"reset": lambda _: asyncio.sleep(0)} if name == "asyncpg, tuned" else {}
            pool = asyncpg.create_pool(url, min_size=CALLERS, max_size=CALLERS, **options)
            await self.stack.enter_async_context(pool)
            await pool.execute("CREATE TABLE IF NOT EXISTS plain (key text PRIMARY KEY, value bytea NOT NULL)")
            self.calls[name] = {
                "put": lambda key: pool.execute(UPSERT, key, VALUE),
                "get": lambda key: pool.fetchval("SELECT value FROM plain WHERE key = $1", key),
            }
        else:
            node = self.nodes[name] = await self.stack.enter_async_context(Node(name, database=url, config=CONFIG))
            store = node.store("benchmark")
            self.calls[name] = {"put": lambda key: store.put(key, VALUE), "get": store.get}
        await self.calls[name]["get"]("key-0")
        return time.perf_counter() - start

    async def repeat(self, name: str, operation: str, seconds: float, first: int) -> float:
        """Return how many calls a second the callers of this process make."""
        call, start = self.calls[name][operation], time.perf_counter()

        async def caller(number: int) -> int:
            done = 0
            while time.perf_counter() < start + seconds:
                await call(f"key-{(number + done * PROCESSES * CALLERS) % KEYS}")
                done += 1
            return done

        return sum(await asyncio.gather(*map(caller, range(first, first + CALLERS)))) / (time.perf_counter() - start)

    async def watch(self, name: str) -> float:
        """Return the median of the seconds from the call of a put to its event here."""
        delays = []
        async with self.nodes[name].store("changes").watch() as changes:
            async for change in changes:
                if isinstance(change, KeyPut):
                    delays.append(time.monotonic() - change.value)
                if len(delays) == CHANGES:
                    break
        return float(median(delays))

    async def change(self, name: str) -> float:
        """Write the time, for `watch` in another process."""
        await asyncio.sleep(0.5)
        for _ in range(CHANGES):
            await self.nodes[name].store("changes").put("time", time.monotonic())
            await asyncio.sleep(0.005)
        return 0.0

    async def fill(self, name: str, first: int, end: int) -> float:
        """Write a range of keys. PostgreSQL copies an existing row instead, which saves a minute."""
        if name == "postgresql":
            database = self.nodes[name].database
            assert database is not None
            await database.query(COPY_ROW, b"benchmark\0key-", first, end)
            return 0.0
        numbers = iter(range(first, end))

        async def caller() -> None:
            for number in numbers:
                await self.calls[name]["put"](f"key-{number}")

        await asyncio.gather(*(caller() for _ in range(400)))
        return 0.0

    async def scatter(self, name: str, keys: int) -> float:
        """Read 5,000 keys from all over the store, and return the memory of this process."""
        for first in range(100):
            await asyncio.gather(
                *(self.calls[name]["get"](f"key-{each + first}") for each in range(0, keys, keys // 50))
            )
        return memory()


async def serve() -> None:
    async with AsyncExitStack() as stack:
        worker = Worker(stack)
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *arguments = json.loads(line)
            print(await getattr(worker, command)(*arguments), flush=True)


Ask = Callable[..., Awaitable[float]]


@asynccontextmanager
async def run_worker(folder: Path) -> AsyncIterator[Ask]:
    """Run a process, and yield a function that gives it a command."""
    pipe, environment = asyncio.subprocess.PIPE, os.environ | {"CLUSTERKIT_LOCAL_DIR": str(folder / "local")}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.store.databases", stdin=pipe, stdout=pipe, env=environment
    )
    commands, answers = process.stdin, process.stdout
    assert commands is not None
    assert answers is not None

    async def ask(*command: Any) -> float:
        commands.write(json.dumps(command).encode() + b"\n")
        return float(await answers.readline())

    try:
        yield ask
    finally:
        commands.close()
        await process.wait()


@asynccontextmanager
async def run_redis(folder: Path) -> AsyncIterator[str]:
    """Run a Redis that syncs each write, and yield its URL."""
    port = free_port()
    options = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--save", ""]
    process = await asyncio.create_subprocess_exec(
        "redis-server", *options, "--appendonly", "yes", "--appendfsync", "always", stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        async for line in process.stdout:
            if b"Ready to accept" in line:
                break
        yield f"redis://127.0.0.1:{port}"
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def start_servers(stack: AsyncExitStack, folder: Path) -> dict[str, str]:
    """Return the URL of each contestant that is installed."""
    postgres = import_module("tests.support.postgres")  # the workers do not need it

    urls = {"sqlite": f"sqlite:///{folder}/benchmark.db"}
    try:
        urls["redis"] = await stack.enter_async_context(run_redis(folder))
    except FileNotFoundError:
        print("Redis is missing: apt-get install redis-server")
    if postgres.which("initdb"):
        server = stack.enter_context(postgres.run_postgres(durable=True))
        urls["postgresql"] = urls["asyncpg"] = urls["asyncpg, tuned"] = server.new_database()
    else:
        print("PostgreSQL is missing: apt-get install postgresql")
    return urls


async def compare_rates(workers: list[Ask], names: list[str], rounds: int, seconds: float) -> None:
    async def rate(name: str, operation: str, seconds: float) -> float:
        asked = (ask("repeat", name, operation, seconds, place * CALLERS) for place, ask in enumerate(workers))
        return sum(await asyncio.gather(*asked))

    rates: dict[tuple[str, str], list[float]] = {(name, each): [] for each in ("put", "get") for name in names}
    for name in names:
        await rate(name, "put", 0.5)
    for _ in range(rounds):
        for row, found in rates.items():
            found.append(await rate(*row, seconds))
    for (name, operation), found in rates.items():
        print(f"{operation}, {PROCESSES * CALLERS} callers, {name:14} {median(found):10,.0f} a second")
    for ours, theirs, operation, goal in RATIOS:
        if ours in names and theirs in names:
            ratios = [one / other for one, other in zip(rates[ours, operation], rates[theirs, operation], strict=True)]
            spread = f"rounds from {min(ratios):.1f} to {max(ratios):.1f}; the goal is {goal:g}"
            print(f"{operation}, {ours} / {theirs}: {median(ratios):.1f} ({spread})")


async def compare_sizes(workers: list[Ask], name: str, url: str, folder: Path) -> None:
    """Fill a store in steps, and start new workers after each."""
    filled = 0
    for size in SIZES:
        share = (size - filled) // PROCESSES
        firsts = range(filled, size, share)
        await asyncio.gather(*(ask("fill", name, at, at + share) for ask, at in zip(workers, firsts, strict=True)))
        filled = size
        starts = []
        for _ in range(3):
            async with run_worker(folder) as ask:
                starts.append((await ask("connect", name, url), await ask("scatter", name, size)))
        taken, used = map(median, zip(*starts, strict=True))
        print(f"{name}, {size:9,} keys: a worker starts in {taken * 1000:.0f} ms, and takes {used / 1e6:.1f} MB")


async def compare(folder: Path, rounds: int, seconds: float) -> None:
    """Measure all in turn, and print the results."""
    async with AsyncExitStack() as stack:
        urls = await start_servers(stack, folder)
        workers = [await stack.enter_async_context(run_worker(folder)) for _ in range(PROCESSES)]
        for name, url in urls.items():
            for ask in workers:
                await ask("connect", name, url)
        print(machine())
        await compare_rates(workers, list(urls), rounds, seconds)
        ours = [name for name in ("sqlite", "postgresql") if name in urls]
        for name in ours:
            delay, _ = await asyncio.gather(workers[0]("watch", name), workers[1]("change", name))
            print(f"from a put to a watcher in another worker, {name}: {delay * 1000:.1f} ms at the median")
        for name in ours:
            await compare_sizes(workers, name, urls[name], folder)


if __name__ == "__main__":
    asyncio.run(serve())
