"""The cache and the rate limits against each library's Redis back end: ``python -m benchmarks.redis_backends``.

Four worker processes run both contestants, which take turns. Synced writes are compared with a Redis that has
``appendfsync always``, and all else with one that keeps nothing on disk. Both are reached through hiredis over loopback
TCP. The cache is compared with Django's own Redis back end and with django-redis. ``--memory`` replaces SQLite by
the members' memory.
"""

import argparse
import asyncio
import fcntl
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, pairwise
from typing import Any

import msgpack

import clusterkit.sync
from benchmarks import report, servers
from benchmarks.servers import library
from benchmarks.side_by_side import Turns, table_of, take_turns

WORKERS = 4
OURS, REDIS, BARE = "clusterkit", "Redis", "its bare statements"
CACHES = {"Django's `RedisCache`": "django.core.cache.backends.redis", "django-redis": "django_redis.cache"}
MODES = ("`fsync=False`", "synced")
VALUES = {f"key{number}": {"user": number, "text": "x" * 200} for number in range(100)}
GET, GET_MANY, HIT = "Django cache `get`", "Django cache `get_many`, 100 keys", "limits `hit`"
SET, INCR, INCREMENT = "Django cache `set`", "Django cache `incr`", "`sync.Store.increment`"
CONTENDED_TURN = 10  # times as long as other turns, so that a starved call shows
Step = Callable[[], object]


def limiter_steps(uri: str, mode: str) -> dict[str, Step]:
    """Return the operation of a storage for rate limits, by its label."""
    limiter = library("limits.strategies").FixedWindowRateLimiter(library("limits.storage").storage_from_string(uri))
    return {f"{HIT}, {mode}": partial(limiter.hit, library("limits").parse("1000000000/minute"), "user")}


def cache_steps(cache: Any, mode: str) -> dict[str, Step]:
    """Return the operations of a cache, by their labels."""
    cache.set_many(VALUES | {"count": 0}, None)
    return {
        f"{SET}, {mode}": partial(cache.set, "key", VALUES["key1"]),
        f"{INCR}, {mode}": partial(cache.incr, "count"),
    } | ({} if mode == "synced" else {GET: partial(cache.get, "key1"), GET_MANY: partial(cache.get_many, VALUES)})


def bare_increment(path: str) -> Step:
    """Return a function that runs the statements of a synced increment on a database of its own."""
    clusterkit.sync.Node("bare", database=f"sqlite:///{path}").open().close()
    db, lock, numbers = sqlite3.connect(path, isolation_level=None), os.open(f"{path}-lock", os.O_RDWR), count()
    db.execute("PRAGMA synchronous = FULL")

    def increment() -> None:
        fcntl.flock(lock, fcntl.LOCK_EX)
        row = db.execute("SELECT value FROM clusterkit_entry WHERE key = ?", (b"count",)).fetchone()
        change = (
            time.time(),
            b"count",
            next(numbers).to_bytes(14),
            msgpack.packb(msgpack.unpackb(row[0]) + 1 if row else 1),
        )
        db.execute("INSERT INTO clusterkit_change VALUES (NULL, ?, ?, ?, NULL, 0, ?)", change)
        fcntl.flock(lock, fcntl.LOCK_UN)

    return increment


def work(options: argparse.Namespace) -> None:
    """Be one worker: repeat the operation that each line of the input names, and print how long each call took."""
    library("django.conf").settings.configure()
    library("clusterkit.contrib.limits")
    node = clusterkit.sync.Node("bench").open()
    steps: dict[str, dict[str, Any]] = {side: {} for side in (OURS, REDIS, BARE, *CACHES)}
    for mode, url in zip(MODES, options.urls, strict=True):
        cache = library("clusterkit.contrib.django").Cache("bench", {"OPTIONS": {"fsync": mode == "synced"}})
        steps[OURS] |= cache_steps(cache, mode) | limiter_steps(f"clusterkit://bench?fsync={mode == 'synced'}", mode)
        steps[REDIS] |= limiter_steps(url, mode)
        for name, module in CACHES.items():
            steps[name] |= cache_steps(library(module).RedisCache(url, {"KEY_PREFIX": module}), mode)
    if options.worker == 0:
        steps[OURS][INCREMENT] = partial(node.store("counters").increment, "count")
        steps[BARE][INCREMENT] = bare_increment(f"{options.folder}/bare.db")
    print("ready", flush=True)
    for line in sys.stdin:
        side, label, seconds = json.loads(line)
        step, times = steps[side][label], [time.perf_counter()]
        while times[-1] < times[0] + seconds:
            step()
            times.append(time.perf_counter())
        durations = sorted((later - earlier for earlier, later in pairwise(times)), reverse=True)
        slowest = [round(duration * 1_000, 3) for duration in durations[:2_000]]
        print(json.dumps([len(durations), times[-1] - times[0], slowest]), flush=True)


