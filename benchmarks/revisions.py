"""The common operations of this tree and of a git revision, in turns: ``python -m benchmarks.revisions REVISION``.

Each tree runs this file in a process of its own. A row fails if it takes more than `TOLERANCE` longer than in the
revision. ``--processor`` compares processor time instead of elapsed time, which a busy machine disturbs less.
"""

import argparse
import asyncio
import io
import json
import os
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle, repeat
from pathlib import Path
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import rate, take_turns
from clusterkit import CacheGroup, GenServer, Node, Ref, call, cast, connect, current_job, job
from clusterkit.portal import Portal, PortalClient

TOLERANCE = 0.05
CALLERS, STEPS, JOBS, CASTS = 64, 20, 200, 200
SUBSCRIBERS = 50
VALUE = bytes(100)
ROW = {"id": 7, "name": "pears", "tags": ["fruit", "green"]}

Load = Callable[[float], Awaitable[float]]
"""Works for about so many seconds, and returns its operations per second."""


@contextmanager
def checkout(revision: str) -> Iterator[Path]:
    """Yield a folder that has the package ``clusterkit`` of a git revision."""
    git = ["git", "-C", str(report.ROOT), "archive", "--format=zip", revision, "clusterkit"]
    if (archive := subprocess.run(git, check=False, stdout=subprocess.PIPE)).returncode:
        sys.exit(f"git cannot read the revision {revision!r}")
    with tempfile.TemporaryDirectory() as folder:
        zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder)
        yield Path(folder)


# -- the program of each tree


class Echo(GenServer):
    """Answers with what it gets."""

    @call
    async def echo(self, data: bytes) -> bytes:
        """Answer in turn."""
        return data

    @cast
    async def take(self, data: bytes) -> None:
        """Take a message."""

    @call
    async def parts(self, data: bytes) -> AsyncIterator[bytes]:
        """Stream `CASTS` items."""
        for _ in range(CASTS):
            yield data


async def read_stream(ref: Ref[Echo], data: bytes) -> None:
    async with ref.stream(Echo.parts, data) as parts:
        async for _ in parts:
            pass


async def cast_and_wait(ref: Ref[Echo], data: bytes) -> None:
    """Send `CASTS` casts, and wait until they have been handled."""
    for _ in range(CASTS):
        await ref.cast(Echo.take, data)
    await ref.call(Echo.echo, data)


class ConcurrentEcho(GenServer):
    """The same with a concurrent handler."""

    @call(concurrent=True)
    async def echo(self, data: bytes) -> bytes:
        """Answer in a task."""
        return data


class Counter(GenServer):
    """An actor by key."""

    count: int = 0

    @call
    async def add(self, amount: int) -> None:
        """Change the state."""
        self.count += amount


@dataclass
class Line:
    """A part of `Order`."""

    sku: str
    quantity: int


@dataclass
class Order:
    """A value for ``type=``."""

    id: int
    lines: list[Line]


@job(name="empty")
async def empty(number: int) -> int:
    return number


async def same(number: int) -> int:
    return number


