"""Jobs in transactions of psycopg, asyncpg and SQLAlchemy, on the node's PostgreSQL."""

import asyncio
import os
import sqlite3
import sys
from contextlib import closing
from datetime import timedelta

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import clusterkit.sync
from clusterkit import (
    ConfigError,
    JobCancelled,
    JobExpired,
    Node,
    StoreError,
    UnknownJob,
    UsageError,
    connect,
    hooks,
    job,
)
from clusterkit.jobs.producing import pending
from clusterkit.services.store.sql.postgres.tables import ddl
from clusterkit.testing import IsolatedJobs
from tests.integration.jobs.transactions.connections import ASYNC, BLOCKING, done, engine, transaction
from tests.support import forked
from tests.support.nodes import QUICK, eventually
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import PASSWORD, database_name, run_postgres

pytestmark = pytest.mark.slow

RAN = []


@job
async def note(value: object) -> object:
    RAN.append(value)
    return value


@pytest.fixture
async def node(url):
    RAN.clear()
    async with Node("shop", database=url, config=QUICK) as node:
        yield node


async def commit(jobs, url, *args, kind="asyncpg", **options):
    async with transaction(kind, url) as tx:
        handle = await jobs.submit(note, args, connection=tx.connection, **options)
        await tx.end("commit")
    return handle


def query(url, statement, *values):
    with psycopg.connect(url) as connection:
        cursor = connection.execute(statement, values or None)
        return cursor.fetchall() if cursor.description else None


async def drained(url, left=0):
    await eventually(lambda: query(url, "SELECT count(*) FROM clusterkit.clusterkit_outbox") == [(left,)])


async def status(url):
    command = [sys.executable, "-m", "clusterkit", "--group", "shop", "status", "--slow-job", "0"]
    options = {"env": os.environ | {"CLUSTERKIT_DATABASE": url}, "capture_output": True, "text": True, "timeout": 60}
    done = await asyncio.to_thread(forked.run, command, **options)
    assert done.stdout, done.stderr
    return " ".join(done.stdout.split())


@pytest.mark.parametrize("kind", [*BLOCKING, *ASYNC])
async def test_exactly_the_committed_jobs_run(node, url, kind):
    node.jobs.work(note)
    async with transaction(kind, url) as tx:
        await node.jobs.submit(note, ["rolled back"], connection=tx.connection)
        await tx.end("rollback")
    async with transaction(kind, url) as tx:
        first = await node.jobs.submit(note, ["first"], connection=tx.connection)
        await tx.execute("SAVEPOINT part")
        await node.jobs.submit(note, ["in the savepoint"], connection=tx.connection)
        await tx.execute("ROLLBACK TO part")
        many = await node.jobs.enqueue_many(note, [("a",), {"value": "b"}], connection=tx.connection)
        assert await (await commit(node.jobs, url, "overtakes")).result(60) == "overtakes"
        assert RAN == ["overtakes"]
        await tx.end("commit")
    assert [await handle.result(60) for handle in (first, *many)] == ["first", "a", "b"]
    await drained(url)
    assert sorted(RAN) == ["a", "b", "first", "overtakes"]
    async with transaction(kind, url, autocommit=True) as tx:
        with pytest.raises(UsageError, match="not in a transaction"):
            await node.jobs.submit(note, [1], connection=tx.connection)


async def test_a_project_that_does_not_use_it_has_no_table_and_no_task(node, url):
    node.jobs.work(note)
    await (await node.jobs.enqueue(note, 1)).result(60)
    assert query(url, "SELECT to_regclass('clusterkit_outbox')") == [(None,)]
    assert not [task for task in asyncio.all_tasks() if "outbox" in task.get_name()]
    assert "clusterkit_outbox" not in ddl()


async def test_clients_and_blocking_code_enqueue_and_scoped_sessions_work(node, url):
    def blocking():
        session = scoped_session(sessionmaker(engine("sqlalchemy", url)))
        with clusterkit.sync.connect("shop", database=url) as client, closing(session):
            handle = client.jobs.submit(note, ["blocking"], connection=session)
            many = client.jobs.enqueue_many(note, [(n,) for n in range(450)], connection=session)
            session.commit()
            return handle.result(60), [many[0].result(60), many[-1].result(60)]

    node.jobs.work(note)
    assert await asyncio.to_thread(blocking) == ("blocking", [0, 449])
    session = async_scoped_session(async_sessionmaker(engine("sqlalchemy-async", url)), lambda: 1)
    async with connect("shop", database=url) as client:
        handle = await client.jobs.submit("note", ["by name"], connection=session)
        await session.commit()
        await session.remove()
        assert await handle.result(60) == "by name"


