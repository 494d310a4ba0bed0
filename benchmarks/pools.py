"""Calls through a pool compared with plain calls, and remote starts compared with xoscar's ``create_actor``.

One process has the workers and hosts the started actors of both libraries, and this one calls. For a shared pool, four
further processes call.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from typing import Any

from benchmarks import report, servers
from benchmarks.servers import COOKIE
from benchmarks.side_by_side import Comparison, compare, rate
from clusterkit import GenServer, Node, Ref, call

DURATIONS = (0.005, 0.01, 0.01, 0.02)  # seconds that a call takes at each of the unequal workers
CALLERS = 64
SHARED, SHARED_DURATION, CALLING_PROCESSES = 4, 0.01, 4  # the equal workers that several processes share
PLAIN = "plain calls"


class Worker(GenServer):
    """Answers at once, or after a fixed time."""

    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds

    @call
    async def empty(self, _number: int) -> None:
        """Do nothing."""

    @call
    async def work(self, _number: int) -> None:
        """Take this worker's time."""
        await asyncio.sleep(self.seconds)


async def serve() -> None:
    """Be the serving process, until stdin is closed."""
    xoscar, address = servers.library("xoscar"), f"127.0.0.1:{servers.free_port()}"
    async with (
        await xoscar.create_actor_pool(address, n_process=0, enable_internal_addresses=[False]),
        Node("server@127.0.0.1:0", cookie=COOKIE) as node,
    ):
        await node.ring.join("bench")
        node.allow_start(Worker)
        for number, seconds in enumerate(DURATIONS):
            await node.start(Worker(seconds), name=f"worker-{number}")
            await node.services.register(f"worker-{number}", "all")
        for number in range(SHARED):
            await node.start(Worker(SHARED_DURATION), name=f"shared-{number}")
            await node.services.register(f"shared-{number}", "shared")
        await node.services.register("worker-0", "one")
        print(node.id.address, address, flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def call_on_request(name: str, seed: str) -> None:
    """Be a calling process: for each line of stdin, call the shared workers for so many seconds, and print the rate."""
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("bench", seeds=[seed])
        await node.services.wait_for("one")
        send = partial(node.services.pool(Worker, "shared").call, Worker.work)
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await rate(send, count(), json.loads(line), callers=2 * SHARED)), flush=True)


async def plain_rate(workers: Sequence[Ref[Worker]], method: Any, seconds: float, callers: int) -> float:
    """Give each worker its own callers, and return the calls per second of all."""
    rates = (rate(partial(worker.call, method), count(), seconds, callers=callers) for worker in workers)
    return sum(await asyncio.gather(*rates))


async def start_rate(
    start: Callable[[], Awaitable[Any]], stop: Callable[[Any], Awaitable[Any]], seconds: float, callers: int
) -> float:
    """Return the starts per second. The actors are stopped afterwards, outside the measured time."""
    started = []

    async def start_one(_: int) -> None:
        started.append(await start())

    result = await rate(start_one, count(), seconds, callers=callers)
    await rate(stop, started, 60.0, callers=CALLERS)
    await asyncio.sleep(0.05)  # until both processes have cleaned up
    return result


async def burst_rate(send: Callable[[int], Awaitable[Any]], size: int) -> float:
    """Return the calls per second of one burst, from its beginning to its last answer."""
    began = time.perf_counter()
    await asyncio.gather(*map(send, range(size)))
    return size / (time.perf_counter() - began)


def pool_rows(node: Node, seconds: float) -> list[Comparison]:
    """Compare each use of a pool with plain calls. Empty calls have as many under way on both sides."""
    workers = [node.ref(Worker, f"worker-{number}", on="server") for number in range(len(DURATIONS))]

    def empty(label: str, resource: str, per_actor: int, callers: int) -> Comparison:
        pool = node.services.pool(Worker, resource, per_actor=per_actor)
        ours = partial(rate, partial(pool.call, Worker.empty), count(), seconds, callers=callers)
        direct = workers if resource == "all" else workers[:1]
        return Comparison(label, ours, {PLAIN: partial(plain_rate, direct, Worker.empty, seconds, per_actor)})

    # With three callers each, no worker is ever idle. So the plain calls show the capacity.
    burst = partial(burst_rate, partial(node.services.pool(Worker, "all").call, Worker.work), 400)
    return [
        empty("empty calls, one caller", "one", 1, 1),
        empty("empty calls, 64 callers, `per_actor=64`", "one", CALLERS, CALLERS),
        empty("empty calls, 64 callers wait for four workers", "all", 1, CALLERS),
        Comparison("a burst of slow calls", burst, {"full mailboxes": partial(plain_rate, workers, Worker.work, 1, 3)}),
    ]


def shared_row(node: Node, callers: Sequence[asyncio.subprocess.Process]) -> Comparison:
    """Compare the calls of several processes through a pool with the capacity of its workers."""

    async def pool_rate() -> float:
        return float(sum(await servers.ask_all(callers, 1.0)))

    workers = [node.ref(Worker, f"shared-{number}", on="server") for number in range(SHARED)]
    capacity = partial(plain_rate, workers, Worker.work, 1.0, 3)
    return Comparison("calls of 10 ms from four processes", pool_rate, {"full mailboxes": capacity})


def start_rows(node: Node, address: str, seconds: float) -> list[Comparison]:
    """Compare `Node.start_on` with xoscar, whose actors have no owner. A detached actor has none either."""
    xoscar, names = servers.library("xoscar"), map(str, count())
    theirs = partial(xoscar.create_actor, xoscar.Actor, address=address)
    starts: dict[str, Callable[[], Awaitable[Any]]] = {
        "remote starts": partial(node.start_on, "server", Worker),
        "detached starts": lambda: node.start_on("server", Worker, name=next(names), detached=True),
    }
    rivals = {callers: partial(start_rate, theirs, xoscar.destroy_actor, seconds, callers) for callers in (1, CALLERS)}
    return [
        Comparison(
            f"{label}, {'one caller' if callers == 1 else f'{callers} callers'}",
            partial(start_rate, start, node.stop, seconds, callers),
            {"xoscar": rival},
        )
        for label, start in starts.items()
        for callers, rival in rivals.items()
    ]


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""
    pipe = asyncio.subprocess.PIPE
    start = partial(servers.process, sys.executable, "-m", "benchmarks.pools", stdin=pipe, stdout=pipe)
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(start("serve"))
        address, of_xoscar = (await servers.read_line(server)).split()
        node = await stack.enter_async_context(Node("caller@127.0.0.1:0", cookie=COOKIE))
        await node.ring.join("bench", seeds=[address])
        await node.services.wait_for("one")

        names = [f"web-{number}" for number in range(CALLING_PROCESSES)]
        callers = [await stack.enter_async_context(start("call", name, address)) for name in names]
        await servers.ask_all(callers, 0.0)  # until all have joined
        rows = [*pool_rows(node, seconds), shared_row(node, callers), *start_rows(node, of_xoscar, seconds)]
        return await compare("per second", rows, rounds)


if __name__ == "__main__":
    if sys.argv[1:] == ["serve"]:
        asyncio.run(serve())
    elif sys.argv[1:2] == ["call"]:
        asyncio.run(call_on_request(*sys.argv[2:]))
    else:
        options = report.parser(__doc__, rounds=15, seconds=0.1).parse_args()
        rivals = servers.require("xoscar")
        report.publish("pools", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)
