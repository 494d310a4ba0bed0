"""Two worker processes drain a queue of empty jobs that was filled beforehand: ``python -m benchmarks.job_drain``.

The rate is taken between 10 % and 90 % of the queue. Each job appends one byte to a file, whose size is the progress.
clusterkit, huey and PgQueuer sync to disk, and the Redis of the others keeps nothing. Only clusterkit and huey store results.
`SYSTEMS` has the settings. Faster systems get longer queues, so that no turn is too short to be timed.
"""

import argparse
import asyncio
import os
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from benchmarks import report, servers
from benchmarks.side_by_side import Turns, table_of

WORKERS = 2


class System(NamedTuple):
    """A library with its settings. Zero stands for the library's default."""

    library: str
    storage: str
    jobs: int
    slots: int = 0
    """The threads or tasks in which one process runs jobs."""
    prefetch: int = 0
    """How many jobs one process fetches ahead."""


PLAIN, SQLITE, POSTGRES = "SQLite, plain `def`, default concurrency", "SQLite, async", "PostgreSQL, async"
SYSTEMS = {
    PLAIN: System("clusterkit", "SQLite", 5_000),
    "huey on SQLite": System("huey", "SQLite", 2_000, slots=4),
    SQLITE: System("clusterkit", "SQLite", 6_000, slots=64),
    "Dramatiq on Redis": System("Dramatiq", "Redis", 6_000),
    "tuned Dramatiq on Redis": System("Dramatiq", "Redis", 8_000, slots=1, prefetch=1_000),
    "Celery on Redis": System("Celery", "Redis", 2_000, prefetch=64),
    "arq with a queue per worker": System("arq", "Redis", 2_000, slots=64),
    POSTGRES: System("clusterkit", "PostgreSQL", 6_000, slots=64),
    "PgQueuer": System("PgQueuer", "PostgreSQL", 6_000),
    "tuned PgQueuer": System("PgQueuer", "PostgreSQL", 16_000, prefetch=256),
}
RIVALS = {
    PLAIN: ["huey on SQLite"],
    SQLITE: [name for name, each in SYSTEMS.items() if each.library in ("huey", "Dramatiq", "Celery", "arq")],
    POSTGRES: ["PgQueuer", "tuned PgQueuer"],
}


async def clusterkit_role(system: System, url: str, jobs: int, tick: Any) -> None:
    from clusterkit import Node, job  # noqa: PLC0415 - the rivals' processes do without it

    async def empty(number: int) -> int:
        tick()
        return number

    def blocking(number: int) -> int:
        tick()
        return number

    work = job(empty if system.slots else blocking)
    async with Node("drain", database=url) as node:
        if jobs:
            await node.jobs.enqueue_many(work, [(number,) for number in range(jobs)])
        else:
            options: dict[str, Any] = {"concurrency": system.slots} if system.slots else {}
            node.jobs.work(work, **options)
            await node.run_until_signal()


async def pgqueuer_role(system: System, url: str, jobs: int, tick: Any) -> None:
    driver = servers.library("pgqueuer.db").AsyncpgDriver(await servers.library("asyncpg").connect(url))
    queries = servers.library("pgqueuer.queries").Queries(driver)
    if jobs:
        await queries.install()
        await queries.enqueue(["empty"] * jobs, [b"1"] * jobs, [0] * jobs)
        return
    manager = servers.library("pgqueuer.qm").QueueManager(queries)

    async def empty(_job: Any) -> None:
        tick()

    manager.entrypoint("empty")(empty)
    await manager.run(**({"batch_size": system.prefetch} if system.prefetch else {}))


async def arq_role(system: System, url: str, jobs: int, tick: Any, worker: int) -> None:
    arq = servers.library("arq")
    pool = await arq.create_pool(arq.connections.RedisSettings.from_dsn(url))
    for number in range(jobs):
        await pool.enqueue_job("empty", number, _queue_name=f"queue-{number % WORKERS}")

    async def empty(_context: Any, _number: int) -> None:
        tick()

    if not jobs:
        options = {"max_jobs": system.slots, "poll_delay": 0.005, "keep_result": 0, "queue_name": f"queue-{worker}"}
        await arq.Worker([arq.func(empty, name="empty")], redis_pool=pool, **options).async_run()