async def test_a_session_with_binds_needs_one_engine_or_a_choice(node, url):
    node.jobs.work(note)
    first, second = (sqlalchemy.Table(name, sqlalchemy.MetaData()) for name in "ab")
    one, other = engine("sqlalchemy", url), engine("sqlalchemy-session", url)
    with Session(binds={first: one, second: one}) as session:
        await node.jobs.submit(note, ["rolled back"], connection=session)
        session.rollback()
        await node.jobs.submit(note, ["blocking"], connection=session)
        session.commit()
    async with async_sessionmaker(binds={first: engine("sqlalchemy-async", url)}).begin() as session:
        await node.jobs.submit(note, ["async"], connection=session)
    with Session(binds={first: one, second: other}) as session, session.begin():
        for unclear in (session, Session(), scoped_session(sessionmaker())):
            with pytest.raises(UsageError, match="bind_arguments"):
                await node.jobs.submit(note, ["unclear"], connection=unclear)
        await node.jobs.submit(note, ["chosen"], connection=session.connection(bind_arguments={"clause": second}))
    await eventually(lambda: sorted(RAN) == ["async", "blocking", "chosen"])


async def test_a_worker_that_starts_later_drains_and_status_says_that_jobs_wait(node, url):
    handle = await commit(node.jobs, url, 1)
    assert "1 job committed" in (text := await status(url))
    assert "start a worker" in text
    async with Node("shop", database=url, config=QUICK) as worker:
        worker.jobs.work(note)
        assert await handle.result(60) == 1
        await drained(url)
        assert "outbox" not in await status(url)


async def test_an_unreadable_row_harms_only_itself(node, url, caplog):
    await commit(node.jobs, url, "first")
    await node.jobs.enqueue("other", id="taken")
    await commit(node.jobs, url, "has the id of another", id="taken")
    query(
        url,
        "INSERT INTO clusterkit.clusterkit_outbox SELECT '0' || n, 'x' || n, '\\xc1' FROM generate_series(1, 250) AS n",
    )
    query(url, "INSERT INTO clusterkit.clusterkit_outbox VALUES ('00', 'bad', '\\x9102')")
    node.jobs.work(note)
    assert await (await commit(node.jobs, url, "last")).result(60) == "last"
    await drained(url, left=252)
    assert sorted(RAN) == ["first", "last"]
    await eventually(lambda: "row '00' stays" in caplog.text)  # at the end of the pass, which the job may overtake
    assert caplog.text.count("row '00' stays") == 1
    assert "not in a known format" in await status(url)
    await node.jobs.handle("taken").cancel()
    await node.jobs.handle("taken").purge()
    await eventually(lambda: "has the id of another" in RAN)


async def test_a_handle_waits_for_its_job_and_says_why_it_does_not_come(node, url, monkeypatch):
    node.jobs.work(note)
    async with transaction("asyncpg", url) as tx:
        later = await node.jobs.submit(note, [1], connection=tx.connection, delay=timedelta(days=1), priority=7)
        with pytest.raises(TimeoutError, match="transaction is still open"):
            await later.result(0.05)
        with monkeypatch.context() as patch:
            patch.setattr(pending, "SHORT_WAIT", 0.05)
            patch.setattr(pending, "LONG_WAIT", 0.05)
            for method in (later.info, later.cancel, later.result):
                with pytest.raises(UnknownJob, match="rolled back"):
                    await method()
        monkeypatch.setattr(pending, "SHORT_WAIT", 60.0)
        asking = asyncio.create_task(later.info())
        await tx.end("commit")
    assert ((await asking).state, (await asking).priority) == ("scheduled", 7)
    assert await later.cancel()


async def test_the_unique_jobs_of_two_tenants_in_one_transaction_stay_two(node, url):
    async with transaction("psycopg-async", url) as tx:
        options = {"connection": tx.connection, "unique_key": "a"}
        jobs = [await node.jobs.submit(note, [name], headers={"tenant": name}, **options) for name in ("ada", "bob")]
        await tx.end("commit")
    node.jobs.work(note)
    assert [await handle.result(60) for handle in jobs] == ["ada", "bob"]


