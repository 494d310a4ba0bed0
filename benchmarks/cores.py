"""Calls that compute for 20 ms in two child processes, compared with one node, xoscar and `ProcessPoolExecutor`.

The start times end when the two workers have answered their first calls. Another row multiplies matrices with numpy,
compared with joblib. Neither side is told how many threads numpy may use.
"""

import asyncio
import multiprocessing
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

from benchmarks import report, servers
from benchmarks.servers import COOKIE
from benchmarks.side_by_side import Comparison, Turn, compare, rate
from clusterkit import GenServer, Node, call

WORKERS, DURATION, BURST = 2, 0.02, 40  # processes; seconds for a call; calls in a turn
SIDE = 800  # rows and columns of a matrix

Send = Callable[[int], Awaitable[object]]
Contestant = Callable[[], AbstractAsyncContextManager[Send]]


def compute(steps: int) -> int:
    """Compute in Python, which holds the interpreter lock."""
    return sum(step * step % 7 for step in range(steps))


def multiply(side: int) -> float:
    """Multiply two matrices, in as many threads as numpy has started."""
    matrix = servers.library("numpy").ones((side, side))
    return float((matrix @ matrix)[0, 0])


def steps_for(seconds: float) -> int:
    """Return the argument with which `compute` takes that long on this machine."""
    times = []
    for _ in range(9):
        began = time.perf_counter()
        compute(200_000)
        times.append(time.perf_counter() - began)
    return round(200_000 * seconds / min(times))


class Worker(GenServer):
    """Computes on its event loop."""

    @call
    async def work(self, steps: int) -> int:
        """Compute."""
        return compute(steps)

    @call
    async def multiply(self, side: int) -> float:
        """Compute with numpy."""
        return multiply(side)


async def serve(node: Node) -> None:
    await node.start(Worker(), name="worker")
    await node.services.register("worker", "workers")


@asynccontextmanager
async def children(handler: Any = Worker.work) -> AsyncIterator[Send]:
    async with Node("parent@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("bench")
        await node.start_processes(serve, WORKERS)
        yield partial(node.services.pool(Worker, "workers").call, handler)


@asynccontextmanager
async def one_node() -> AsyncIterator[Send]:
    async with Node("alone@127.0.0.1:0", cookie=COOKIE) as node:
        yield partial((await node.start(Worker())).call, Worker.work)


@asynccontextmanager
async def executor() -> AsyncIterator[Send]:
    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn")) as pool:
        yield lambda steps: asyncio.get_running_loop().run_in_executor(pool, compute, steps)


@asynccontextmanager
async def xoscar_pool() -> AsyncIterator[Send]:
    """Give each actor up to two calls, so that it never waits for the next one."""
    xoscar, address = servers.library("xoscar"), f"127.0.0.1:{servers.free_port()}"
    strategies = servers.library("xoscar.backends.allocate_strategy")
    worker = type("Worker", (xoscar.Actor,), {"work": lambda _, steps: compute(steps)})
    free: asyncio.Queue[Any] = asyncio.Queue()

    async def send(steps: int) -> None:
        actor = await free.get()
        await actor.work(steps)
        free.put_nowait(actor)

    async with await xoscar.create_actor_pool(address, n_process=WORKERS):
        create = partial(xoscar.create_actor, worker, address=address)
        actors = [await create(allocate_strategy=strategies.ProcessIndex(1 + index)) for index in range(WORKERS)]
        for actor in 2 * actors:
            free.put_nowait(actor)
        yield send


def joblib_rate(parallel: Any) -> float:
    """Return the products per second of an open `joblib.Parallel`."""
    task = servers.library("joblib").delayed(multiply)
    began = time.perf_counter()
    parallel(task(SIDE) for _ in range(BURST))
    return BURST / (time.perf_counter() - began)


async def start_time(contestant: Contestant) -> float:
    began = time.perf_counter()
    async with contestant() as send:
        await asyncio.gather(*(send(0) for _ in range(WORKERS)))
        return time.perf_counter() - began


async def measure(rounds: int) -> str:
    """Return the table."""
    steps = [steps_for(DURATION)] * BURST
    rivals: dict[str, Contestant] = {"xoscar": xoscar_pool, "`ProcessPoolExecutor`": executor}
    async with AsyncExitStack() as stack:

        async def turn(contestant: Contestant, work: list[int] = steps) -> Turn:
            return partial(rate, await stack.enter_async_context(contestant()), work, 60.0, callers=4 * WORKERS)

        rates = {name: await turn(rival) for name, rival in (rivals | {"one node": one_node}).items()}
        starts = {name: partial(start_time, rival) for name, rival in rivals.items()}
        parallel = stack.enter_context(servers.library("joblib").Parallel(WORKERS))
        with_joblib = partial(asyncio.to_thread, joblib_rate, parallel)  # the nodes' loop must keep running
        products = await turn(partial(children, Worker.multiply), [SIDE] * BURST)
        rows = [
            Comparison("calls per second", await turn(children), rates),
            Comparison("numpy's products per second", products, {"joblib": with_joblib}),
            Comparison("time to start", partial(start_time, children), starts, "s"),
        ]
        return await compare("two processes", rows, rounds)


if __name__ == "__main__":
    options = report.parser(__doc__, rounds=15).parse_args()
    versions = servers.require("xoscar", "joblib", "numpy")
    report.publish("cores", asyncio.run(measure(options.rounds)), options, versions)