def play(system: System, url: str, folder: str, jobs: int, worker: int) -> Any:
    """Enqueue some jobs, or with none be the worker with this number."""
    tick = partial(os.write, os.open(f"{folder}/ticks", os.O_WRONLY | os.O_APPEND), b".")

    def empty(number: int) -> int | None:
        tick()
        return number if system.library == "huey" else None

    if system.library == "clusterkit":
        return asyncio.run(clusterkit_role(system, url, jobs, tick))
    if system.library == "PgQueuer":
        return servers.library("uvloop").run(pgqueuer_role(system, url, jobs, tick))
    if system.library == "arq":
        return servers.library("uvloop").run(arq_role(system, url, jobs, tick, worker))
    work: Callable[[], Any]
    if system.library == "huey":
        huey = servers.library("huey").SqliteHuey(filename=f"{folder}/huey.db", fsync=True, timeout=30)
        send, work = huey.task(name="empty")(empty), huey.create_consumer(workers=system.slots, periodic=False).run
    elif system.library == "Dramatiq":
        os.environ["dramatiq_queue_prefetch"] = str(system.prefetch)  # noqa: SIM112 - Dramatiq's spelling
        dramatiq, broker = servers.library("dramatiq"), servers.library("dramatiq.brokers.redis").RedisBroker(url=url)
        send = dramatiq.actor(empty, actor_name="empty", broker=broker).send
        work = dramatiq.Worker(broker, **({"worker_threads": system.slots} if system.slots else {})).start
    else:
        app = servers.library("celery").Celery(broker=url)
        app.conf.worker_prefetch_multiplier = system.prefetch
        send = app.task(name="empty", shared=False, acks_late=True)(empty).delay
        work = partial(app.worker_main, ["-q", "worker", "-P", "solo", "--without-mingle", "--without-gossip"])
    for number in range(jobs):
        send(number)
    if not jobs:
        work()
        time.sleep(600)  # the threads of Dramatiq run in the background
    return None


async def drain(name: str, postgres: Any, jobs: int) -> float:
    """Return the jobs per second of one system, on new storage."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        url = postgres.new_database() if SYSTEMS[name].storage == "PostgreSQL" else f"sqlite:///{folder}/jobs.db"
        if SYSTEMS[name].storage == "Redis":
            url = f"redis://127.0.0.1:{(await stack.enter_async_context(servers.redis())).port}"
        ticks = os.open(f"{folder}/ticks", os.O_CREAT | os.O_WRONLY)
        stack.callback(os.close, ticks)
        command = sys.executable, "-m", "benchmarks.job_drain", "--play", name, url, folder
        options = {
            "env": os.environ | {"CLUSTERKIT_LOCAL_DIR": folder, "PYTHONWARNINGS": "ignore"},
            "stdout": asyncio.subprocess.DEVNULL,
        }
        async with servers.process(*command, str(jobs), "0", **options) as producer:
            if await producer.wait():
                sys.exit(f"{name} could not enqueue its jobs")
        for worker in range(WORKERS):
            await stack.enter_async_context(servers.process(*command, "0", str(worker), **options))
        marks = []
        async with asyncio.timeout(servers.START_TIMEOUT):
            for share in (0.1, 0.9):
                while (done := os.fstat(ticks).st_size) < share * jobs:
                    await asyncio.sleep(0.005)
                marks.append((done, time.monotonic()))
        return (marks[1][0] - marks[0][0]) / (marks[1][1] - marks[0][1])


async def compare(postgres: Any, rounds: int, jobs: int | None) -> str:
    rates: dict[Any, list[float]] = {name: [] for name in SYSTEMS}
    for _ in range(rounds):
        for name, found in rates.items():
            found.append(await drain(name, postgres, jobs or SYSTEMS[name].jobs))
    pairs = [(ours, rival) for ours, rivals in RIVALS.items() for rival in rivals]
    return table_of("jobs per second", [[", against ".join(pair), *Turns(rates).cells(*pair)] for pair in pairs])


def main() -> None:
    parser = report.parser(__doc__, rounds=3)
    parser.add_argument("--jobs", type=report.count, help="in each queue (default: 2,000 to 16,000)")
    parser.add_argument("--play", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.play:
        name, url, folder, jobs, worker = options.play
        play(SYSTEMS[name], url, folder, int(jobs), int(worker))
        return
    rivals = servers.require(
        "huey", "dramatiq", "celery", "arq", "pgqueuer", "uvloop", "redis-server", "redis", "hiredis"
    )
    postgres = import_module("tests.support.postgres")
    if not postgres.which("initdb"):
        sys.exit("PostgreSQL is not installed. On Debian or Ubuntu, run: apt-get install postgresql")
    with postgres.run_postgres(durable=True) as server:
        versions = [f"SQLite {sqlite3.sqlite_version}", f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"]
        table = asyncio.run(compare(server, options.rounds, options.jobs))
    report.publish("job-drain", table, options, [*versions, *rivals])


if __name__ == "__main__":
    main()