@job(name="steps")
async def steps(how: str) -> None:
    run = current_job()
    if how == "gathered":
        await asyncio.gather(*(run.step(f"step {number}", same, number) for number in range(STEPS)))
    elif how == "children":
        for number in range(STEPS // 4):
            await run.call(f"child {number}", empty, number)
    else:
        for number in range(STEPS):
            await run.step(f"step {number}", same, number)


def load_of(operation: Callable[[Any], Awaitable[object]], arguments: Any, callers: int = 1, size: int = 1) -> Load:
    async def load(seconds: float) -> float:
        return size * await rate(operation, arguments, seconds, callers=callers)

    return load


def stored_loads(node: Node) -> dict[str, Load]:
    store, counters, jobs = node.store("values"), node.actors(Counter), node.jobs
    keys = [f"key {number}" for number in range(CALLERS)]
    jobs.work(empty, steps, concurrency=CALLERS)

    async def run_job(how: Any) -> None:
        await (await jobs.enqueue(steps if isinstance(how, str) else empty, how)).result()

    async def run_jobs(_: object) -> None:
        handles = await jobs.enqueue_many(empty, [(number,) for number in range(JOBS)])
        await asyncio.gather(*(handle.result() for handle in handles))

    return {
        "put, one caller": load_of(lambda key: store.put(key, VALUE), cycle(keys)),
        f"put, {CALLERS} callers": load_of(lambda key: store.put(key, VALUE), cycle(keys), CALLERS),
        "`put_many`, per key": load_of(store.put_many, repeat(dict.fromkeys(keys, VALUE)), size=CALLERS),
        f"get, {CALLERS} callers": load_of(store.get, cycle(keys), CALLERS),
        "`get_many`, per key": load_of(store.get_many, repeat(keys), size=CALLERS),
        "a saved change, one caller": load_of(lambda key: counters[key].add(1), repeat("one")),
        f"a saved change, {CALLERS} callers": load_of(lambda key: counters[key].add(1), cycle(keys), CALLERS),
        "a job and its result": load_of(run_job, count()),
        f"a job among {JOBS}": load_of(run_jobs, count(), size=JOBS),
        "a step": load_of(run_job, repeat("in turn"), size=STEPS),
        "a gathered step": load_of(run_job, repeat("gathered"), size=STEPS),
        "`run.call`": load_of(run_job, repeat("children"), size=STEPS // 4),
    }


async def relayed_loads(stack: AsyncExitStack, node: Node, client: Any) -> dict[str, Load]:
    """Return the loads of writes that reach a node through a client or a Portal."""
    portal = await stack.enter_async_context(Portal(node.store("portal"), "127.0.0.1:0"))
    writes = {
        "a client": (await stack.enter_async_context(client)).store("relayed").put,
        "a Portal": (await stack.enter_async_context(PortalClient(portal.address))).set,
    }
    keys = [*map(str, range(CALLERS))]
    return {
        f"a put through {way}, {label}": load_of(partial(write, value=100 * "x"), cycle(keys), callers)
        for way, write in writes.items()
        for label, callers in (("one caller", 1), (f"{CALLERS} callers", CALLERS))
    }


async def client_loads(stack: AsyncExitStack, member: Node, other: Node) -> dict[str, Load]:
    """Return the loads of messages that a client of one member sends to the other, and to actors by key."""
    client = await stack.enter_async_context(connect(member.id.address, cookie=servers.COOKIE))
    other.actors(Echo)
    echo, by_key = client.ref(Echo, "echo", on=other.id.name), client.actors(Echo)
    keys = [*map(str, range(CALLERS))]

    async def cast_to_key(key: str) -> None:
        for _ in range(STEPS):
            await by_key[key].take(VALUE)
        await by_key[key].echo(VALUE)

    return {
        "a client's call, one caller": load_of(partial(echo.call, Echo.echo), repeat(VALUE)),
        f"a client's call, {CALLERS} callers": load_of(partial(echo.call, Echo.echo), repeat(VALUE), CALLERS),
        "a client's cast, one caller": load_of(partial(echo.cast, Echo.take), repeat(VALUE)),
        f"a client's cast, {CALLERS} callers": load_of(partial(echo.cast, Echo.take), repeat(VALUE), CALLERS),
        f"a client's call to a key, {CALLERS} callers": load_of(lambda k: by_key[k].echo(VALUE), cycle(keys), CALLERS),
        "a client's cast to a key": load_of(cast_to_key, cycle(keys), size=STEPS),
    }


async def untyped_loads(stack: AsyncExitStack, here: Node, there: Node) -> dict[str, Load]:
    """Return the loads of stores, topics and caches without ``type=``."""
    store, cache = here.store("rows"), CacheGroup(here, "rows", {"row": ROW, "bytes": VALUE}.__getitem__)
    keys = [*map(str, range(CALLERS))]
    await store.put_many(dict.fromkeys(keys, ROW))

    async def publications(name: str, readers: list[Node]) -> Load:
        topic = here.topic(name)
        subscriptions = [await stack.enter_async_context(node.topic(name).subscribe()) for node in readers]

        async def publish(value: object) -> None:
            await topic.publish(value)
            for subscription in subscriptions:
                await anext(subscription)

        return load_of(publish, repeat(ROW))

    async def read_cache(key: str) -> None:
        for _ in range(CASTS):
            await cache.get(key)

    return {
        "an untyped put": load_of(lambda key: store.put(key, ROW), cycle(keys), CALLERS),
        "an untyped get": load_of(store.get, cycle(keys), CALLERS),
        "an untyped get, stale": load_of(partial(store.get, stale=True), cycle(keys)),
        "an untyped publication": await publications("remote", [there]),
        "an untyped publication, one local subscriber": await publications("one", [here]),
        f"an untyped publication, {SUBSCRIBERS} local subscribers": await publications("many", [here] * SUBSCRIBERS),
        "an untyped cache hit": load_of(read_cache, repeat("row"), size=CASTS),
        "an untyped cache hit, bytes": load_of(read_cache, repeat("bytes"), size=CASTS),
    }


def typed_loads(node: Node) -> dict[str, Load]:
    """Return the loads of writes with ``type=``. Each declares its store or topic anew, as a request handler may."""
    small, large = (Order(7, [Line("pears", 2)] * lines) for lines in (1, 100))
    keys = [*map(str, range(CALLERS))]

    async def put(order: Order, key: str) -> None:
        await node.store("orders", type=Order).put(key, order)

    async def update(key: str) -> None:
        await node.store("updated", type=Order).update(key, lambda _: small)

    async def publish(order: Order) -> None:
        await node.topic("orders", type=Order).publish(order)

    return {
        "a put with `type=`": load_of(partial(put, small), cycle(keys), CALLERS),
        "a put with `type=`, 100 objects": load_of(partial(put, large), cycle(keys)),
        "an update with `type=`": load_of(update, cycle(keys), CALLERS),
        "a publication with `type=`, no subscriber": load_of(publish, repeat(small)),
    }


async def message_loads(stack: AsyncExitStack) -> dict[str, Load]:
    here, there = [
        await stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=servers.COOKIE)) for name in ("a", "b")
    ]
    await there.ring.join("benchmark")
    await here.ring.join("benchmark", seeds=[there.id.address])
    local = await there.start(Echo(), name="echo")
    concurrent = await there.start(ConcurrentEcho(), name="concurrent")
    remote, remote_concurrent = here.ref(Echo, "echo", on="b"), here.ref(ConcurrentEcho, "concurrent", on="b")
    at_once, remote_at_once = (partial(ref.call, ConcurrentEcho.echo) for ref in (concurrent, remote_concurrent))
    return {
        "a local call": load_of(partial(local.call, Echo.echo), repeat(VALUE)),
        "a local call, concurrent handler": load_of(at_once, repeat(VALUE), CALLERS),
        "a call, one caller": load_of(partial(remote.call, Echo.echo), repeat(VALUE)),
        f"a call, {CALLERS} callers": load_of(partial(remote.call, Echo.echo), repeat(VALUE), CALLERS),
        "a call, concurrent handler": load_of(remote_at_once, repeat(VALUE), CALLERS),
        "a local cast": load_of(partial(cast_and_wait, local), repeat(VALUE), size=CASTS),
        "a cast": load_of(partial(cast_and_wait, remote), repeat(VALUE), size=CASTS),
        "a cast of 50 kB": load_of(partial(cast_and_wait, remote), repeat(bytes(50_000)), size=CASTS),
        "a streamed item": load_of(partial(read_stream, remote), repeat(VALUE), size=CASTS),
        "a streamed item of 50 kB": load_of(partial(read_stream, remote), repeat(bytes(50_000)), size=CASTS),
        "a call of 10 MB": load_of(partial(remote.call, Echo.echo), repeat(bytes(10_000_000))),
        f"a put in a ring, {CALLERS} callers": load_of(
            lambda key: here.store("values").put(key, bytes(4_000)), cycle(map(str, range(CALLERS))), CALLERS
        ),
        **await untyped_loads(stack, here, there),
        **typed_loads(here),
        **await client_loads(stack, here, there),
        **await relayed_loads(stack, here, connect(here.id.address, cookie=servers.COOKIE)),
    }


