"""The connections that disposable data shares with the rest, and the size of its table after a long transaction."""

import asyncio
import os
from contextlib import aclosing

import pytest

from clusterkit import Node, StoreError
from clusterkit.runtime import waking_time
from clusterkit.services.store.detached import DetachedStores
from clusterkit.services.store.disposable import postgres as statements
from clusterkit.services.store.disposable import sweeps
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.postgres import connections as postgres_connections
from clusterkit.services.store.sql.postgres.connections import PostgresConnection
from clusterkit.services.store.sql.url import parse_url
from tests.integration.store.disposable.test_postgres import connected
from tests.support.distant import Distant
from tests.support.nodes import QUICK
from tests.support.postgres import database_name

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("url", ["postgres"], indirect=True)]

LIMIT = 1_000_000
BLOCKED = "SELECT count(*) FROM pg_locks WHERE NOT granted"


async def without_polls(url):
    """Return a database that runs only the statements of the test, and its stores, which close it."""
    database = await open_database(parse_url(url), QUICK, "shop")
    return database, DetachedStores.without_member(database, QUICK)


async def test_a_read_after_a_quiet_minute_takes_one_round_trip(postgres, url, monkeypatch):
    clock = [waking_time()]
    monkeypatch.setattr(postgres_connections, "waking_time", lambda: clock[0])
    async with Distant(postgres.port, 0) as proxy:
        database, stores = await without_polls(url.replace(f":{postgres.port}/", f":{proxy.port}/"))
        async with aclosing(stores):
            pages = stores._disposable("pages", LIMIT)
            await pages.get("home")
            for _ in range(12):
                clock[0] += 5
                await database.identify()  # as the roster of a member does
            proxy.trips.clear()
            assert (await pages.get("home"), len(proxy.trips)) == (None, 1)


async def test_a_refused_statement_leaves_the_connection_open(postgres, url, monkeypatch):
    monkeypatch.setattr(postgres_connections, "_IDLE", 600)
    database, stores = await without_polls(url)
    async with aclosing(stores):
        postgres.sql("REVOKE ALL ON clusterkit_disposable FROM app", database_name(url))
        backend = await database.query("SELECT pg_backend_pid()")
        with pytest.raises(StoreError, match="store ddl"):
            await stores._disposable("pages", LIMIT).get("home")
        assert await database.query("SELECT pg_backend_pid()") == backend


async def test_a_cancelled_request_leaves_the_other_connections_open(url, monkeypatch):
    monkeypatch.setattr(postgres_connections, "_IDLE", 600)
    database, stores = await without_polls(url)
    async with aclosing(stores), connected(url) as other, other.transaction(), asyncio.timeout(60):
        await other.execute("LOCK clusterkit_disposable")
        reading = asyncio.create_task(stores._disposable("pages", LIMIT).get("home"))
        while not await other.fetchval(BLOCKED):
            await asyncio.sleep(0.02)
        backend = await database.query("SELECT pg_backend_pid()")
        reading.cancel()
        await asyncio.wait([reading])
        assert await database.query("SELECT pg_backend_pid()") == backend


async def test_statements_pass_while_all_places_of_durable_data_wait(group, url):
    async with Node(group, database=url, config=QUICK) as node, connected(url) as other, asyncio.timeout(60):
        async with other.transaction():
            await other.execute("SELECT pg_advisory_xact_lock(1)")
            waits = (node.database.execute("SELECT pg_advisory_xact_lock(1)", timeout=120) for _ in range(8))
            waiting = asyncio.gather(node.store("s").put("key", 1), *waits)
            while await other.fetchval(BLOCKED) < 3:
                await asyncio.sleep(0.02)
            pages = node.store._disposable("pages", LIMIT)
            assert sorted(await asyncio.gather(*(pages.increment("n") for _ in range(20)))) == [*range(1, 21)]
            assert await other.fetchval(BLOCKED) == 3
        await waiting


@pytest.mark.parametrize("length", [1_000, 10_000])  # the server keeps the longer values in a second file
async def test_the_table_shrinks_after_a_long_transaction_and_no_write_waits_for_that(group, url, monkeypatch, length):
    fetch, is_shrinking, may_shrink = PostgresConnection.fetch, asyncio.Event(), asyncio.Event()

    async def wait_as_for_the_lock(self, sql, *arguments):
        if sql.startswith("VACUUM") and "TRUNCATE false" not in sql:
            is_shrinking.set()
            await may_shrink.wait()
        return await fetch(self, sql, *arguments)

    monkeypatch.setattr(PostgresConnection, "fetch", wait_as_for_the_lock)
    monkeypatch.setattr(sweeps, "_WRITE_WAIT", 3_600)
    monkeypatch.setattr(statements, "_SWEEP_TIMEOUT", 3_600)
    async with Node(group, database=url, config=QUICK) as node, connected(url) as dump, asyncio.timeout(100):
        await dump.execute("ALTER TABLE clusterkit_disposable SET (autovacuum_enabled = false)")
        pages, hits = node.store._disposable("pages", LIMIT), node.store._disposable("hits", LIMIT // 10)
        await hits.put("kept", 1)

        async def turn_over(times):
            for _ in range(times * 10):
                await pages.put_many({os.urandom(8).hex(): os.urandom(length) for _ in range(LIMIT // length // 10)})
            return await dump.fetchval("SELECT pg_table_size('clusterkit_disposable')") / LIMIT

        await turn_over(1)
        assert not is_shrinking.is_set()
        async with dump.transaction(isolation="repeatable_read"):
            await dump.execute("SELECT count(*) FROM clusterkit_disposable")
            assert await turn_over(3) > 3
            await dump.execute("INSERT INTO clusterkit_disposable VALUES ('expired', 1, 1, 1, NULL, $1)", bytes(1_500))
        await is_shrinking.wait()
        await turn_over(1)
        may_shrink.set()
        while await turn_over(1) > 1.7:
            await asyncio.sleep(0.1)
        assert await hits.get("kept") == 1