async def turn(workers: list[asyncio.subprocess.Process], side: str, label: str, seconds: float) -> dict[str, float]:
    """Let some workers repeat an operation. Return the calls per second, and the times of the slowest calls in ms."""
    counts, lengths, slowest = zip(*await servers.ask_all(workers, [side, label, seconds]), strict=True)
    times = sorted((duration for durations in slowest for duration in durations), reverse=True)
    return {"rate": sum(counts) / max(lengths), "99 %": times[sum(counts) // 100], "slowest": times[0]}


async def tables(workers: list[asyncio.subprocess.Process], options: argparse.Namespace) -> str:
    """Measure one caller, and then all workers on one key."""

    def rivals_of(label: str) -> list[str]:
        return [BARE] if label == INCREMENT else [REDIS] if label.startswith(HIT) else list(CACHES)

    async def measure(callers: list[Any], labels: list[str], seconds: float, rounds: int) -> tuple[list[str], Turns]:
        labels = [label for label in labels if options.only in label]
        turns = {
            (label, side): partial(turn, callers, side, label, seconds)
            for label in labels
            for side in (OURS, *rivals_of(label))
        }
        return labels, await take_turns(turns, rounds)

    labels = [GET, GET_MANY, *(f"{step}, {mode}" for mode in MODES for step in (HIT, SET, INCR)), INCREMENT]
    labels, turns = await measure(workers[:1], labels, options.seconds, options.rounds)
    alone = [
        [f"{label}, against {rival}", *turns.of("rate").cells((label, OURS), (label, rival))]
        for label in labels
        for rival in rivals_of(label)
    ]
    labels, rounds = [f"{HIT}, {mode}" for mode in MODES], -(-options.rounds // CONTENDED_TURN)
    labels, turns = await measure(workers, labels, options.seconds * CONTENDED_TURN, rounds)
    together = []
    for label in labels:
        pair = (label, OURS), (label, REDIS)
        together += [
            [f"{label}: per second", *turns.of("rate").cells(*pair)],
            [f"{label}: the slowest 1 % take over", *turns.of("99 %").cells(*pair, "ms", is_time=True)],
            [f"{label}: the slowest call", *turns.of("slowest").cells(*pair, "ms", is_time=True)],
        ]
    contended = report.markdown(["four processes, one key", OURS, REDIS, "ratio"], together)
    return f"{table_of('per second, one caller', alone)}\n\n{contended}"


async def compare(options: argparse.Namespace) -> str:
    """Start both Redis servers and the workers, and return the tables."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        ports = [(await stack.enter_async_context(servers.redis(durable=mode == "synced"))).port for mode in MODES]
        environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": f"{folder}/local"}
        environment["CLUSTERKIT_DATABASE"] = f"sqlite:///{folder}/bench.db"
        if options.memory:
            del environment["CLUSTERKIT_DATABASE"]
        urls = [f"redis://127.0.0.1:{port}" for port in ports]
        command = [sys.executable, "-m", "benchmarks.redis_backends", f"--folder={folder}", "--urls", *urls]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": environment}
        workers = []
        for number in range(WORKERS):
            workers.append(await stack.enter_async_context(servers.process(*command, f"--worker={number}", **pipes)))
            await servers.read_line(workers[-1])
        await asyncio.sleep(7 if options.memory else 1)  # replicas move to new members after five seconds
        return await tables(workers, options)


def main() -> None:
    parser = report.parser(__doc__, rounds=41, seconds=0.05)
    parser.add_argument("--memory", action="store_true", help="keep the stores in memory instead of SQLite")
    parser.add_argument("--only", default="", help="measure only the rows whose label contains this")
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    parser.add_argument("--urls", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker is not None:
        work(options)
        return
    rivals = servers.require("redis-server", "redis", "hiredis", "Django", "django-redis", "limits")
    report.publish("back-ends", asyncio.run(compare(options)), options, rivals)


if __name__ == "__main__":
    main()
