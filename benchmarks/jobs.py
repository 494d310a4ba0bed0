"""Empty background jobs on clusterkit, arq and Celery: ``python -m benchmarks.jobs``. It needs redis-server.

Each system has four worker processes and one producer, and stores results. "memory" is a ring without disks against a Redis
without a file; "disk" is SQLite against ``appendfsync always``. The rate runs from the first enqueue to the last result.
``--depth`` instead compares the rate of the first 5,000 jobs with 10,000 and 100,000 waiting.
"""

import argparse
import asyncio
import gc
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from clusterkit import Node, job

WORKERS, SLOTS, CALLERS, SAMPLES = 4, 64, 64, 50
Enqueue = Callable[[], Awaitable[Any]]
Result = Callable[[Any], Awaitable[float]]


@job
async def empty() -> float:
    return time.time()


async def arq_empty(ctx: Any, *args: Any, **kwargs: Any) -> float:  # noqa: ARG001 - the signature that arq expects
    return time.time()


def celery_empty() -> float:
    return time.time()


def celery_app(socket: str) -> tuple[Any, Any]:
    from celery import Celery  # noqa: PLC0415 - only its own workers load it

    app = Celery(broker=f"redis+socket://{socket}", backend=f"redis+socket://{socket}")
    app.conf.task_acks_late = True
    return app, app.task(name="empty")(celery_empty)


def arq_settings(socket: str) -> Any:
    from arq.connections import RedisSettings  # noqa: PLC0415 - as above

    return RedisSettings(unix_socket_path=socket)


async def clusterkit_worker(database: str) -> None:
    async with Node("bench", database=database) as node:
        node.jobs.work(empty, concurrency=SLOTS)
        await node.run_until_signal()


def serve(system: str, where: str) -> None:
    if system == "clusterkit":
        asyncio.run(clusterkit_worker(where))
    elif system == "arq":
        from arq import Worker  # noqa: PLC0415 - as above

        Worker([arq_empty], redis_settings=arq_settings(where), max_jobs=SLOTS, poll_delay=0.005).run()
    else:
        celery_app(where)[0].worker_main(["-q", "worker", "-P", "solo", "--without-mingle", "--without-gossip"])


@contextmanager
def running(command: list[str], count: int = 1) -> Iterator[None]:
    children = [subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for _ in range(count)]
    try:
        yield
    finally:
        for child in children:
            child.kill()
            child.wait()


def workers(system: str, where: str) -> Any:
    return running([sys.executable, "-m", "benchmarks.jobs", "--serve", system, where], WORKERS)


async def enqueue_many(enqueue: Enqueue, count: int) -> list[Any]:
    handles: list[Any] = []
    while len(handles) < count:
        handles += await asyncio.gather(*(enqueue() for _ in range(min(CALLERS, count - len(handles)))))
    return handles


async def measure(enqueue: Enqueue, result: Result, count: int) -> str:
    await asyncio.sleep(2)  # for the workers to start
    for handle in await enqueue_many(enqueue, count // 5):
        await result(handle)
    await asyncio.sleep(0.5)
    delays = []
    for _ in range(SAMPLES):
        began = time.time()
        handle = await enqueue()
        await asyncio.sleep(0.03)
        delays.append(await result(handle) - began)
    began = time.time()
    for handle in (await enqueue_many(enqueue, count))[::-1][:CALLERS]:
        await result(handle)
    return f"{count / (time.time() - began):8,.0f} jobs/s  {statistics.median(delays) * 1000:6.1f} ms to start"


async def on_clusterkit(database: str, count: int) -> str:
    with workers("clusterkit", database):
        async with Node("bench", database=database) as node:
            while len(node.ring) <= WORKERS:
                await asyncio.sleep(0.05)
            if not database:  # a new ring creates its partitions on first use, and spreads them after five seconds
                await (await enqueue_many(lambda: node.jobs.enqueue(empty), 1_500))[-1].result()
                await asyncio.sleep(6)
            return await measure(lambda: node.jobs.enqueue(empty), lambda handle: handle.result(), count)


async def on_arq(socket: str, count: int) -> str:
    from arq import create_pool  # noqa: PLC0415 - as above

    with workers("arq", socket):
        pool = await create_pool(arq_settings(socket))
        return await measure(lambda: pool.enqueue_job("arq_empty"), lambda sent: sent.result(poll_delay=0.01), count)


async def on_celery(socket: str, count: int) -> str:
    task = celery_app(socket)[1]

    async def enqueue() -> Any:
        return task.delay()

    async def result(sent: Any) -> float:
        return float(sent.get(interval=0.01))

    with workers("celery", socket):
        figures = await measure(enqueue, result, count)
    task.backend.result_consumer.stop()
    return figures


async def with_depth(database: str, depth: int) -> str:
    async with Node("bench", database=database) as node:
        handles = await enqueue_many(lambda: node.jobs.enqueue(empty), depth)
        with workers("clusterkit", database):
            first, last = await handles[1_000].result(), await handles[6_000].result()
    return f"{5_000 / (last - first):8,.0f} jobs/s with {depth:,} waiting"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=3_000)
    parser.add_argument("--depth", action="store_true")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(*options.serve)
        return
    for mode in (10_000, 100_000) if options.depth else ("disk", "memory"):
        with tempfile.TemporaryDirectory() as folder:
            os.environ["CLUSTERKIT_LOCAL_DIR"] = str(Path(folder) / "local")
            database, socket = "" if mode == "memory" else f"sqlite:///{folder}/jobs.db", f"{folder}/redis"
            if isinstance(mode, int):
                print(asyncio.run(with_depth(database, mode)), flush=True)
                continue
            print(f"{mode:6} clusterkit", asyncio.run(on_clusterkit(database, options.jobs)), flush=True)
            durable = ["--appendonly", "yes", "--appendfsync", "always"] if database else []
            with running(
                ["redis-server", "--port", "0", "--unixsocket", socket, "--dir", folder, "--save", "", *durable]
            ):
                for name, rival in (("arq", on_arq), ("Celery", on_celery)):
                    print(f"{mode:6} {name:10}", asyncio.run(rival(socket, options.jobs)), flush=True)
                gc.collect()  # Celery's results talk to Redis when they are freed


if __name__ == "__main__":
    main()
