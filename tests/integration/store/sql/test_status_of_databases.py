"""``clusterkit status`` follows whether a database can be written, and never counts its keys."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from clusterkit import Node, NoQuorum, StoreError
from clusterkit.cli.commands.store import show_status
from clusterkit.node.admin import stores
from clusterkit.node.admin.client import AdminClient
from clusterkit.node.admin.status import access_rows as status_access
from clusterkit.services.store.sql import backend
from clusterkit.services.store.sql import dialect as sql
from tests.conftest import COOKIE, QUICK
from tests.integration.cli.test_status import look, row, states
from tests.support.postgres import database_name

REFUSE = {
    "sqlite": """CREATE TRIGGER refuse AFTER INSERT ON clusterkit_change WHEN length(new.value) > {size}
        BEGIN SELECT json_extract('{{}}', 'no space'); END""",
    "postgresql": """CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN RAISE disk_full USING MESSAGE = 'no space'; END $$;
        CREATE TRIGGER refuse AFTER INSERT ON clusterkit_change FOR EACH ROW WHEN (length(new.value) > {size})
        EXECUTE FUNCTION refuse()""",
}
ALLOW = {"sqlite": "DROP TRIGGER refuse", "postgresql": "DROP FUNCTION refuse CASCADE"}


@pytest.fixture
async def node(database, monkeypatch):
    monkeypatch.setattr(status_access, "_WRITE_WAIT", 30.0)
    monkeypatch.setattr("clusterkit.node.admin.server._BACKEND_WAIT", 30.0)
    monkeypatch.setattr("clusterkit.node.admin.status.health._MEMBER_TIMEOUT", 30.0)
    monkeypatch.setattr("clusterkit.node.admin.status.health._ALL", 30.0)
    async with Node("shop", database=database.url, cookie=COOKIE, config=replace(QUICK, watchdog=60.0)) as opened:
        yield opened


@pytest.fixture
def administer(database, request):
    def run(statements, **fields):
        statement = statements[database.kind].format(**fields)
        if database.kind == "postgresql":
            request.getfixturevalue("postgres").sql(statement, database_name(database.url))
        else:
            with closing(sqlite3.connect(database.url.removeprefix("sqlite:///"), timeout=30)) as db:
                db.execute(statement)

    return lambda statements, **fields: asyncio.to_thread(run, statements, **fields)


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.02)


async def test_an_idle_node_fails_while_it_could_not_write(node, administer):
    assert set(states(await look(node)).values()) == {"ok"}
    await administer(REFUSE, size=0)
    report = await look(node)
    assert (report["well"], states(report)["database"], states(report)["stores"]) == (False, "fail", "warn")
    assert "no space" in row(report, "database")["problems"][0]["what"]
    await administer(ALLOW)
    assert set(states(await look(node)).values()) == {"ok"}
    assert await node.store.names() == []


async def test_small_writes_do_not_hide_that_large_ones_fail_and_readiness_returns_by_itself(node, administer):
    await administer(REFUSE, size=50_000)
    with pytest.raises(StoreError, match="no space"):
        await node.store("s").put("large", bytes(60_000))
    await until(lambda: "no space" in node.why_not_ready)
    await node.store("s").put("small", 1)
    assert not (await look(node))["well"]
    await administer(ALLOW)
    await until(lambda: node.ready)


async def test_a_write_with_too_short_a_timeout_fails_only_itself(node):
    with pytest.raises(NoQuorum):
        await node.store.find("s", None, 1e-6).put("key", 1)
    assert node.ready
    assert (await look(node))["well"]


async def test_status_counts_no_keys(node, monkeypatch):
    await node.store("s").put("key", 1)
    statements, query = [], node.database.query

    def noting(statement, *arguments, **options):
        statements.append(statement)
        return query(statement, *arguments, **options)

    monkeypatch.setattr(node.database, "query", noting)
    assert states(await look(node))["stores"] == "ok"
    assert sql.COUNT not in statements


async def test_store_status_counts_in_steps_and_says_when_its_time_ran_out(node, monkeypatch):
    monkeypatch.setattr(backend, "_COUNT_STEP", 5)
    await node.store("s").put_many(dict.fromkeys(map(str, range(20)), 1))
    await node.store("t").put_many(dict.fromkeys("abc", 1))
    assert ((await node.store("s").status()).keys, (await node.store.status()).keys) == (20, 23)
    async with AdminClient("127.0.0.1", node.id.port, cookie=COOKIE) as client:
        assert show_status(await client.call("store", "status", timeout=30)).startswith("23 keys in 1 partition\n")
        monkeypatch.setattr(stores, "_COUNTING", 0.0)
        status = await client.call("store", "status", timeout=30)
    assert (status["can_stop"], status["unavailable"]) == (True, 0)
    assert show_status(status).startswith("at least 0 keys")