async def test_ids_unique_keys_deadlines_and_headers_go_through(node, url):
    def sending(work):
        work.headers["user"] = "ada"

    def running(work):
        seen.append(work.headers.get("user"))

    seen, submit = [], node.jobs.submit
    hooks.on_send(sending, kinds=["job"])
    hooks.around(running, kinds=["job"])
    try:
        async with transaction("psycopg-async", url) as tx:
            same = [await submit(note, [f"id {n}"], connection=tx.connection, id="one") for n in range(3)]
            once = [await submit(note, [f"once {n}"], connection=tx.connection, unique_key="a") for n in range(3)]
            options = {"connection": tx.connection, "unique_key": "b", "replace": True}
            last = [await submit(note, [f"last {n}"], **options) for n in range(5)]
            late = await submit(note, ["late"], connection=tx.connection, expires=0.001)
            await tx.end("commit")
        await node.jobs.pause(note)
        node.jobs.work(note)
        await drained(url)
        await node.jobs.resume(note)
        assert [await handle.result(60) for handle in (same[2], once[0], last[4])] == ["id 0", "once 0", "last 4"]
        with pytest.raises(JobExpired):
            await late.result(60)
        with pytest.raises(JobCancelled):
            await once[1].result(60)
        assert set(RAN) == {"id 0", "once 0", "last 4"}
        assert set(seen) == {"ada"}
    finally:
        hooks.remove(sending)
        hooks.remove(running)


async def test_a_connection_to_another_database_is_refused_and_stays_usable(node, url, postgres):
    other = postgres.new_database()
    async with Node("staging", database=other, config=QUICK) as staging:
        await commit(staging.jobs, other, 1)  # so it has such a table too
    async with transaction("psycopg", other) as tx:
        with pytest.raises(ConfigError, match=f"{database_name(other)}.*{database_name(url)}"):
            await node.jobs.submit(note, [1], connection=tx.connection)
        await tx.execute("SELECT 1")


async def test_what_is_no_connection_to_the_nodes_postgresql_is_refused(node, url, tmp_path):
    async with asyncpg.create_pool(url, min_size=1) as pool:
        with closing(sqlite3.connect(":memory:")) as lite:
            for wrong in (pool, engine("sqlalchemy", url), lite, url):
                with pytest.raises(TypeError, match="give the connection") as raised:
                    await node.jobs.submit(note, [1], connection=wrong)
                assert PASSWORD not in str(raised.value)
        async with pool.acquire() as connection, connection.transaction():
            await node.jobs.submit(note, [1], connection=connection)
            async with Node("small", database=f"sqlite:///{tmp_path}/jobs.db", config=QUICK) as small:
                with pytest.raises(ConfigError, match="in SQLite"):
                    await small.jobs.submit(note, [1], connection=connection)
            with pytest.raises(TypeError, match="do not fit"):
                await node.jobs.submit(note, [], connection=connection)
            client = clusterkit.sync.connect("shop")
            with pytest.raises(TypeError, match="is async"):
                await asyncio.to_thread(client.jobs.submit, note, [1], connection=connection)
            await asyncio.to_thread(client.close)
    lite = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with lite.connect() as connection, pytest.raises(ConfigError, match="leads to sqlite"):
        await node.jobs.submit(note, [1], connection=connection)


async def test_the_first_job_may_be_in_a_transaction_that_is_older_than_the_table(url, postgres):
    postgres.sql('CREATE SCHEMA "odd %s :name" AUTHORIZATION app', database_name(url))
    async with Node("shop", database=f"{url}&schema=odd%20%25s%20:name", config=QUICK) as node:
        node.jobs.work(note)
        for kind in ("psycopg", "sqlalchemy", "asyncpg"):
            async with transaction(kind, url) as tx:
                await tx.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
                await tx.execute("SELECT count(*) FROM pg_class")
                handle = await node.jobs.submit(note, [kind], connection=tx.connection)
                await tx.end("commit")
            assert await handle.result(60) == kind


async def test_a_role_without_create_is_told_what_to_run(url, postgres):
    name = database_name(url)
    postgres.sql(
        f"CREATE ROLE web_{name} LOGIN PASSWORD '{PASSWORD}'; CREATE ROLE other_{name} LOGIN PASSWORD '{PASSWORD}'"
    )
    limited = url.replace("//app:", f"//web_{name}:")
    query(url, ddl("public", f"web_{name}"))
    async with Node("shop", database=limited, config=QUICK) as node, connect("shop", database=limited) as client:
        node.jobs.work(note)
        for jobs in (node.jobs, client.jobs):
            with pytest.raises(StoreError, match="store ddl --outbox"):
                await commit(jobs, limited, 1)
        command = ["-m", "clusterkit", "store", "ddl", "--outbox", "--schema", "public", "--grant", f"web_{name}"]
        printed = forked.run([sys.executable, *command], capture_output=True, text=True, timeout=60).stdout
        await asyncio.to_thread(query, url, printed)  # it may have to wait for a lock of the node
        assert await (await commit(node.jobs, limited, 2)).result(60) == 2
        with pytest.raises(ConfigError, match="may not insert"):
            await commit(node.jobs, url.replace("//app:", f"//other_{name}:"), 3)


