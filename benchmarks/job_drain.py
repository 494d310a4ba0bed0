"""Two worker processes drain a queue of empty jobs that was filled beforehand: ``python -m benchmarks.job_drain``.

The rate is taken between 10 % and 90 % of the queue. Each job appends the time to a file.
clusterkit, huey and PgQueuer sync to disk, and the Redis of the others keeps nothing. Only clusterkit and huey store results.
`SYSTEMS` has the settings. Faster systems get longer queues, so that no turn is too short to be timed.

With --waiting, each job waits for 20 ms, and clusterkit and PgQueuer have equally many slots. PgQueuer runs with several batch
sizes, and the table has the best. With --dispatcher, a third worker only hands out empty jobs, and its processor time is measured.
With --delay, the jobs of 20 ms reach PostgreSQL through a relay that adds so many milliseconds to each round trip.

Two modes measure limits for the whole cluster, with jobs of 20 ms and PostgreSQL 20 ms away. --limited compares
cluster_concurrency=16 with the same limit of PgQueuer. --rate-limited counts the starts of two and of six workers with
rate_limit=(100, 1), and fails if any second has more. In both, --revision adds the package of a git revision.
"""

import argparse
import asyncio
import json
import math
import os
import sqlite3
import struct
import sys
import tempfile
import time
from bisect import bisect_left
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psutil

from benchmarks import report, servers
from benchmarks.side_by_side import Turns, table_of
from benchmarks.whole_site.hindrances import distant

WORKERS = 2
DISPATCHER = -1  # the number of the worker that runs no jobs
TICK = struct.Struct("d")  # a reading of the monotonic clock, which all processes share
FIRST_SHARE, LAST_SHARE = 0.1, 0.9  # the part of a queue that is timed
FEWEST_JOBS = 10


class System(NamedTuple):
    """A library with its settings. Zero stands for the library's default."""

    library: str
    storage: str
    jobs: int
    slots: int = 0
    """The threads or tasks in which one process runs jobs."""
    prefetch: int = 0
    """How many jobs one process fetches ahead."""
    wait: float = 0
    """The seconds for which each job waits. Only for PgQueuer, and for clusterkit with slots."""
    delay: float = 0
    """The seconds that are added to each round trip of a worker to PostgreSQL."""
    limit: int = 0
    """How many jobs may run at a time in all workers together."""
    rate_limit: int = 0
    """How many jobs may start in any second. Only for clusterkit with slots."""
    workers: int = WORKERS
    tree: str = str(report.ROOT)
    """The folder that has the package ``clusterkit``."""


class Drained(NamedTuple):
    """The result of one turn."""

    rate: float
    """Jobs per second."""
    cost: float
    """The processor seconds per job of the worker that started first, or NaN if the turn was too short to tell."""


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
BATCH_SIZES = {10: (1, 2, 3, 4, 5), 64: (8, 16, 24, 32)}
"""For each number of slots. PgQueuer refuses batches of more than half of its slots."""
LIMIT = 16
RATE_LIMIT = 100  # starts per second
LIMITED = System("clusterkit", "PostgreSQL", 2_000, slots=64, wait=0.02, delay=0.02, limit=LIMIT)
RATE_LIMITED = System("clusterkit", "PostgreSQL", 625, slots=10, wait=0.02, delay=0.02, rate_limit=RATE_LIMIT)


