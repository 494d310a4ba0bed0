"""Empty background jobs on clusterkit, arq and Celery: ``python -m benchmarks.jobs``.

Each system has four worker processes and one producer, and stores results. "on disk" is SQLite against Redis with
``appendfsync always``, and "in memory" is a ring without disks against a Redis without a file. In a turn, 64 callers enqueue
256 jobs; Celery's client blocks, so its callers cannot overlap. The rate counts from the first enqueue until the last job runs.
arq polls every 5 ms instead of its default 500 ms, and its workers are paused between its turns so that this slows nobody else.
"""

import argparse
import asyncio
import gc
import logging
import os
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from benchmarks import report, servers
from benchmarks.side_by_side import take_turns
from clusterkit import Node, job

WORKERS, SLOTS, CALLERS = 4, 64, 64
JOBS, SAMPLES = 256, 5  # in one turn: for the rate, and for the delay


@job
async def empty() -> float:
    return time.time()


async def arq_empty(ctx: Any, *args: Any, **kwargs: Any) -> float:  # noqa: ARG001 - the signature that arq expects
    return time.time()


def celery_empty() -> float:
    return time.time()


def celery_task(url: str) -> Any:
    app = servers.library("celery").Celery(broker=url, backend=url)
    app.conf.task_acks_late = True
    return app.task(name="empty", shared=False)(celery_empty)


def arq_settings(url: str) -> Any:
    return servers.library("arq.connections").RedisSettings.from_dsn(url)


async def clusterkit_worker(database: str) -> None:
    async with Node("bench", database=database) as node:
        node.jobs.work(empty, concurrency=SLOTS)
        print("ready", flush=True)
        await node.run_until_signal()


def serve(system: str, url: str) -> None:
    """Be one worker, and print a line when it is ready."""
    if system == "clusterkit":
        asyncio.run(clusterkit_worker(url))
    elif system == "arq":
        options = {"redis_settings": arq_settings(url), "max_jobs": SLOTS, "poll_delay": 0.005}
        worker = servers.library("arq").Worker([arq_empty], **options)
        print("ready", flush=True)
        worker.run()
    else:
        ready = servers.library("celery.signals").worker_ready
        ready.connect(lambda **_: print("ready", file=sys.__stdout__, flush=True), weak=False)
        celery_task(url).app.worker_main(["-q", "worker", "-P", "solo", "--without-mingle", "--without-gossip"])


async def start_workers(stack: AsyncExitStack, system: str, url: str) -> list[asyncio.subprocess.Process]:
    command = sys.executable, "-m", "benchmarks.jobs", "--serve", system, url
    options = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.DEVNULL}
    workers = [await stack.enter_async_context(servers.process(*command, **options)) for _ in range(WORKERS)]
    for worker in workers:
        await servers.read_line(worker)
    return workers


class Contestant(NamedTuple):
    """How to enqueue a job, and how to get the time at which it ran."""

    enqueue: Callable[[], Awaitable[Any]]
    result: Callable[[Any], Awaitable[float]]
    paused: Sequence[asyncio.subprocess.Process] = ()

    async def jobs_per_second(self, jobs: int) -> float:
        """Enqueue some jobs, and wait until all have run."""
        start = time.time()
        handles: list[Any] = []
        while len(handles) < jobs:
            handles += await asyncio.gather(*(self.enqueue() for _ in range(CALLERS)))
        return len(handles) / (max([await self.result(handle) for handle in reversed(handles)]) - start)

    async def delay(self) -> float:
        """Return the milliseconds from the enqueue of a single job to its start."""
        await asyncio.sleep(0.01)
        start = time.time()
        handle = await self.enqueue()
        await asyncio.sleep(0.01)
        return (await self.result(handle) - start) * 1e3

    async def take_turn(self) -> dict[str, float]:
        """Measure both."""
        for worker in self.paused:
            worker.send_signal(signal.SIGCONT)
        async with asyncio.timeout(servers.START_TIMEOUT):
            rate = await self.jobs_per_second(JOBS)
            delay = median([await self.delay() for _ in range(SAMPLES)])
        for worker in self.paused:
            worker.send_signal(signal.SIGSTOP)
        return {"rate": rate, "delay": delay}


async def on_clusterkit(stack: AsyncExitStack, database: str) -> Contestant:
    node = await stack.enter_async_context(Node("bench", database=database))
    await start_workers(stack, "clusterkit", database)
    contestant = Contestant(lambda: node.jobs.enqueue(empty), lambda handle: handle.result())
    if not database:  # a new ring creates its partitions on first use, and spreads them after five seconds
        await contestant.jobs_per_second(1_500)
        await asyncio.sleep(6)
    return contestant


async def on_arq(stack: AsyncExitStack, url: str) -> Contestant:
    pool = await servers.library("arq").create_pool(arq_settings(url))
    stack.push_async_callback(pool.aclose)
    workers = await start_workers(stack, "arq", url)
    return Contestant(lambda: pool.enqueue_job("arq_empty"), lambda sent: sent.result(poll_delay=0.01), workers)


async def on_celery(stack: AsyncExitStack, url: str) -> Contestant:
    task = celery_task(url)
    stack.callback(gc.collect)  # results talk to Redis when they are freed
    results: list[Any] = []  # one that is freed in the middle of another request to Redis would deadlock
    stack.callback(results.clear)
    stack.callback(task.backend.result_consumer.stop)
    await start_workers(stack, "Celery", url)

    async def enqueue() -> Any:
        results.append(task.delay())
        return results[-1]

    async def result(sent: Any) -> float:
        while not sent.ready():  # `get` would block this event loop, on which a member of clusterkit runs
            await asyncio.sleep(0.01)
        return float(sent.result)

    return Contestant(enqueue, result)


async def compare(rounds: int, *, durable: bool) -> list[list[str]]:
    """Return the rows for one kind of storage."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["CLUSTERKIT_LOCAL_DIR"] = f"{folder}/local"
        redis = f"redis://127.0.0.1:{(await stack.enter_async_context(servers.redis(durable=durable))).port}"
        ours = await on_clusterkit(stack, f"sqlite:///{folder}/jobs.db" if durable else "")
        celery = await on_celery(stack, redis)
        contestants = {"arq": await on_arq(stack, redis), "clusterkit": ours, "Celery": celery}
        turns = await take_turns({name: each.take_turn for name, each in contestants.items()}, rounds)
        if not durable:
            logging.disable()  # the workers are about to be killed, and their replicas are lost
    rows = []
    for label, field, unit in (("jobs per second", "rate", ""), ("time from enqueue to start", "delay", "ms")):
        cells = partial(turns.of(field).cells, "clusterkit", unit=unit, is_time=field == "delay")
        rows.append([f"{'on disk' if durable else 'in memory'}: {label}", *cells("arq"), *cells("Celery")[1:]])
    return rows


def main() -> None:
    parser = report.parser(__doc__, rounds=25)
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(*options.serve)
        return
    rivals = servers.require("arq", "celery", "redis-server", "redis", "hiredis")
    rows = [row for durable in (True, False) for row in asyncio.run(compare(options.rounds, durable=durable))]
    table = report.markdown(["", "clusterkit", "arq", "ratio to arq", "Celery", "ratio to Celery"], rows)
    report.publish("jobs", table, options, rivals)


if __name__ == "__main__":
    main()
