"""The unlogged table of the disposable stores."""

import asyncio
import os
from contextlib import asynccontextmanager

import asyncpg
import pytest

from clusterkit import NoQuorum, StoreError
from clusterkit.contrib.limits import AsyncStorage
from clusterkit.services.store.sql.postgres.connections import PostgresConnection
from clusterkit.services.store.sql.postgres.tables import ddl
from tests.support.nodes import QUICK
from tests.support.postgres import OUR_TABLES, database_name

pytestmark = pytest.mark.parametrize("url", ["postgres"], indirect=True)


@asynccontextmanager
async def connected(url):
    connection = await asyncpg.connect(url, server_settings=OUR_TABLES)
    try:
        yield connection
    finally:
        await connection.close()


async def test_a_crash_empties_the_cache_and_keeps_its_locks(make_cache, postgres):
    cache = make_cache()
    cache.set("k", 1)
    assert (lock := cache.lock("lock")).acquire()
    postgres.stop("immediate")
    postgres.start()
    assert (cache.get("k"), cache.add("k", 2), lock.owned()) == (None, True, True)


async def test_a_dropped_table_is_created_again(make_cache, postgres, url):
    cache = make_cache()
    cache.set("k", 1)
    postgres.sql("DROP TABLE clusterkit_disposable", database_name(url))
    assert (cache.get("k"), cache.set("k", 2), cache.get("k")) == (None, None, 2)


async def test_an_increment_whose_answer_is_lost_is_not_repeated(make_cache, monkeypatch):
    cache, fetch, losses = make_cache(), PostgresConnection.fetch, []
    cache.set("count", 0)

    async def lose_answer(self, sql, *arguments):
        rows = await fetch(self, sql, *arguments)
        if "clusterkit_disposable AS entry" in sql and losses and sql.startswith(losses[0]):
            raise ConnectionResetError(losses.pop())
        return rows

    monkeypatch.setattr(PostgresConnection, "fetch", lose_answer)
    for verb, call in (("UPDATE", cache.incr), ("INSERT", lambda key: cache.add(f"{key}2", 1))):
        losses.append(verb)
        with pytest.raises(NoQuorum) as failure:
            call("count")
        assert failure.value.executed == "maybe"
    losses.append("INSERT")
    cache.set("repeated", 1)
    losses.append("SELECT")
    assert cache.get_many(["count", "count2", "repeated"]) == {"count": 1, "count2": 1, "repeated": 1}


async def test_a_burst_shares_statements_and_a_lost_batch_is_not_repeated(group, url, monkeypatch):
    storage = AsyncStorage(f"async+clusterkit://{group}?disposable=true", database=url, config=QUICK)
    await storage.incr("first", 600)
    fetch, sent, losses = PostgresConnection.fetch, [], []

    async def slow(self, sql, *arguments):
        rows = await fetch(self, sql, *arguments)
        if "clusterkit_disposable AS entry" in sql:  # the check of a new connection names the table too
            sent.append(sql)
            await asyncio.sleep(0.02)
            if "unnest" in sql and losses:
                raise ConnectionResetError(losses.pop())
        return rows

    monkeypatch.setattr(PostgresConnection, "fetch", slow)
    counts = await asyncio.gather(*(storage.incr(f"k{number % 3}", 600, 2) for number in range(300)))
    assert [sorted(counts[first::3]) for first in range(3)] == [list(range(2, 201, 2))] * 3
    assert await asyncio.gather(*(storage.get(f"k{number % 4}") for number in range(300))) == [200, 200, 200, 0] * 75
    assert len(sent) < 300
    losses.append("lost")
    results = await asyncio.gather(*(storage.incr("k", 600) for _ in range(100)), return_exceptions=True)
    assert {result.executed for result in results if isinstance(result, Exception)} == {"maybe"}
    assert await storage.get("k") == 100


async def test_a_cache_does_not_wait_for_durable_writes(make_cache, postgres, url):
    cache, durable = make_cache(), make_cache(disposable=False, store="sessions")
    cache.set("k", 0)
    durable.set("k", 0)
    postgres.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
    try:
        async with connected(url) as watcher:
            postgres.sql("SELECT pg_reload_conf()")
            waiting = None
            while not await watcher.fetchval("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"):
                if waiting is None or waiting.done():
                    waiting = asyncio.create_task(durable.aincr("k"))
                await asyncio.sleep(0.02)
        for number in range(50):
            cache.set(f"k{number}", number)
            assert cache.incr("k") == number + 1
    finally:
        postgres.sql("ALTER SYSTEM RESET synchronous_standby_names")
        postgres.sql("SELECT pg_reload_conf()")
    await waiting


async def test_counters_are_exact_with_any_isolation_level(make_cache, postgres, url):
    postgres.sql(f"ALTER DATABASE {database_name(url)} SET default_transaction_isolation = 'serializable'")
    cache = make_cache()
    cache.set("count", 0)
    assert sorted(await asyncio.gather(*(cache.aincr("count") for _ in range(60)))) == list(range(1, 61))


async def test_a_role_without_create_uses_what_ddl_has_made(make_cache, postgres, url):
    name = database_name(url)
    postgres.sql(f"ALTER DATABASE {name} OWNER TO admin; {ddl('public', 'app')} DROP TABLE clusterkit_disposable", name)
    cache = make_cache(max_size=100_000)
    with pytest.raises(StoreError, match="clusterkit store ddl --schema public --grant"):
        cache.set("k", 1)
    postgres.sql(ddl("public", "app"), name)
    for number in range(30):
        cache.set(f"k{number}", bytes(10_000))
    assert ("k0" in cache, "k29" in cache) == (False, True)
    cache.clear()


async def test_the_table_stays_near_the_size_and_other_stores_keep_their_entries(make_cache, postgres, url):
    cache, other = make_cache(max_size=2_000_000), make_cache(store="pages2")
    other.set("k", 1)
    # While autovacuum works on the table, a sweep skips its own vacuum.
    postgres.sql("ALTER TABLE clusterkit_disposable SET (autovacuum_enabled = false)", database_name(url))
    for number in range(200):
        cache.set_many({f"k{number}/{part}": os.urandom(1_000 * (part + 1)) for part in range(8)})
    assert int(postgres.sql("SELECT pg_total_relation_size('clusterkit_disposable')", database_name(url))) < 3_000_000
    cache.clear()
    assert other.get("k") == 1