async def wait_for_all_workers(folder: str, workers: int) -> None:
    """Keep the first workers from draining much of the queue while the others are still starting."""
    arrivals = os.open(f"{folder}/arrivals", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    write_tick(arrivals)
    await wait_for_ticks(arrivals, workers)
    os.close(arrivals)


async def clusterkit_role(system: System, url: str, folder: str, jobs: int, tick: Any) -> None:
    from clusterkit import Node, job  # noqa: PLC0415 - the rivals' processes do without it

    async def empty(number: int) -> int:
        if system.wait:
            await asyncio.sleep(system.wait)
        tick()
        return number

    def blocking(number: int) -> int:
        tick()
        return number

    async def rate_limited(number: int) -> int:
        tick()  # first, because the limit applies to starts
        await asyncio.sleep(system.wait)
        return number

    work: Any
    if system.rate_limit:
        work = job(rate_limit=(system.rate_limit, 1))(rate_limited)
    else:
        work = job(cluster_concurrency=system.limit or None)(empty if system.slots else blocking)
    async with Node("drain", database=url) as node:
        if jobs:
            await node.jobs.enqueue_many(work, [(number,) for number in range(jobs)])
        else:
            options: dict[str, Any] = {"concurrency": system.slots} if system.slots else {}
            if system.rate_limit:
                await wait_for_all_workers(folder, system.workers)
            node.jobs.work(work, **options)
            await node.run_until_signal()


async def dispatcher_role(url: str, folder: str) -> None:
    """Be the oldest worker, and so the dispatcher, without accepting the jobs of the queue."""
    from clusterkit import Node, job  # noqa: PLC0415 - the rivals' processes do without it

    @job
    def announce() -> None:
        Path(folder, "dispatching").touch()

    async with Node("drain", database=url) as node:
        node.jobs.work(announce)
        await node.jobs.counts()  # waits for the index
        await node.jobs.enqueue(announce)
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
        if system.wait:
            await asyncio.sleep(system.wait)
        tick()

    manager.entrypoint("empty", concurrency_limit=system.limit)(empty)
    options = {"batch_size": system.prefetch} if system.prefetch else {}
    await manager.run(max_concurrent_tasks=system.slots or None, **options)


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


def write_tick(ticks: int) -> None:
    os.write(ticks, TICK.pack(time.monotonic()))


def count_ticks(ticks: int) -> int:
    return os.fstat(ticks).st_size // TICK.size


def read_ticks(ticks: int) -> list[float]:
    data = os.pread(ticks, count_ticks(ticks) * TICK.size, 0)
    return sorted(at for (at,) in TICK.iter_unpack(data))


async def wait_for_ticks(ticks: int, wanted: float) -> int:
    """Wait until so many jobs have run, and return how many have. Raise `TimeoutError` if the workers stall."""
    while (done := count_ticks(ticks)) < wanted:
        async with asyncio.timeout(servers.START_TIMEOUT):
            while count_ticks(ticks) == done:
                await asyncio.sleep(0.005)
    return done


def check_rate_limit(starts: list[float], limit: int) -> None:
    """Exit if any interval of one second has more of the sorted starts than the limit allows."""
    peak = max(bisect_left(starts, at + 1) - number for number, at in enumerate(starts))
    if peak > limit:
        sys.exit(f"The rate limit of {limit} was exceeded: {peak} jobs started within one second.")


def rate_of(times: list[float], jobs: int, rate_limit: int = 0) -> float:
    """Return the jobs per second in the timed part of a queue."""
    first, last = int(FIRST_SHARE * jobs) - 1, int(LAST_SHARE * jobs) - 1
    if rate_limit:  # jobs start in bursts, and a part of a burst would count without its pause
        first += (last - first) % rate_limit
    return (last - first) / (times[last] - times[first])


def cost_of(count: float, processor_time: float) -> float:
    """Return the processor time per job. A short queue can end between two polls, or within one step of that clock."""
    if not count or not processor_time:
        return math.nan
    return processor_time / count


def play(system: System, url: str, folder: str, jobs: int, worker: int) -> Any:
    """Enqueue some jobs, or with none be the worker with this number."""
    ticks = os.open(f"{folder}/ticks", os.O_WRONLY | os.O_APPEND)
    tick = partial(write_tick, ticks)

    def empty(number: int) -> int | None:
        tick()
        return number if system.library == "huey" else None

    if worker == DISPATCHER:
        return asyncio.run(dispatcher_role(url, folder))
    if system.library == "clusterkit":
        return asyncio.run(clusterkit_role(system, url, folder, jobs, tick))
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


async def drain(system: System, postgres: Any, jobs: int | None, *, own_dispatcher: bool = False) -> Drained:
    """Measure one system, on new storage."""
    jobs = jobs or system.jobs
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        url = postgres.new_database() if system.storage == "PostgreSQL" else f"sqlite:///{folder}/jobs.db"
        if system.storage == "Redis":
            url = f"redis://127.0.0.1:{(await stack.enter_async_context(servers.redis())).port}"
        ticks = os.open(f"{folder}/ticks", os.O_CREAT | os.O_RDONLY)
        stack.callback(os.close, ticks)
        # Without -P, the package in the current folder would come before the one in PYTHONPATH.
        command = sys.executable, "-P", "-m", "benchmarks.job_drain", "--play", json.dumps(system)
        path = os.pathsep.join([system.tree, str(report.ROOT)])
        options = {
            "env": os.environ | {"CLUSTERKIT_LOCAL_DIR": folder, "PYTHONWARNINGS": "ignore", "PYTHONPATH": path},
            "stdout": asyncio.subprocess.DEVNULL,
        }
        async with servers.process(*command, url, folder, str(jobs), "0", **options) as producer:
            if await producer.wait():
                sys.exit(f"{system.library} could not enqueue its jobs")
        if system.delay:
            port = urlsplit(url).port or 5432
            url = url.replace(f":{port}/", f":{await stack.enter_async_context(distant(port, system.delay))}/")
        workers, marks = [], []
        async with asyncio.timeout(servers.START_TIMEOUT):
            for number in [DISPATCHER, *range(system.workers)] if own_dispatcher else range(system.workers):
                worker = servers.process(*command, url, folder, "0", str(number), **options)
                workers.append(await stack.enter_async_context(worker))
                while own_dispatcher and not await asyncio.to_thread(Path(folder, "dispatching").exists):
                    await asyncio.sleep(0.05)
        for share in (FIRST_SHARE, LAST_SHARE):
            done = await wait_for_ticks(ticks, share * jobs)
            marks.append((done, sum(psutil.Process(workers[0].pid).cpu_times()[:2])))
        times = read_ticks(ticks)
    if system.rate_limit:
        check_rate_limit(times, system.rate_limit)
    count, processor_time = (after - before for before, after in zip(*marks, strict=True))
    return Drained(rate_of(times, jobs, system.rate_limit), cost_of(count, processor_time))


async def rates_of(systems: dict[str, System], postgres: Any, rounds: int, jobs: int | None) -> Turns:
    rates: dict[Any, list[float]] = {name: [] for name in systems}
    for _ in range(rounds):
        for name, found in rates.items():
            found.append((await drain(systems[name], postgres, jobs)).rate)
            print(f"{name}: {report.figure(found[-1])} jobs per second", file=sys.stderr)
    return Turns(rates)


async def compare(postgres: Any, rounds: int, jobs: int | None) -> str:
    turns = await rates_of(SYSTEMS, postgres, rounds, jobs)
    pairs = [(ours, rival) for ours, rivals in RIVALS.items() for rival in rivals]
    return table_of("jobs per second", [[", against ".join(pair), *turns.cells(*pair)] for pair in pairs])


async def compare_waiting(postgres: Any, rounds: int, jobs: int | None) -> str:
    rows = []
    for slots, sizes in BATCH_SIZES.items():
        name, ours = f"PostgreSQL, {slots} slots", System("clusterkit", "PostgreSQL", 150 * slots, slots, wait=0.02)
        rivals = {
            f"PgQueuer with batches of {size}": ours._replace(library="PgQueuer", prefetch=size) for size in sizes
        }
        turns = await rates_of(rivals | {name: ours}, postgres, rounds, jobs)
        best = max(rivals, key=turns.median)
        rows.append([f"{name}, against {best}", *turns.cells(name, best)])
    return table_of("jobs of 20 ms per second", rows)


async def compare_distant(delays: list[float], postgres: Any, rounds: int, jobs: int | None) -> str:
    """Compare 64 slots at each delay. Large batches suit a delay."""
    usual = System("clusterkit", "PostgreSQL", 6_000, slots=64, wait=0.02)
    systems = {f"{delay:g} ms away": usual._replace(delay=delay / 1000) for delay in delays}
    rows = []
    for name, ours in systems.items():
        rival = ours._replace(library="PgQueuer", prefetch=max(BATCH_SIZES[ours.slots]))
        turns = await rates_of({"PgQueuer": rival, name: ours}, postgres, rounds, jobs)
        rows.append([f"{name}, against PgQueuer", *turns.cells(name, "PgQueuer")])
    return table_of("jobs of 20 ms per second", rows)


async def compare_limited(revisions: dict[str, str], postgres: Any, rounds: int, jobs: int | None) -> str:
    """Compare a concurrency limit with several batch sizes of PgQueuer, and with some revisions."""
    name = f"at most {LIMIT} jobs at a time"
    rivals = {
        f"PgQueuer with batches of {size}": LIMITED._replace(library="PgQueuer", jobs=800, prefetch=size)
        for size in (8, 16, 32)
    }
    earlier = {revision: LIMITED._replace(jobs=500, tree=tree) for revision, tree in revisions.items()}
    turns = await rates_of(rivals | {name: LIMITED} | earlier, postgres, rounds, jobs)
    rows = [[f"{name}, against {rival}", *turns.cells(name, rival)] for rival in (*rivals, *earlier)]
    return table_of("jobs of 20 ms per second", rows)


async def measure_rate_limited(revisions: dict[str, str], postgres: Any, rounds: int, jobs: int | None) -> str:
    """Measure how much of a rate limit is used. PgQueuer has no such limit."""
    head, rows = f"starts per second, of at most {RATE_LIMIT}", []
    for workers in (2, 6):
        name, ours = f"{workers} workers", RATE_LIMITED._replace(workers=workers)
        earlier = {revision: ours._replace(tree=tree) for revision, tree in revisions.items()}
        turns = await rates_of({name: ours} | earlier, postgres, rounds, jobs)
        if earlier:
            rows += [[f"{name}, against {revision}", *turns.cells(name, revision)] for revision in earlier]
        else:
            rows.append([name, report.figure(turns.median(name))])
    if revisions:
        return table_of(head, rows)
    return report.markdown([head, "clusterkit"], rows)


async def measure_dispatcher(postgres: Any, rounds: int, jobs: int | None) -> str:
    rows = []
    for system in (SYSTEMS[SQLITE], SYSTEMS[POSTGRES]):
        turns = [await drain(system, postgres, jobs, own_dispatcher=True) for _ in range(rounds)]
        rate, cost = median(turn.rate for turn in turns), median(turn.cost for turn in turns)
        if any(math.isnan(turn.cost) for turn in turns):
            print(f"{system.storage}: too few jobs to measure processor time. Raise --jobs.", file=sys.stderr)
            cost = math.nan
        rows.append([system.storage, report.figure(rate), report.figure(cost * 1e6, "us"), report.figure(1 / cost)])
    return report.markdown(["", "jobs per second", "the dispatcher's CPU per job", "estimated ceiling"], rows)


def publish_table(options: argparse.Namespace, revisions: dict[str, str]) -> None:
    measure: Callable[[Any, int, int | None], Coroutine[Any, Any, str]]
    if options.waiting:
        name, measure, rivals = "waiting-jobs", compare_waiting, servers.require("pgqueuer", "uvloop")
    elif options.delay:
        name, measure = "distant-jobs", partial(compare_distant, options.delay)
        rivals = servers.require("pgqueuer", "uvloop")
    elif options.limited:
        name, measure = "limited-jobs", partial(compare_limited, revisions)
        rivals = servers.require("pgqueuer", "uvloop")
    elif options.rate_limited:
        name, measure, rivals = "rate-limited-jobs", partial(measure_rate_limited, revisions), []
    elif options.dispatcher:
        name, measure, rivals = "dispatcher", measure_dispatcher, []
    else:
        needed = "huey", "dramatiq", "celery", "arq", "pgqueuer", "uvloop", "redis-server", "redis", "hiredis"
        name, measure, rivals = "job-drain", compare, servers.require(*needed)
    with servers.postgres(durable=True) as server:
        versions = [f"SQLite {sqlite3.sqlite_version}", f"PostgreSQL {server.sql('SHOW server_version').split()[0]}"]
        table = asyncio.run(measure(server, options.rounds, options.jobs))
    report.publish(name, table, options, [*versions, *rivals])


def main() -> None:
    parser = report.parser(__doc__, rounds=3)
    parser.add_argument("--jobs", type=report.count, help="in each queue (default: 400 to 16,000)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--waiting", action="store_true", help="compare jobs of 20 ms with PgQueuer")
    mode.add_argument("--dispatcher", action="store_true", help="measure the worker that hands out jobs")
    mode.add_argument("--delay", type=report.duration, nargs="+", metavar="MS", help="make PostgreSQL distant")
    mode.add_argument("--limited", action="store_true", help="compare cluster_concurrency with PgQueuer's limit")
    mode.add_argument("--rate-limited", action="store_true", help="measure and check the starts under a rate_limit")
    parser.add_argument("--revision", help="with --limited or --rate-limited: also measure this git revision")
    parser.add_argument("--play", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.play:
        system, url, folder, jobs, worker = options.play
        play(System(*json.loads(system)), url, folder, int(jobs), int(worker))
        return
    fewest = 2 * RATE_LIMIT if options.rate_limited else FEWEST_JOBS
    if options.jobs and options.jobs < fewest:
        parser.error(f"--jobs must be at least {fewest}, not {options.jobs}")
    if options.revision and not (options.limited or options.rate_limited):
        parser.error("--revision needs --limited or --rate-limited")
    with ExitStack() as stack:
        revisions = {}
        if options.revision:
            from benchmarks.revisions import checkout  # noqa: PLC0415 - it imports clusterkit

            revisions[f"clusterkit at {options.revision}"] = str(stack.enter_context(checkout(options.revision)))
        publish_table(options, revisions)


if __name__ == "__main__":
    main()