async def test_it_works_through_pgbouncer(postgres, pgbouncer):
    url = postgres.new_database(pgbouncer)
    async with Node("shop", database=url, config=QUICK) as node:
        node.jobs.work(note)
        for kind in ("psycopg", "asyncpg", "sqlalchemy-session") * 3:
            # On the node's loop, a blocking query could wait for the two server connections while the node holds both.
            handle = await asyncio.to_thread(asyncio.run, commit(node.jobs, url, kind, kind=kind))
            assert await handle.result(60) == kind


async def test_it_continues_after_a_restart_of_the_server_and_after_the_table_was_dropped():
    with run_postgres() as server:
        async with Node("shop", database=(url := server.new_database()), config=QUICK) as node:
            node.jobs.work(note)
            assert await (await commit(node.jobs, url, 1)).result(60) == 1
            await asyncio.to_thread(lambda: (server.stop(), server.start()))
            assert await (await commit(node.jobs, url, 2)).result(60) == 2
            await drained(url)
            drop = "DROP TABLE clusterkit.clusterkit_outbox"
            await asyncio.to_thread(query, url, drop)  # the node may hold a lock on it
            assert await (await commit(node.jobs, url, 3)).result(60) == 3


@pytest.mark.parametrize("kind", ["psycopg", "asyncpg"])
async def test_isolated_jobs_collect_such_a_job_without_touching_the_database(url, kind):
    async with IsolatedJobs() as queue, Node("shop", database=url) as node:
        handle = await commit(node.jobs, url, 5, kind=kind)
        assert [info.result for info in await queue.arun()] == [5]
        assert await handle.result(60) == 5
    assert query(url, "SELECT count(*) FROM pg_class WHERE relname LIKE 'clusterkit%'") == [(0,)]


async def test_the_example_of_the_guide(node, url):
    [block] = [block for block in blocks_of(ROOT / "docs/guides/job-transactions.md") if "asyncpg" in block.text]
    exec(block.text, names := {})
    query(url, "CREATE TABLE orders (number integer)")

    @job
    async def ship(order_id: int) -> None:
        RAN.append(order_id)

    node.jobs.work(ship)
    async with asyncpg.create_pool(url, min_size=1) as pool:
        await names["place_order"](node, pool, 7)
    await eventually(lambda: RAN == [7])


@pytest.mark.parametrize("is_client", [False, True])
async def test_a_committed_job_is_known_by_its_id_without_a_worker(node, url, is_client):
    async with connect("shop", database=url) if is_client else Node("shop", database=url, config=QUICK) as other:
        await commit(node.jobs, url, 1, id="read")
        assert (await other.jobs.handle("read").info()).state == "waiting"
        await commit(node.jobs, url, 2, id="cancelled", unique=True)
        assert await other.jobs.handle("cancelled").cancel()
        await commit(node.jobs, url, 3, id="answered")
        assert await other.jobs.handle("answered").send("paid", True)
        await commit(node.jobs, url, 4, id="awaited")
        with pytest.raises(TimeoutError):
            await other.jobs.handle("awaited").result(0.5)
        async with transaction("asyncpg", url) as tx:
            await node.jobs.submit(note, [5], id="open", connection=tx.connection)
            with pytest.raises(UnknownJob):
                await other.jobs.handle("open").cancel()
            await tx.end("rollback")
        node.jobs.work(note)
        assert [await other.jobs.handle(name).result(60) for name in ("read", "answered", "awaited")] == [1, 3, 4]
        assert sorted(RAN) == [1, 3, 4]


@pytest.mark.parametrize("kind", ["sqlalchemy-session", "sqlalchemy-async-session"])
async def test_a_commit_that_would_roll_back_raises_and_stores_no_job(node, url, kind):
    async with transaction(kind, url) as tx:
        await tx.execute("SELECT 1")
        await node.jobs.submit(note, ["rolled back"], after_commit=tx.connection)
        with pytest.raises(sqlalchemy.exc.DBAPIError):
            await tx.execute("SELECT 1 / 0")
        with pytest.raises(sqlalchemy.exc.DBAPIError, match=r"session\.rollback"):
            await tx.end("commit")
        await tx.end("rollback")

        handle = await node.jobs.submit(note, ["committed"], after_commit=tx.connection)
        savepoint = await done(tx.connection.begin_nested())
        with pytest.raises(sqlalchemy.exc.DBAPIError):
            await tx.execute("SELECT 1 / 0")
        await done(savepoint.rollback())
        await tx.end("commit")
    node.jobs.work(note)
    assert await handle.result(60) == "committed"
    assert [info.id async for info in node.jobs.list()] == [handle.id]
