"""A whole Django site on clusterkit, and on Redis with Celery or Dramatiq.

    python -m benchmarks.whole_site                                        # all rows
    python -m benchmarks.whole_site --only usual sets slow-disk distant    # the main ones
    python -m benchmarks.whole_site --against REVISION                     # also with the clusterkit of a git revision

`shop` is the site. Every response, job, message and hit is checked. The temporary folder must be on a real disk.
"""

import asyncio
import os
import sqlite3
import tempfile
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import report, revisions, servers
from benchmarks.side_by_side import Turns, table_of, take_turns
from benchmarks.whole_site.deployment import Deployment, Mix
from benchmarks.whole_site.hindrances import distant, slow_sync

IDLE = 15.0  # seconds
OURS = "clusterkit"
CELERY, DRAMATIQ, SYNCED = "Redis with Celery", "Redis with Dramatiq", "synced Redis with Celery"
DISPOSABLE, UNSYNCED = {"disposable": True}, {"fsync": False}
DETAILS = {
    "median": "median response time",
    "slow": "99th percentile of the response time",
    "request": "processor time per request, all processes",
    "enqueue": "time of an enqueue",
    "job": "the job worker's processor time per job",
    "delay": "time from enqueue to start",
}


class Setup(NamedTuple):
    """How the sites of some rows are deployed. The mixes are by the labels of those rows."""

    mixes: dict[str, Mix]
    rivals: tuple[str, ...] = (CELERY,)
    web_workers: int = 2
    options: Mapping[str, bool] = DISPOSABLE
    """Of the cache and the rate limits."""
    sync_delay: float = 0.0
    round_trip: float = 0.0


SETUPS = {
    "usual": Setup({"the usual site": Mix()}, (CELERY, DRAMATIQ, SYNCED)),
    "mixes": Setup({"a `group_send` in each request": Mix(message_every=1), "a job in each request": Mix(job_every=1)}),
    "sets": Setup({"three `set` in each request, no jobs": Mix(set_every=1, sets=3, job_every=0)}),
    "synced": Setup({"cache and rate limits synced too": Mix()}, (CELERY, SYNCED), options={}),
    "unsynced": Setup({"`fsync=False` instead of `disposable`": Mix()}, options=UNSYNCED),
    "eight": Setup({"eight web workers": Mix()}, web_workers=8),
    "slow-disk": Setup({"a sync takes 5 ms": Mix()}, (CELERY, SYNCED), sync_delay=0.005),
    "distant": Setup({"PostgreSQL or Redis 1 ms away": Mix()}, round_trip=0.001),
}


async def deploy(stack: AsyncExitStack, name: str, tree: Path, setup: Setup, postgres: Any) -> Deployment:
    """Start the site of one contestant, with its server."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    environment = slow_sync(folder, setup.sync_delay) if setup.sync_delay else {}
    site = Deployment(folder, stack)

    async def reach(port: int) -> int:
        return await stack.enter_async_context(distant(port, setup.round_trip)) if setup.round_trip else port

    if name in setup.rivals:
        redis = await stack.enter_async_context(servers.redis(durable=name == SYNCED, variables=environment))
        site.pids["server"] = redis.pid
        queue, url = name.rsplit(maxsplit=1)[-1], f"redis://127.0.0.1:{await reach(redis.port)}"
    elif setup.round_trip:
        queue, url = OURS, postgres.new_database(await reach(postgres.port), "?sslmode=disable")
    else:
        queue, url = OURS, f"sqlite:///{folder}/shop.db"
    places = (tree / "clusterkit" / layer / "store/disposable" for layer in ("services", ""))
    is_too_old = setup.options == DISPOSABLE and not any(map(Path.is_dir, places))
    await site.start((queue, url, UNSYNCED if is_too_old else setup.options), setup.web_workers, tree, environment)
    return site


async def details(turns: Turns, sites: dict[str, Deployment]) -> str:
    """Return the table of times, and of what the sites use when they are idle."""
    rows = [
        [label, *(report.figure(turns.of(field).median(name), "ms") for name in sites)]
        for field, label in DETAILS.items()
    ]
    await asyncio.sleep(3)
    used, began = [site.processor_time() for site in sites.values()], time.perf_counter()
    await asyncio.sleep(IDLE)
    taken = time.perf_counter() - began
    idle = [(site.processor_time() - before) / taken for site, before in zip(sites.values(), used, strict=True)]
    rows.append(["processor use when idle, of one core", *(report.figure(100 * share, "%") for share in idle)])
    rows.append(["memory", *(report.figure(site.memory() / 1e6, "MB") for site in sites.values())])
    return report.markdown(["the usual site", *sites], rows)


async def measure(setups: list[str], trees: dict[str, Path], postgres: Any, rounds: int, seconds: float) -> str:
    rows: list[list[str]] = []
    tables = []
    for key in setups:
        setup = SETUPS[key]
        async with AsyncExitStack() as stack:
            names = [*reversed(trees), *setup.rivals]  # ours is next to both a revision and the first rival
            sites = {name: await deploy(stack, name, trees.get(name, report.ROOT), setup, postgres) for name in names}
            for label, mix in setup.mixes.items():
                turns = await take_turns({name: partial(site.turn, mix, seconds) for name, site in sites.items()}, rounds)  # fmt: skip
                rivals = (name for name in names if name != OURS)
                rows += ([f"{label}, against {rival}", *turns.of("rate").cells(OURS, rival)] for rival in rivals)
                if key == "usual":
                    tables.append(await details(turns, {name: sites[name] for name in sites if name != SYNCED}))
            for site in sites.values():
                await site.check()
    return "\n\n".join([table_of("requests per second", rows), *tables])


def sync_time() -> float:
    """Return the median seconds of a sync in the temporary folder."""
    times = []
    with tempfile.TemporaryFile() as file:
        for _ in range(101):
            began = time.perf_counter()
            os.pwrite(file.fileno(), bytes(4_096), 0)
            os.fsync(file)
            times.append(time.perf_counter() - began)
    return sorted(times)[50]


def main() -> None:
    parser = report.parser(__doc__, rounds=9, seconds=1.0)
    parser.add_argument("--only", nargs="+", choices=SETUPS, default=[*SETUPS], help="the set-ups to measure")
    parser.add_argument("--against", metavar="REVISION", help="a git revision to compare this tree with")
    options = parser.parse_args()
    versions = servers.require("Django", "gunicorn", "limits", "channels", "redis-server", "redis", "hiredis")
    versions += servers.require("django-redis", "channels-redis", "celery", "dramatiq")
    versions.append(f"SQLite {sqlite3.sqlite_version}")
    if "slow-disk" in options.only:
        servers.require("cc")
    with ExitStack() as stack:
        trees, server = {OURS: report.ROOT}, None
        if options.against:
            trees[f"clusterkit {options.against}"] = stack.enter_context(revisions.checkout(options.against))
        if "distant" in options.only:
            server = stack.enter_context(servers.postgres(durable=True))
            versions.append(f"PostgreSQL {server.sql('SHOW server_version').split()[0]}")
        versions.append(f"a sync of the disk takes {report.figure(1_000 * sync_time(), 'ms')}")
        table = asyncio.run(measure(options.only, trees, server, options.rounds, options.seconds))
    report.publish("whole-site", table, options, versions)


if __name__ == "__main__":
    main()