async def serve(database: str) -> None:
    """Print the names of the loads, then run the one that each line names. Without a database they are messages."""
    async with AsyncExitStack() as stack:
        if database:
            node = await stack.enter_async_context(Node("benchmark", database=database))
            loads = stored_loads(node) | await relayed_loads(stack, node, connect("benchmark"))
        else:
            loads = await message_loads(stack)
        print(json.dumps([*loads]), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, seconds = json.loads(line)
            used, began = time.process_time(), time.perf_counter()
            elapsed = 1e6 / await loads[name](seconds)
            share = (time.process_time() - used) / (time.perf_counter() - began)
            print(json.dumps({"elapsed": elapsed, "processor": elapsed * share}), flush=True)


# -- comparing


async def rows_of(storage: str, trees: list[Path], postgres: Any, options: argparse.Namespace) -> list[list[str]]:
    async def turn(process: asyncio.subprocess.Process, name: str) -> Any:
        [times] = await servers.ask_all([process], [name, options.seconds])
        return times["processor" if options.processor else "elapsed"]

    async with AsyncExitStack() as stack:
        processes = []
        for tree in trees:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            database = postgres.new_database() if storage == "PostgreSQL" else storage and f"sqlite:///{folder}/a.db"
            variables = {"PYTHONPATH": f"{tree}:{report.ROOT}", "CLUSTERKIT_LOCAL_DIR": folder, "PYTHONHASHSEED": "0"}
            command = sys.executable, "-c", "import asyncio, sys, benchmarks.revisions as r; asyncio.run(r.serve(sys.argv[1]))"  # fmt: skip
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            started = servers.process(*command, database, cwd=folder, env=os.environ | variables, **pipes)
            processes.append(await stack.enter_async_context(started))
            names = json.loads(await servers.read_line(processes[-1]))
        rows = []
        for name in names:
            if options.only in (label := f"{storage}: {name}" if storage else name):
                turns = await take_turns({at: partial(turn, one, name) for at, one in enumerate(processes)}, options.rounds)  # fmt: skip
                rows.append([label, *turns.cells(0, 1, "µs", is_time=True)])
        return rows


def main() -> None:
    parser = report.parser(__doc__, rounds=21, seconds=0.08)
    parser.add_argument("revision")
    parser.add_argument("--processor", action="store_true", help="compare the processor time of the nodes")
    parser.add_argument("--only", default="", metavar="TEXT", help="measure the rows whose labels contain this")
    options = parser.parse_args()
    with checkout(options.revision) as tree, servers.postgres(durable=True) as server:
        parts = (rows_of(storage, [report.ROOT, tree], server, options) for storage in ("", "SQLite", "PostgreSQL"))
        rows = [row for part in parts for row in asyncio.run(part)]
    print(report.markdown(["time per operation", "this tree", options.revision, "ratio"], rows))
    if slower := [row[0] for row in rows if float(row[-1].rstrip(report.TIMES)) < 1 / (1 + TOLERANCE)]:
        sys.exit(f"More than {TOLERANCE:.0%} slower: {'; '.join(slower)}")


if __name__ == "__main__":
    main()
