"""The rows that PostgreSQL visits for a statement do not grow with the tables or with their trimmed history."""

from math import inf
from pathlib import Path

import asyncpg
import pytest

from clusterkit import Config
from clusterkit.services.store.sql import dialect as sql
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.polls import POLL
from clusterkit.services.store.sql.postgres.functions import ADD, COMMIT, COMMIT_ASSUMED
from clusterkit.services.store.sql.postgres.tables import translate
from clusterkit.services.store.sql.url import parse_url
from tests.support.postgres import OUR_TABLES, database_name

pytestmark = pytest.mark.slow

ROWS = 20_000
FILL = """
    INSERT INTO clusterkit_change SELECT n, 0, 'other', '', false, '' FROM generate_series({0}, {1}) AS n;
    INSERT INTO clusterkit_request SELECT n, int8send(n) FROM generate_series({0}, {1}) AS n;
    INSERT INTO clusterkit_entry SELECT 'other' || int8send(n), '', 1e10, '' FROM generate_series({0}, {1}) AS n"""
VISITED = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'clusterkit%'"


def statements(newest):
    yield sql.LOAD, [b"key"], [b"request"]
    yield sql.PAGE, b"jobs", b"jobt"
    yield sql.CHANGES, newest - 1, b"o", b"p"
    yield POLL, newest - 1, b"o", b"p", 1, [b"key"]
    yield sql.COUNT, b"jobs", b"jobt"
    yield sql.KEY_AT, b"jobs", b"jobt", 10
    yield sql.USED_REGISTERS, b"\0\0r", b"\0\0s", 10
    yield sql.EXPIRED_SINCE, 0.0
    yield (sql.HISTORY,)
    yield COMMIT, b"attempt", 1e12, [b"key"], [None], *[[]] * 7
    yield (
        COMMIT_ASSUMED,
        b"attempt",
        [b"key"],
        [b"key"],
        [b"version"],
        [b"key"],
        [b""],
        [b"id"],
        [inf],
        [False],
        [True],
        [],
    )
    yield ADD, b"attempt", [b"text"], [b"key"], [b"request"], [None], [1], [1], [1]


async def most_visited(database, newest):
    """Run each statement as a node does, and return the highest number of rows that one has visited."""
    dialect = database._dialect

    async def measure(connection):
        counts = []
        async with connection.raw.transaction():
            for statement, *arguments in statements(newest):
                before = await connection.raw.fetchval(VISITED)
                await connection.fetch(translate(statement), *arguments)
                counts.append(await connection.raw.fetchval(VISITED) - before)
        return max(counts)

    return await dialect._connections.use(measure)


@pytest.mark.half_long
@pytest.mark.parametrize("kind", ["postgresql", "pgbouncer"])
@pytest.mark.parametrize("few", [0, 1, 3])
async def test_work_stays_small_after_a_burst_and_during_a_long_transaction(postgres, make_storage, kind, few):
    url = make_storage(kind).url
    database = await open_database(parse_url(url), Config(call_timeout=60))
    direct = url.partition("@")[0] + f"@127.0.0.1:{postgres.port}/" + url.rpartition("/")[2]
    writer, report = (
        await asyncpg.connect(direct, server_settings=OUR_TABLES),
        await asyncpg.connect(direct, server_settings=OUR_TABLES),
    )
    try:
        for table in ("entry", "change", "request"):
            await writer.execute(f"ALTER TABLE clusterkit_{table} SET (autovacuum_enabled = off)")
        await writer.execute("INSERT INTO clusterkit_entry VALUES ('text', '', NULL, decode('a0', 'hex'))")
        await writer.execute(FILL.format(1, few) + "; ANALYZE")
        for _ in range(7):  # after five runs the server may settle on a plan
            await most_visited(database, few)
        await report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        await writer.execute(FILL.format(few + 1, ROWS))
        assert 0 < await most_visited(database, ROWS) < 200
        for statement in (sql.TRIM_CHANGES, sql.TRIM_REQUESTS):
            await database.execute(statement, 1, ROWS - 2)
        assert 0 < await most_visited(database, ROWS) < 200
        assert tuple((await database.query(sql.HISTORY))[0])[:3] == (ROWS, ROWS - 2, ROWS - 2)
    finally:
        await writer.close()
        await report.close()
        await database.aclose()


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.essential
@pytest.mark.stored
async def test_an_outdated_function_is_replaced_if_the_role_owns_it(postgres, make_storage, is_owner):
    storage = make_storage("postgresql")
    connection = await asyncpg.connect(storage.url)
    await connection.execute((Path(__file__).parent / "samples" / "database_1.sql").read_text())
    await connection.close()
    if not is_owner:
        postgres.sql("ALTER FUNCTION clusterkit_commit OWNER TO admin", database_name(storage.url))
    [node] = await storage.start()
    await node.store("s").put("key", 1, version="")
    source = postgres.sql("SELECT prosrc FROM pg_proc WHERE proname = 'clusterkit_commit'", database_name(storage.url))
    assert ("LEFT JOIN" in source) is not is_owner
