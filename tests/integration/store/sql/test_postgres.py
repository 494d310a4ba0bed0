"""PostgreSQL under restarts and lost connections, and what its errors may say."""

import asyncio
import logging
import traceback
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import asyncpg
import pytest
import trustme

from clusterkit import Conflict, Node, NoQuorum, StoreError, Synced
from clusterkit.services.store.sql.postgres.connections import PostgresConnection
from tests.integration.store.sql.test_sqlite import check_sample
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import OUR_TABLES, PASSWORD, database_name

pytestmark = pytest.mark.slow


class Wire:
    """Stands between a node and the server, and breaks the connection of the next commit."""

    def __init__(self, port):
        self.port = port
        self.fault = None  # "lose the answer", "hold the commit" or "silence"
        self.release = asyncio.Event()
        self.is_answered = False  # a commit whose client is gone
        self.tasks = set()

    async def serve(self, reader, writer):
        self.tasks.add(asyncio.current_task())
        try:
            from_server, to_server = await asyncio.open_connection("127.0.0.1", self.port)
        except OSError, asyncio.CancelledError:  # Python 3.11 reports a cancelled handler as an error
            writer.close()
            return
        answers = asyncio.create_task(self.forward(from_server, writer))
        with suppress(OSError, asyncio.CancelledError):
            while data := await reader.read(1 << 20):
                if self.fault and b"trigger" in data and b"payload" in data:
                    fault, self.fault = self.fault, None
                    answers.cancel()
                    await asyncio.wait([answers])
                    if fault != "silence":
                        writer.close()
                    if fault == "hold the commit":
                        await self.release.wait()
                    to_server.write(data)
                    await from_server.read(1 << 20)
                    self.is_answered = True
                else:
                    to_server.write(data)
        answers.cancel()
        writer.close()
        to_server.close()

    async def forward(self, reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                writer.write(data)
        writer.close()


@asynccontextmanager
async def wired(postgres):
    wire = Wire(postgres.port)
    async with await asyncio.start_server(wire.serve, "127.0.0.1", 0) as server:
        url = postgres.new_database(server.sockets[0].getsockname()[1], "?sslmode=disable")
        try:
            async with Node("shop", database=url, config=QUICK) as node:
                yield node, wire
        finally:
            for task in wire.tasks:
                task.cancel()
            await asyncio.wait(wire.tasks)


async def test_a_write_whose_answer_is_lost_happens_once(postgres):
    async with wired(postgres) as (node, wire):
        wire.fault = "lose the answer"
        assert await node.store("s").update("trigger", lambda text: (text or "") + "payload") == "payload"
        assert wire.fault is None
        assert await node.store("s").get("trigger") == "payload"


async def test_a_write_without_an_answer_may_have_happened_and_can_be_repeated(postgres):
    async with wired(postgres) as (node, wire):
        wire.fault = "silence"
        with pytest.raises(NoQuorum) as unknown:
            await node.store.find("s", None, 2.0).put("trigger", "payload")
        assert unknown.value.executed == "maybe"
        await eventually(lambda: wire.is_answered)
        await node.store("s").put("trigger", "later")
        await node.store("s").put("trigger", "payload", retry=unknown.value)
        assert await node.store("s").get("trigger") == "later"


async def test_a_commit_that_arrives_after_its_write_was_refused_does_nothing(postgres):
    async with wired(postgres) as (node, wire):
        wire.fault = "hold the commit"
        store = node.store("s")
        first = asyncio.create_task(store.put("trigger", "payload", version=""))
        await eventually(lambda: wire.fault is None)
        first.cancel()  # so that it is not tried again, as if another write had made it a conflict
        await store.put("trigger", "other")
        await store.delete("trigger")
        wire.release.set()
        await eventually(lambda: wire.is_answered)
        assert await store.get("trigger") is None


@pytest.mark.parametrize("kind", ["postgresql", "pgbouncer"])
async def test_writes_and_watches_continue_after_a_restart(postgres, make_storage, kind):
    one, two = await make_storage(kind).start(2)
    async with two.store("s").watch() as changes, asyncio.timeout(120):
        await one.store("s").put("key", 1)
        await asyncio.to_thread(postgres.stop, "immediate")
        try:
            pool = one.store.backend.database._dialect._connections
            await eventually(lambda: all(each.raw.is_closed() for each in pool._idle))
            with pytest.raises(NoQuorum, match="postgresql://app@127.0.0.1") as refused:
                await one.store.find("s", None, 0.3).put("refused", 1, version="")
            assert refused.value.executed == "no"
            waiting = asyncio.create_task(one.store("s").update("key", lambda value: value + 1))
        finally:
            await asyncio.to_thread(postgres.start)
        assert await waiting == 2
        assert await anext(changes) == Synced()
        assert [(await anext(changes)).value for _ in range(2)] == [1, 2]
    assert await two.store("s").get("refused") is None


async def test_writes_and_watches_work_over_verified_tls(make_storage):
    one, two = await make_storage("tls").start(2)
    async with two.store("s").watch() as changes, asyncio.timeout(120):
        assert await anext(changes) == Synced()
        await one.store("s").put("key", 1)
        assert (await anext(changes)).value == 1


async def test_a_foreign_lock_delays_writes_but_not_reads(make_storage):
    storage = make_storage("postgresql")
    [node] = await storage.start()
    connection = await asyncpg.connect(storage.url, server_settings=OUR_TABLES)

    async def next_attempts(after=frozenset()):
        """Return the transactions that wait for the lock, once there are some and all earlier ones have ended."""
        blocked = "SELECT virtualtransaction FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        async with asyncio.timeout(60):
            while True:
                attempts = {row[0] for row in await connection.fetch(blocked)}
                if attempts and attempts.isdisjoint(after):
                    return attempts
                await asyncio.sleep(0.02)

    async with connection.transaction():
        await connection.execute("LOCK TABLE clusterkit_meta IN EXCLUSIVE MODE")
        waiting = asyncio.create_task(node.store("s").put("key", 1, version=""))
        first = await next_attempts()
        await next_attempts(after=first)  # the server has given the first one up
        assert (await node.store("s").get("key"), waiting.done()) == (None, False)
    await connection.close()
    assert await waiting == (await node.store("s").item("key")).version


@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
async def test_a_stricter_default_isolation_changes_nothing(postgres, make_storage, level):
    storage = make_storage("postgresql")
    postgres.sql(f"ALTER DATABASE {database_name(storage.url)} SET default_transaction_isolation = '{level}'")

    async def count(store):
        for _ in range(30):
            with suppress(Conflict):
                await store.update("count", lambda value: (value or 0) + 1)
                counted.append(1)

    counted = []
    await asyncio.gather(*(count(node.store("s")) for node in await storage.start(3)))
    assert await storage.nodes[0].store("s").get("count") == len(counted) > 60


async def test_no_error_or_log_has_the_password(postgres, make_storage, caplog, tmp_path):
    caplog.set_level(logging.DEBUG)
    url, texts = make_storage("postgresql").url, []
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    for wrong, cause in [
        (url.replace(PASSWORD, f"{PASSWORD}x"), "password authentication failed"),
        (url.replace("/shop", "/missing"), "does not exist"),
        (url.replace("disable", "sometimes"), "sslmode"),
        (url.replace("disable", f"verify-full&sslrootcert={tmp_path}/other.pem"), "CERTIFICATE_VERIFY_FAILED"),
        (url.replace(database_name(url), "postgres"), "permission denied"),
        (f"{url}&work_mem={PASSWORD}", "work_mem"),
    ]:
        with pytest.raises(StoreError, match=cause) as refused:
            await Node("shop", database=wrong, config=QUICK).open()
        texts += traceback.format_exception(refused.value)
    async with Node("shop", database=url, config=QUICK) as node:
        texts += [repr(node), repr(node.database), repr(node._life._plan), str(node.ring.members)]
    assert PASSWORD not in "".join(texts) + caplog.text


async def test_all_tables_have_the_prefix_and_a_later_schema_is_refused(postgres, make_storage):
    storage = make_storage("postgresql")
    [node] = await storage.start()
    name = database_name(storage.url)
    tables = postgres.sql("SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace", name).split()
    assert {table.partition("_")[0] for table in tables} == {"clusterkit"}
    postgres.sql("UPDATE clusterkit_meta SET schema_version = 2", name)
    with pytest.raises(StoreError, match="schema version 2") as refused:
        await storage.start()
    assert refused.value.reason == "format"
    postgres.sql("DROP TABLE clusterkit_entry", name)
    with pytest.raises(StoreError, match="clusterkit_entry") as refused:
        await node.store("s").put("key", 1)
    assert refused.value.executed == "no"


@pytest.mark.essential
@pytest.mark.stored
async def test_schema_version_1_opens(postgres, make_storage):
    storage = make_storage("postgresql")
    connection = await asyncpg.connect(storage.url)
    await connection.execute((Path(__file__).parent / "samples" / "database_1.sql").read_text())
    await connection.close()
    await check_sample(*await storage.start())


@pytest.mark.parametrize("has_own_schema", [False, True])
@pytest.mark.essential
@pytest.mark.stored
async def test_a_database_of_release_0_4_opens(postgres, make_storage, has_own_schema):
    """It has both functions, numbers and versions that the server has computed, and the row of the ring that uses it."""
    storage = make_storage("postgresql")
    connection = await asyncpg.connect(storage.url)
    await connection.execute((Path(__file__).parent / "samples" / "database_1_additions.sql").read_text())
    await connection.close()
    if has_own_schema:  # only that row leads the ring to tables that are not in the first schema
        postgres.sql("CREATE SCHEMA app AUTHORIZATION app", database_name(storage.url))
    [node] = await storage.start()
    store = node.store("counters")
    assert [item async for item in store.items()] == [("large", (1 << 63) + 1), ("share", 0.25), ("visits", 300)]
    await store.put("visits", 400, version="e71d6726d22c3131000000000003d300000000000000c8")
    assert (await store.increment("visits"), await store.increment("share"), node.database.can_add) == (401, 1.25, True)


async def test_a_close_that_is_cut_short_after_a_cancelled_statement_leaves_no_socket(make_storage):
    raw = await asyncpg.connect(make_storage("postgresql").url)
    transport = raw._transport
    with pytest.raises(TimeoutError):
        await raw.execute("SELECT pg_sleep(2)", timeout=0.05)
    await PostgresConnection(raw, is_direct=True).close(0)
    raw.terminate()
    assert transport.is_closing()
