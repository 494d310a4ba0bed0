"""A busy Django site loses no row of its own SQLite database, or of ours, while its workers fork, restart and are killed."""

import asyncio
import os
import signal
import sqlite3
from contextlib import closing, suppress
from itertools import count

import httpx
import psutil
import pytest

from clusterkit import Node
from tests.integration.support.web_servers import TIMEOUT, serve
from tests.support.nodes import eventually
from tests.support.pages import ROOT

TABLES = ("orders", "invoices", "receipts")


class Customers:
    """Place orders without a pause, and note the ones that were acknowledged."""

    def __init__(self, url):
        self.url = url
        self.acknowledged = {}  # the worker of each order
        self.errors = []
        self._numbers = count()

    async def order(self):
        limits = httpx.Limits(max_keepalive_connections=0)
        async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT, limits=limits) as client:
            for number in self._numbers:
                with suppress(httpx.TransportError):  # its worker has ended
                    response = await client.get(f"{self.url}/order/{number}")
                    if response.is_success:
                        self.acknowledged[number] = int(response.text)
                    else:
                        self.errors.append(response.status_code)

    async def served_by_two(self, *, but):
        """Wait until two other workers have each taken some orders."""

        def busy():
            pids = list(self.acknowledged.values())
            return [pid for pid in dict.fromkeys(pids) if pid not in but and pids.count(pid) >= 15]

        await eventually(lambda: len(busy()) == 2 or self.errors, TIMEOUT)
        return busy()


def rows(path, query):
    with closing(sqlite3.connect(path, timeout=60)) as db:
        return [value for (value,) in db.execute(query)]


@pytest.mark.slow
@pytest.mark.usefixtures("group")
@pytest.mark.timeout(600)
async def test_every_acknowledged_row_survives_load_and_restarts(tmp_path, monkeypatch):
    monkeypatch.setenv("SITE_FOLDER", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    site, cluster = tmp_path / "site.db", tmp_path / "cluster.db"
    with closing(sqlite3.connect(site)) as db:
        db.execute("PRAGMA journal_mode = WAL")
        for table in TABLES:
            db.execute(f"CREATE TABLE {table} (number INTEGER PRIMARY KEY, text)")

    async def has_written(table, worker):
        """Wait until a job of an order that a worker took is done, so that its end comes in the middle of the work."""
        orders = {number for number, pid in customers.acknowledged.items() if pid == worker}
        await eventually(lambda: orders & set(rows(site, f"SELECT number FROM {table}")), TIMEOUT)

    options = ("--workers", "2", "--threads", "3", "--timeout", "300", "--bind", "127.0.0.1:0")
    async with serve("gunicorn", *options, "tests.integration.contrib.busy_site") as server:
        customers = Customers(server.url)
        async with asyncio.TaskGroup() as tasks:
            load = [tasks.create_task(customers.order()) for _ in range(8)]
            ended = []
            for how in (signal.SIGKILL, signal.SIGTERM):
                oldest, _ = await customers.served_by_two(but=ended)
                await has_written("invoices", oldest)
                ended.append(oldest)
                os.kill(oldest, how)
            workers = await customers.served_by_two(but=ended)
            for task in load:
                task.cancel()
        orders = set(customers.acknowledged)
        async with Node("shop", database=f"sqlite:///{cluster}") as node:
            for name in (f"{kind}-{number}" for number in orders for kind in ("invoice", "receipt")):
                await node.jobs.handle(name).result(TIMEOUT)
        family = psutil.Process(workers[0]).parent().children(recursive=True)
    await eventually(lambda: not any(map(is_running, family)), TIMEOUT)  # all were killed, and none has checkpointed

    assert customers.errors == []
    assert [rows(path, "PRAGMA integrity_check") for path in (site, cluster)] == [["ok"], ["ok"]]
    for table in TABLES:
        assert orders - set(rows(site, f"SELECT number FROM {table}")) == set(), table
    async with Node("shop", database=f"sqlite:///{cluster}") as node:
        cached = {key async for key, _ in node.store("django.cache").items()}
    assert {f":1:{kind}-{number}" for number in orders for kind in ("order", "invoice")} - cached == set()


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False
