"""How a node finds its PostgreSQL server, and how many connections it has there."""

import asyncio
import gc
import socket
from contextlib import asynccontextmanager

import asyncpg
import pytest

from clusterkit import Node, NoQuorum, StoreError
from clusterkit.services.store.sql.dialect import NEWEST
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.postgres.connections import Connections
from clusterkit.services.store.sql.url import parse_url
from tests.support.nodes import QUICK
from tests.support.postgres import OUR_TABLES, database_name, run_postgres

pytestmark = pytest.mark.slow

BACKEND = "SELECT pg_backend_pid()"
REFUSED_AS_READ_ONLY = "DO $$ BEGIN SET TRANSACTION READ ONLY; DELETE FROM clusterkit_meta; END $$"


@asynccontextmanager
async def opened(url):
    database = await open_database(parse_url(url), QUICK)
    try:
        yield database
    finally:
        await database.aclose()


@asynccontextmanager
async def silent_host():
    """Yield the port of a server that accepts connections and never answers."""
    writers = []
    async with await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0) as server:
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            for writer in writers:
                writer.close()


async def test_a_silent_host_does_not_hide_the_next_one(postgres):
    async with silent_host() as port:
        url = postgres.new_database(options="?connect_timeout=2").replace("@", f"@127.0.0.1:{port},")
        async with Node("shop", database=url, config=QUICK) as node:
            await node.store("s").put("key", 1)
            assert await node.store("s").get("key") == 1


async def test_cancelling_at_any_step_of_connecting_logs_nothing(caplog):
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = parse_url(f"postgresql://ada@127.0.0.1:{server.getsockname()[1]}/shop")
        connections = Connections(url, 60, pytest.fail)
        for steps in range(20):
            attempt = asyncio.create_task(connections.use(pytest.fail))
            for _ in range(steps):
                await asyncio.sleep(0)
            attempt.cancel()
            with pytest.raises(asyncio.CancelledError):
                await attempt
        await connections.aclose()
    gc.collect()  # a future reports an exception that nobody retrieved when it is collected
    assert caplog.messages == []


async def test_an_abandoned_statement_is_cancelled_on_the_server(postgres):
    url = postgres.new_database(options="?connect_timeout=60")
    waiting = (
        f"SELECT count(*) FROM pg_stat_activity WHERE datname = '{database_name(url)}' AND wait_event_type = 'Lock'"
    )
    async with opened(url) as database:
        administrator = await asyncpg.connect(url.partition("?")[0], server_settings=OUR_TABLES)
        await administrator.execute("BEGIN; LOCK TABLE clusterkit_change, clusterkit_meta")
        try:
            for _ in range(8):
                with pytest.raises(NoQuorum):
                    await database.query(NEWEST, timeout=0.5)
                assert int(await asyncio.to_thread(postgres.sql, waiting)) <= 3
            async with asyncio.timeout(60):
                while await asyncio.to_thread(postgres.sql, waiting) != "0":
                    await asyncio.sleep(0.1)
        finally:
            await administrator.close()
        assert list(map(tuple, await database.query(NEWEST))) == [(0,)]


async def test_a_connection_is_reused_unless_it_was_idle_for_long(postgres, monkeypatch):
    async with opened(postgres.new_database()) as database:
        monkeypatch.setattr("clusterkit.services.store.sql.postgres.connections._IDLE", 600)
        first = await database.query(BACKEND)
        assert await database.query(BACKEND) == first
        monkeypatch.setattr("clusterkit.services.store.sql.postgres.connections._IDLE", 0.05)
        await asyncio.sleep(0.1)
        assert await database.query(BACKEND) != first


@pytest.mark.parametrize(("options", "name"), [("", "clusterkit"), ("?application_name=shop", "shop")])
async def test_the_connections_have_a_name(postgres, options, name):
    async with opened(postgres.new_database(options=options)) as database:
        [(found,)] = await database.query("SHOW application_name")
    assert found == name


async def test_a_missing_socket_is_waited_for_and_a_missing_certificate_is_not(tmp_path):
    with run_postgres() as server:
        url = server.new_database()
        with pytest.raises(StoreError, match="^cannot use database"):
            await open_database(parse_url(f"{url}?sslmode=verify-full&sslrootcert={tmp_path}/missing.pem"), QUICK)
        async with opened(
            f"postgresql://app@/{database_name(url)}?host={server.folder}&port={server.port}"
        ) as database:
            await asyncio.to_thread(server.stop)
            with pytest.raises(NoQuorum):
                await database.query(NEWEST, timeout=0.3)
            waiting = asyncio.create_task(database.query(NEWEST, timeout=120))
            await asyncio.to_thread(server.start)
            assert list(map(tuple, await waiting)) == [(0,)]


async def test_a_read_only_database_is_named_as_the_cause(postgres):
    async with opened(postgres.new_database()) as database:
        with pytest.raises(NoQuorum, match="accepts no writes, because it is read-only"):
            await database.query(REFUSED_AS_READ_ONLY, timeout=2)
