"""What a backlog of jobs costs: ``python -m benchmarks.job_backlog --storage SQLite --jobs 10000 1000000``.

Of the stored jobs, 60 % wait, 10 % are scheduled, 25 % are done and 5 % have failed, in an order that mixes them. Ten more have
another name, and the last ids. A process that has already imported clusterkit then opens a node, and begins to work. Its extra
memory is its peak, after 2,000 jobs, counts and listings, above what it used before it opened the node. On the ring it joins
three members, and its own replicas count. There the index is ready when it has read all jobs, and the reports wait for that.
If fewer than 2,000 jobs wait, it runs all of them.

Enqueueing a million jobs takes minutes, so a database is filled by bulk SQL. It gets exactly the records, index rows and counts
that clusterkit would write, made by the same functions. The change log, which keeps only the last 30 seconds, and the ids of
past requests stay empty. The ring is filled by ordinary writes.
"""

import argparse
import asyncio
import json
import os
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing
from itertools import islice, product
from math import inf
from typing import Any

import psutil
from msgpack import Packer, unpackb

from benchmarks import report, servers
from clusterkit import Node, job
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.index_plan import row_of
from clusterkit.jobs.model.info import STATES
from clusterkit.jobs.model.records import JobRecord, changed, dump
from clusterkit.jobs.model.times import time_rows
from clusterkit.jobs.storage.log import PREFIX
from clusterkit.jobs.storage.time_index import TimeIndex

STORAGES = ("SQLite", "PostgreSQL", "ring")
RUN = 2_000  # jobs
RARE = 10  # jobs with another name, which no worker runs
DAY = 86_400.0  # seconds
SUMMARY = "SELECT value FROM clusterkit_job_summary"
COLUMNS = {
    "first": "first job",
    "ready": "index ready",
    "counts": "counts",
    "list": "slowest first page",
    "newest": "the same, newest first",
    "memory": "extra memory",
}
WAITING = JobRecord("mail", args=b"\x90")
started: list[float] = []


@job
async def mail() -> None:
    started.append(time.monotonic())


def records(jobs: int) -> Iterator[tuple[str, JobRecord]]:
    """Yield jobs that were enqueued over the last hour, in the states in which a worker would have left them."""
    now = time.time()
    running = transitions.claim(WAITING, "former/1/1", transitions.Policy(keep=DAY), now)
    done = transitions.succeed(running, b"\xc0", now)
    failed = transitions.give_up(running, "ValueError", "Traceback (most recent call last):\n" * 10, now)
    mix = [WAITING] * 12 + [WAITING._replace(due=now + DAY)] * 2 + [done] * 5 + [failed]
    for number in range(jobs):
        record = mix[number % len(mix)] if number < jobs - RARE else WAITING._replace(name="rare")
        yield f"{number:022x}", changed(record, enqueued=now - 3_600 * (1 - number / jobs))


def jobs_to_run(jobs: int) -> int:
    """Return how many jobs the worker waits for. A small backlog has fewer than `RUN` that it can start."""
    waiting = (record for _, record in records(jobs) if record.name == "mail" and record.state == WAITING.state)
    due = (record for record in waiting if record.due == WAITING.due)
    return len(list(islice(due, RUN)))


async def fill(url: str, jobs: int) -> None:
    """Let clusterkit create its tables, and insert the jobs with their index."""
    async with Node("backlog", database=url) as node:
        await node.jobs.counts()
        assert node.database is not None
        times = TimeIndex(node.database)
        await times.is_usable(creates=True)
        await times.complete(inf)
    if url.startswith("sqlite"):
        db = sqlite3.connect(url.removeprefix("sqlite:///"))
        db.executescript("PRAGMA synchronous = OFF; PRAGMA cache_size = -500000")
        [(summary,)] = db.execute(SUMMARY)
    else:
        db = await servers.library("asyncpg").connect(url)
        await db.execute("SET search_path = clusterkit, public")
        summary = await db.fetchval(SUMMARY)
    counts: Counter[tuple[str, str, str]] = Counter()
    remaining, now, writer, pack = enumerate(records(jobs)), time.time(), os.urandom(8), Packer().pack
    while batch := list(islice(remaining, 20_000)):
        entries, rows = list[Any](), list[Any]()
        for number, (job_id, record) in batch:
            version, ttl = writer + number.to_bytes(6), transitions.ttl_of(record)
            entries.append((f"{PREFIX}{job_id}/".encode(), version, ttl and now + ttl, pack(dump(record))))
            rows.append(row_of(f"{job_id}/", version.hex(), record, now))
        counts.update(row.group for row in rows)
        by_time, _ = time_rows({f"{job_id}/": ("", record) for _, (job_id, record) in batch})
        for table, values in (
            ("clusterkit_entry", entries),
            ("clusterkit_job", rows),
            ("clusterkit_job_time", by_time),
        ):
            if isinstance(db, sqlite3.Connection):
                db.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(values[0]))})", values)
            else:
                await db.copy_records_to_table(table, records=values)
    version, _, *rest = unpackb(summary)
    summary = pack([version, list(counts.items()), *rest])
    if isinstance(db, sqlite3.Connection):
        with closing(db), db:
            db.execute("UPDATE clusterkit_job_summary SET value = ?", [summary])
    else:
        await db.execute("UPDATE clusterkit_job_summary SET value = $1", summary)
        await db.close()
    os.sync()  # or else the worker's first commit would wait for all this


