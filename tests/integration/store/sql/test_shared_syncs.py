"""The commits of different nodes share a transaction in PostgreSQL, and so a sync, whatever happens to one of them."""

import asyncio
import logging
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest

from clusterkit import Conflict, Node, NoQuorum, StoreError, Synced, job
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.postgres import sharing as postgres_sharing
from clusterkit.services.store.sql.postgres.tables import ddl
from clusterkit.services.store.sql.url import parse_url
from tests.integration.store.sql.released_member import Account, Shop
from tests.integration.store.sql.test_failover import Pair, standby_of
from tests.integration.store.sql.writers import SEATS, writers
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import PASSWORD, TIMEOUT, database_name, run_pgbouncer, run_postgres

pytestmark = pytest.mark.slow

DROP_SHARING = """
    DROP TABLE clusterkit_waiting;
    DROP ROUTINE clusterkit_share, clusterkit_assume, clusterkit_lead, clusterkit_follow;"""


@job
async def nothing():
    pass


@pytest.fixture
def url(postgres):
    return postgres.new_database(options="?sslmode=disable")


@pytest.fixture
async def five(postgres, url):
    async with writers(postgres, [url] * 5) as made:
        yield made


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def check_all_kinds_of_write(group):
    *_, a, b, c, d, e, f = group.stores
    account, version = group.nodes[-1].actors(Account)["ada"], await a.put("known", 1, ttl=600)
    await account.add()
    await group.nodes[-2].jobs.enqueue(nothing)
    async with a.watch() as changes:
        while await anext(changes) != Synced():
            pass
        results = await group.together(
            *group.seated(),
            a.put("new", "first", version="", ttl=600),
            b.put("new", "second", version=""),
            c.increment("count", 2),
            d.increment("count", 3),
            e.put("known", 2, version=version),
            f.put("plain", 1),
        )
        keys = [(await anext(changes)).key for _ in range(7)]
    assert keys == ["seat 0", "new", "count", "count", "known", "plain", "seat 1"]
    assert isinstance(results[3], Conflict)
    assert (results[2], results[4:6]) == ((await a.item("new")).version, [2, 5])
    assert await group.stored() == {"new": "first", "count": 5, "known": 2, "plain": 1}
    assert len({await group.transaction_of(key) for key in keys[:-1]}) == 1
    left = "SELECT expires - date_part('epoch', now()) FROM clusterkit_entry WHERE position('new' IN key) > 0"
    assert 0 < await group.admin.fetchval(left) < 600

    *_, balance, handle = await group.together(*group.seated(), account.add(), group.nodes[-2].jobs.enqueue(nothing))
    assert balance == 2
    assert await group.transaction_of("ada") == await group.transaction_of("seat 0")
    assert await group.transaction_of(handle.id) == await group.transaction_of("seat 0")
    assert await group.plans() == 0


async def test_all_kinds_of_write_share_a_transaction(postgres, url):
    async with writers(postgres, [url] * 8) as group:
        await check_all_kinds_of_write(group)


async def test_they_do_so_behind_a_pooler_and_with_a_stricter_isolation(postgres):
    with run_pgbouncer(postgres, pool_size=20) as port:
        url = postgres.new_database(port, "?sslmode=disable")
        postgres.sql(f"ALTER DATABASE {database_name(url)} SET default_transaction_isolation = 'serializable'")
        async with writers(postgres, [url] * 8) as group:
            await check_all_kinds_of_write(group)


@pytest.mark.parametrize("trigger", ["", "INITIALLY DEFERRED"])
async def test_a_bad_write_fails_only_its_writer(postgres, url, trigger):
    async with writers(postgres, [url] * 5, trigger=trigger) as group:
        a, b, c = group.stores[SEATS:]
        *_, before, bad, after = await group.together(
            *group.seated(), a.increment("n"), b.put("bad", 1), c.increment("n")
        )
        assert (before, type(bad), bad.executed, after) == (1, StoreError, "no", 2)
        assert "this key is bad" in str(bad)
        assert await group.transaction_of("s\0n") == await group.transaction_of("seat 0")

        bad, _, count = await group.together(group.stores[0].put("bad", 1), b.put("seat", 1), c.increment("n"))
        assert (type(bad), bad.executed, count) == (StoreError, "no", 3)
        assert (await group.stored(), await group.plans()) == ({"n": 3}, 0)


async def test_a_write_that_meets_a_foreign_lock_is_handed_back(five):
    await five.admin.execute("ALTER FUNCTION note SET lock_timeout = '10ms'; SELECT pg_advisory_lock(1)")
    async with five.line(*five.seated(), five.stores[2].put("gate", 1), five.stores[3].put("other", 1)) as tasks:
        blocked = tasks.pop(2)
    await asyncio.gather(*tasks)
    assert (await five.stored(), blocked.done()) == ({"other": 1}, False)
    await five.admin.execute("SELECT pg_advisory_unlock(1)")
    await blocked
    assert await five.stored() == {"gate": 1, "other": 1}


