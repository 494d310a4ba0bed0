"""Applications that are killed between their commit and anything after it. Exactly the committed jobs run."""

import asyncio
import os
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from clusterkit import Node, job
from tests.integration.jobs.transactions.connections import ASYNC, BLOCKING
from tests.integration.jobs.transactions.django_project import Project, django_settings
from tests.support.marks import long
from tests.support.nodes import QUICK, eventually
from tests.support.pages import ROOT
from tests.support.postgres import database_name

pytestmark = pytest.mark.slow

FEW, MANY = 20, 1_000  # kills
KINDS = *BLOCKING, *ASYNC
SHIPPED = []


@job(keep_result=0.001)
async def ship(number: int) -> None:
    SHIPPED.append(number)


async def kill_applications(kind, url, count, environment=os.environ):
    command = sys.executable, Path(__file__).with_name("killed_application.py"), kind, url, str(count)
    path = os.pathsep.join([str(ROOT), environment.get("PYTHONPATH", "")])
    process = await asyncio.create_subprocess_exec(*command, env={**environment, "PYTHONPATH": path})
    assert await process.wait() == 0


def numbers(connection, table):
    return [row[0] for row in connection.execute(f"SELECT * FROM {table} ORDER BY 1").fetchall()]


async def check(node, connection, table, count):
    await eventually(lambda: not numbers(connection, table))
    while any(row.waiting or row.running for row in await node.jobs.counts()):
        await asyncio.sleep(0.05)
    assert sorted(SHIPPED) == numbers(connection, "orders")
    assert count // 5 < len(SHIPPED) < count * 4 // 5


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("kind", "kills"),
    [*((kind, FEW) for kind in ("psycopg", "asyncpg", "sqlalchemy-session")), *(long(kind, MANY) for kind in KINDS)],
)
async def test_a_driver(kind, kills, url, postgres):
    SHIPPED.clear()
    by_socket = f"postgresql://app@/{database_name(url)}?host={postgres.folder}&port={postgres.port}"  # no password
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE orders (number integer)")
        async with Node("shop", database=url, config=QUICK) as node:
            node.jobs.work(ship)
            await kill_applications(kind, by_socket, kills)
            await check(node, connection, "clusterkit.clusterkit_outbox", kills)


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("vendor", "kills"), [("sqlite", FEW), long("sqlite", MANY), long("postgresql", MANY)])
async def test_django(vendor, kills, url, tmp_path):
    SHIPPED.clear()
    site = tmp_path / "site.db"
    queue = f"sqlite:///{tmp_path}/jobs.db"
    async with Project(tmp_path, queue, default=django_settings(url if vendor == "postgresql" else site)) as project:
        await project.run("migrate")
        await project.start("clusterkit_worker")
        connecting = (
            psycopg.connect(url, autocommit=True) if vendor == "postgresql" else sqlite3.connect(site, timeout=60)
        )
        with closing(connecting) as connection:
            connection.execute("CREATE TABLE orders (number integer)")
            async with Node("shop", database=queue, config=QUICK) as node:
                node.jobs.work(ship)
                await kill_applications("django", "", kills, project.environment)
                await check(node, connection, "clusterkit_django_outbox", kills)