async def restart(url: str, to_run: int) -> None:
    """Be the worker, and print the figures."""
    process = psutil.Process()
    before = peak = process.memory_info().rss
    began = time.monotonic()
    async with Node("backlog", database=url) as node:
        node.jobs.work(mail)
        figures = {"list": 0.0, "newest": 0.0}
        while len(started) < to_run or "ready" not in figures:
            await asyncio.sleep(0.01)
            if (mirror := node.jobs._dispatcher.mirror) is not None and mirror.is_synced:
                figures.setdefault("ready", time.monotonic() - began)
            peak = max(peak, process.memory_info().rss)
        await node.jobs.pause(mail)
        figures["first"] = started[0] - began
        began = time.monotonic()
        counts = await node.jobs.counts()
        figures["counts"] = time.monotonic() - began
        figures["jobs"] = sum(getattr(row, state) for row in counts for state in STATES)
        for order, name, state in product(("list", "newest"), (None, "mail", "rare"), (None, *STATES)):
            began = time.monotonic()
            await anext(node.jobs.list(name, state=state, newest_first=order == "newest"), None)
            figures[order] = max(figures[order], time.monotonic() - began)
        figures["memory"] = max(peak, process.memory_info().rss) - before
        print(json.dumps(figures), flush=True)


async def measure(storage: str, url: str, jobs: int) -> list[str]:
    async with AsyncExitStack() as stack:
        if url:
            await fill(url, jobs)
        else:
            nodes = [await stack.enter_async_context(Node("backlog", database="")) for _ in range(3)]
            await nodes[0].jobs._table.add_many(records(jobs))
        command = sys.executable, "-m", "benchmarks.job_backlog", "--restart", url, str(jobs_to_run(jobs))
        async with servers.process(*command, stdout=asyncio.subprocess.PIPE) as worker:
            figures = json.loads(await servers.read_line(worker))
            await worker.wait()
    if figures["jobs"] != jobs:
        sys.exit(f"{figures['jobs']:,} jobs were counted instead of {jobs:,}")
    cells = [report.figure(figures[name] * 1e3, "ms") for name in list(COLUMNS)[:-1]]
    return [f"{storage}, {jobs:,} jobs", *cells, report.figure(figures["memory"] / 1e6, "MB")]


def main() -> None:
    parser = report.parser(__doc__)
    parser.add_argument("--storage", choices=STORAGES, nargs="+", default=STORAGES)
    parser.add_argument(
        "--jobs", type=report.count, nargs="+", help="default: 10,000 and a million, or 100,000 on the ring"
    )
    parser.add_argument("--restart", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.restart is not None:
        url, to_run = options.restart
        asyncio.run(restart(url, int(to_run)))
        return
    if options.jobs and min(options.jobs) <= RARE:
        parser.error(f"--jobs must be more than {RARE}, because the worker does not run the last {RARE}")
    rows = []
    for storage in options.storage:
        for jobs in options.jobs or (10_000, 100_000 if storage == "ring" else 1_000_000):
            with ExitStack() as stack:
                folder = os.environ["CLUSTERKIT_LOCAL_DIR"] = stack.enter_context(tempfile.TemporaryDirectory())
                url = f"sqlite:///{folder}/jobs.db" if storage == "SQLite" else ""
                if storage == "PostgreSQL":
                    postgres = servers.postgres(durable=True)
                    url = stack.enter_context(postgres).new_database()
                rows.append(asyncio.run(measure(storage, url, jobs)))
    report.publish("job-backlog", report.markdown(["", *COLUMNS.values()], rows), options)


if __name__ == "__main__":
    main()