async def test_a_writer_that_expected_a_free_lock_shares_again_after_one_commit(five, monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.sql.postgres.dialect._LONE", 600)
    await five.stores[2].put("key", 0)
    for plans in (0, 1):
        async with five.line(*five.seated(), five.stores[2].put("key", 1)) as tasks:
            assert await five.plans() == plans
        await asyncio.gather(*tasks)


async def test_large_values_are_not_copied(five):
    a, b, c = five.stores[SEATS:]
    large = bytes(postgres_sharing.MAX_SHARED + 1)
    await a.put("large", large)
    async with five.line(*five.seated(), b.put("large", 1, version=""), c.put("other", large)) as tasks:
        assert await five.plans() == 1
    *_, refused, _ = await asyncio.gather(*tasks, return_exceptions=True)
    assert (type(refused), await five.stored()) == (Conflict, {"large": large, "other": large})


@pytest.mark.parametrize("signal", ["pg_cancel_backend", "pg_terminate_backend"])
async def test_each_write_happens_once_if_the_leader_or_a_follower_is_stopped(five, signal):
    a, b, c = five.stores[SEATS:]
    for turn, victims in enumerate([[0], [2], [0, 1, 2, 3, 4]]):
        async with five.at_gate(*five.seated(), a.increment("n"), b.increment("gate"), c.increment("n")) as tasks:
            assert (await five.stores[0].get("n", 0), any(task.done() for task in tasks)) == (2 * turn, False)
            for victim in victims:
                await five.admin.execute(f"SELECT {signal}({five.pids[victim]})")
        *_, one, gate, other = await asyncio.gather(*tasks)
        assert (sorted([one, other]), gate) == ([2 * turn + 1, 2 * turn + 2], turn + 1)
    assert await five.stored() == {"n": 6, "gate": 3}


async def test_the_plan_of_a_killed_follower_is_never_applied_and_is_removed(five):
    async with five.line(*five.seated(), five.stores[2].put("key", "abandoned")) as tasks:
        five.nodes[2].database._batches._settle = asyncio.Event().wait  # as if its process had died too
        await five.admin.execute(f"SELECT pg_terminate_backend({five.pids[2]})")
        await five.until(f"SELECT NOT EXISTS (SELECT FROM pg_locks WHERE pid = {five.pids[2]})")
        tasks.pop().cancel()
    await asyncio.gather(*tasks)
    assert (await five.stored(), await five.plans()) == ({}, 1)
    await five.admin.execute("UPDATE clusterkit_waiting SET since = since - 30")
    five.nodes[0].database._dialect._tidied_until = 0
    await five.until("SELECT count(*) = 0 FROM clusterkit_waiting")


@pytest.mark.parametrize("is_stored", [False, pytest.param(True, marks=pytest.mark.stored)])
async def test_the_plan_of_a_killed_follower_is_not_applied_while_the_last_leader_still_has_its_ticket(
    postgres, url, is_stored
):
    if is_stored:  # the routine as 0.12.0 has created it
        postgres.sql(
            f"SET ROLE app; {ddl()}".replace("try_advisory_xact_lock_shared", "try_advisory_xact_lock"),
            database_name(url),
        )
    async with writers(postgres, [url] * 3) as group:
        async with group.line(*group.seated(), group.stores[2].put("key", "abandoned")) as tasks:
            group.nodes[2].database._batches._settle = asyncio.Event().wait
            await group.admin.execute(f"SELECT pg_terminate_backend({group.pids[2]})")
            ticket = postgres_sharing._TICKET.format("ticket")
            await group.admin.execute(f"SELECT pg_advisory_lock_shared({ticket}) FROM clusterkit_waiting")
            tasks.pop().cancel()
        await asyncio.gather(*tasks)
        assert (await group.stored(), await group.plans()) == ({}, 1)


async def test_a_plan_that_its_writer_has_given_up_is_not_applied(five):
    """Its statement still waits, because the connection was lost. A later write of that node may have overtaken it."""
    async with five.line(*five.seated(), five.stores[2].put("key", "late")) as tasks:
        await five.admin.execute("INSERT INTO clusterkit_request SELECT -1, attempt FROM clusterkit_waiting")
    await asyncio.gather(*tasks)
    assert await five.transaction_of("key") > await five.transaction_of("seat 1")  # this writer is there to repeat it


@pytest.mark.parametrize("timeout", ["ours", "statement_timeout", "lock_timeout"])
async def test_a_write_that_times_out_in_the_line_is_not_applied_later(postgres, url, timeout):
    limited = f"{url}&statement_timeout=1000" if timeout == "statement_timeout" else url
    async with writers(postgres, [url, url, limited]) as group:
        async with group.line(*group.seated()) as tasks:
            if timeout == "lock_timeout":  # the seated writers are waiting already
                await group.set_lock_timeout("100ms")
            with pytest.raises(NoQuorum):
                await group.nodes[2].store.find("s", None, 1.5).put("key", 1)
            # After a lock timeout, the same attempt has a second statement, and no lock is awaited between the two.
            await eventually(lambda: not group.nodes[2].database._batches._under_way)
            waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
            await group.until(f"SELECT ({waiting}) = {SEATS}")
        await asyncio.gather(*tasks)
        await group.stores[2].put("later", 1)
        assert await group.stored() == {"later": 1}


@pytest.mark.parametrize("is_lone", [False, True])
async def test_a_cancelled_write_that_has_left_no_plan_has_not_happened(five, monkeypatch, is_lone):
    """The server ends a statement in the same way at its ``statement_timeout``. The next attempt is refused."""
    monkeypatch.setattr("clusterkit.services.store.sql.postgres.dialect._LONE", 600 if is_lone else 0)
    store = five.stores[0]
    for write in (partial(store.put, value=1), partial(store.put, value=1, version=""), store.increment):
        await store.put("seat", 0)
        async with five.line(write("bad")) as tasks:
            await five.admin.execute(f"SELECT pg_cancel_backend({five.pids[0]})")
            await five.until(f"SELECT NOT EXISTS (SELECT FROM pg_locks WHERE pid = {five.pids[0]})")
        with pytest.raises(StoreError) as refused:
            await tasks[0]
        assert refused.value.executed == "no"


async def test_a_follower_that_is_cancelled_while_it_fetches_its_answer_may_have_happened(five):
    await five.admin.execute("""
        CREATE FUNCTION interrupt() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE query_canceled; END $$;
        CREATE TRIGGER interrupt AFTER DELETE ON clusterkit_waiting FOR EACH ROW EXECUTE FUNCTION interrupt()""")
    async with five.line(*five.seated(), five.stores[2].put("key", 1)) as tasks:
        five.nodes[2].database._batches._settle = AsyncMock(side_effect=StoreError("no further attempt"))
    *_, error = await asyncio.gather(*tasks, return_exceptions=True)
    assert (error.executed, await five.stored()) == ("maybe", {"key": 1})


@pytest.mark.parametrize("timeout", ["ours", "lock_timeout"])
async def test_a_write_that_times_out_in_the_hands_of_the_leader_may_have_happened(five, timeout):
    impatient = five.nodes[2].store.find("s", None, 3.0)
    await impatient.increment("n")
    if timeout == "lock_timeout":
        await five.set_lock_timeout("2s", "follow")
    async with five.at_gate(*five.seated(), impatient.increment("gate")) as tasks:
        await five.set_lock_timeout("1ms")  # so that no later attempt is in doubt
        with pytest.raises(NoQuorum) as unknown:
            await tasks.pop()
        await five.set_lock_timeout(0)
    await asyncio.gather(*tasks)
    assert (unknown.value.executed, await five.stores[0].get("gate")) == ("maybe", 1)
    assert await five.stores[2].increment("gate", retry=unknown.value) == 1


async def test_a_leader_visits_neither_old_plans_nor_old_requests(five):
    visited = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'clusterkit%'"
    lead = "SELECT clusterkit_lead('terms', NULL)"
    await five.admin.execute(f"ANALYZE; {lead}")  # the server keeps the plans that it makes for the empty tables
    async with five.admin.transaction():
        await five.admin.execute("""
            INSERT INTO clusterkit_request SELECT -n, int8send(n) FROM generate_series(1, 2000) AS n;
            INSERT INTO clusterkit_waiting SELECT n, n, 'terms' FROM generate_series(1, 2000) AS n;
            INSERT INTO clusterkit_waiting (since, ticket, terms, attempt) VALUES (1e12, 0, 'terms', 'new')""")
        before = await five.admin.fetchval(visited)
        await five.admin.execute(lead)
        assert 0 < await five.admin.fetchval(visited) - before < 20


async def test_a_crash_of_the_server_loses_no_acknowledged_increment_and_repeats_none(postgres, five):
    counted = []

    async def count(store):
        while len(counted) < 300:
            counted.append(await store.increment("n"))

    counting = asyncio.gather(*map(count, five.stores))
    await eventually(lambda: len(counted) > 100)
    await asyncio.to_thread(postgres.stop, "immediate")
    await asyncio.to_thread(postgres.start)
    await counting
    assert sorted(counted) == list(range(1, await five.stores[0].get("n") + 1))


# -- a synchronous standby


@pytest.fixture
async def pair():
    with run_postgres() as primary, standby_of(primary) as standby:
        made = Pair(primary, standby)
        await made.make_synchronous()
        yield made


@pytest.mark.parametrize("ending", ["our timeout", "pg_cancel_backend", "pg_terminate_backend"])
async def test_nothing_is_acknowledged_that_the_synchronous_standby_lacks(pair, ending):
    config = replace(QUICK, call_timeout=TIMEOUT)
    async with writers(pair.primary, [pair.url] * 4, config=config) as group:
        a, b = group.stores[SEATS:]
        assert (await group.together(*group.seated(), a.increment("n"), b.put("key", 1)))[2] == 1
        await pair.stop_replication()
        leader = group.nodes[0].store.find("s", None, 4.0 if ending == "our timeout" else None)
        idle = group.stores[1].delete("missing")  # it commits nothing, so the followers do not wait behind it
        async with group.line(leader.increment("led"), idle, a.increment("n"), b.put("key", 2, ttl=600)) as tasks:
            idle = tasks.pop(1)
        at_standby = "SELECT count(*) = {} FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE 'CALL%'"
        await group.until(at_standby.format(1))
        if ending == "our timeout":
            with pytest.raises(NoQuorum) as unknown:
                await tasks.pop(0)
            assert unknown.value.executed == "maybe"
            await asyncio.sleep(0.5)  # a cancellation would have arrived
            assert await a.get_many(["led", "n", "key"]) == {"n": 1, "key": 1}
        else:
            await group.admin.execute(f"SELECT {ending}({group.pids[0]})")
            await group.until(at_standby.format(3))  # both followers, and the leader's next attempt
            await asyncio.sleep(0.2)
        assert not any(task.done() for task in tasks)
        await pair.fail_over()
        assert (await asyncio.gather(idle, *tasks))[-2] == 2
        assert await a.get_many(["n", "key"]) == {"n": 2, "key": 2}


# -- roles


def new_role(postgres, url, suffix):
    role = f"{database_name(url)}_{suffix}"
    postgres.sql(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
    return role, url.replace("app:", f"{role}:")


async def test_a_role_that_cannot_create_the_table_works_and_is_told_what_to_do(postgres, url, caplog):
    role, own_url = new_role(postgres, url, "web")
    postgres.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC", database_name(url))
    postgres.sql(ddl("public", role) + DROP_SHARING, database_name(url))
    async with Node("shop", database=own_url, config=QUICK) as node:
        assert (await Shop(node).count(2), await Shop(node).add()) == ([1, 2], 1)
        await node.database.identify()
        [warning] = warnings(caplog)
        assert "clusterkit store ddl --schema public --grant" in warning
    postgres.sql(ddl("public", role), database_name(url))
    async with writers(postgres, [own_url] * 3) as group:
        await group.together(*group.seated(), group.stores[2].put("key", 1))
        assert await group.transaction_of("key") == await group.transaction_of("seat 0")


async def test_the_owner_adds_the_table_for_all_roles_and_each_writes_in_its_own_name(postgres, url, caplog):
    role, other_url = new_role(postgres, url, "web")
    defaults = "SET ROLE app; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC;"
    postgres.sql(defaults + ddl("public", role) + DROP_SHARING, database_name(url))
    async with writers(postgres, [url, url, other_url, other_url, f"{url}&synchronous_commit=local"]) as group:
        a, b, c = group.stores[SEATS:]
        await group.together(*group.seated(), a.put("one", 1), b.put("two", 1), c.put("local", 1))
        seat, one, two, local = [await group.transaction_of(key) for key in ("seat 0", "one", "two", "local")]
        assert (one, len({seat, one, local})) == (two, 3)
    assert not warnings(caplog)


async def test_nodes_that_start_together_add_the_table_once(postgres, url, caplog):
    postgres.sql(f"SET ROLE app; {ddl('public')} {DROP_SHARING}", database_name(url))
    databases = await asyncio.gather(*(open_database(parse_url(url), QUICK, "shop") for _ in range(6)))
    await asyncio.gather(*(database.aclose() for database in databases))
    assert all(database._dialect._tables.can_share for database in databases)
    assert not warnings(caplog)


async def test_a_missing_table_is_still_named(postgres, url):
    postgres.sql(f"SET ROLE app; {ddl()} DROP TABLE clusterkit.clusterkit_request", database_name(url))
    with pytest.raises(StoreError, match="lacks clusterkit_request"):
        await open_database(parse_url(url), QUICK)


async def test_writes_continue_when_the_table_or_a_privilege_disappears(five):
    for change in ("REVOKE ALL ON clusterkit_waiting FROM app", DROP_SHARING):
        await five.admin.execute(change)
        results = await five.together(*(store.increment("n") for store in five.stores))
        assert len({int(result) for result in results}) == 5
    assert await five.stored() == {"n": 10}
