"""How many round trips each operation takes to a distant PostgreSQL, and what the shortcuts must not change."""

import asyncio
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from clusterkit import Config, Conflict, Node, StaleToken, job
from clusterkit.services.keyed.state import cache_lease
from clusterkit.services.store.sql import backend, roster
from clusterkit.services.store.sql.postgres.sharing import LONE_ADD, SHARE_ADD
from tests.integration.store.sql.released_member import Account
from tests.support.distant import Distant
from tests.support.nodes import eventually

pytestmark = pytest.mark.slow

MANUAL = (Path(__file__).parents[4] / "docs/operations/postgresql.md").read_text()
TABLE = dict(
    re.findall(r"^\| (.+) \| (\d) \|$", MANUAL.partition("### Round trips")[2].partition("\n#")[0], re.MULTILINE)
)


@job
async def nothing():
    pass


@pytest.fixture(autouse=True)
def _no_upkeep(monkeypatch):
    """Leave only the statements that an operation waits for."""
    for module, name in ((backend, "_TIDY"), (roster, "_POLL"), (roster, "RENEW")):
        monkeypatch.setattr(module, name, 3_600)


@asynccontextmanager
async def distant(postgres, port=None, members=1):
    async with Distant(port or postgres.port, 0.004) as proxy, AsyncExitStack() as stack:
        url = postgres.new_database(proxy.port, "?sslmode=disable")
        config = Config(call_timeout=60, lock_lease=3_000)
        yield (
            proxy,
            [await stack.enter_async_context(Node("shop", database=url, config=config)) for _ in range(members)],
        )


async def trips(proxy, operation):
    """Return the least count of a few calls: the first on each connection also prepares its statements."""
    counts = []
    for _ in range(5):
        proxy.trips.clear()
        await operation()
        counts.append(len(proxy.trips))
    return min(counts)


@pytest.mark.parametrize("route", ["direct", "pgbouncer"])
async def test_the_table_of_the_manual(postgres, request, route, monkeypatch):
    for name in ("LEASE", "_BUSY", "_BUSY_POLL", "_IDLE_POLL"):  # as if each renewal arrived in time
        monkeypatch.setattr(cache_lease, name, 3_600)
    async with distant(postgres, request.getfixturevalue("pgbouncer") if route == "pgbouncer" else None) as (
        proxy,
        [node],
    ):
        store, account, numbers = node.store("s"), node.actors(Account)["ada"], iter(range(1_000))
        await account.add()  # its class has finished starting
        versions = [await store.put("conditional", 0)]
        await store.put_many({f"old {number}": 0 for number in range(5)})
        old = (f"old {number}" for number in range(5))

        async def conditional():
            versions.append(await store.put("conditional", 1, version=versions[-1]))

        async def refused():
            with pytest.raises(Conflict):
                await store.put("conditional", 1, version=versions[0])

        async def lock(name):
            async with node.lock(name):
                pass

        operations = {
            "`get`, `get_many`": [lambda: store.get("key"), lambda: store.get_many(["a", "b"])],
            "`put`, `put_many`, `delete`, `delete_many`, also with `version` or `ttl`": [
                lambda: store.put("key", 1),
                lambda: store.put("key", 1, ttl=600),
                lambda: store.put(f"new {next(numbers)}", 1, version=""),
                lambda: store.put_many({"a": 1, "b": 2}, ttl=600),
                conditional,
                refused,
                lambda: store.delete(next(old)),
                lambda: store.delete("missing"),
                lambda: store.delete_many(["missing", "absent"]),
            ],
            "`increment`, however many members share the key": [
                lambda: store.increment("count"),
                lambda: store.increment("sum", 0.1, ttl=600),
                lambda: asyncio.gather(*(store.increment(key) for key in "xyxyxy")),
            ],
            "`update`, if no other write intervenes": [lambda: store.update("key", lambda value: value + 1)],
            "a write with a `fence` whose token the store has seen": [lambda: store.put("key", 1, fence=("lock", 7))],
            "taking and releasing a lock that this node held last": [lambda: lock("report")],
            "taking and releasing any other free lock": [lambda: lock(f"lock {next(numbers)}")],
            "`enqueue`": [lambda: node.jobs.enqueue(nothing)],
            "a saved change of a running actor by key": [account.add],
            "reading a running actor by key": [account.read],
        }
        found = {name: {await trips(proxy, one) for one in some} for name, some in operations.items()}
        assert found == {name: {int(count)} for name, count in TABLE.items()}


async def test_members_that_share_a_counter_never_repeat_an_increment(postgres):
    async with distant(postgres, members=3) as (proxy, nodes):

        async def count(node):
            return [await node.store("s").increment("count") for _ in range(20)]

        proxy.trips.clear()
        counted = await asyncio.gather(*map(count, nodes))
        assert sorted(number for numbers in counted for number in numbers) == list(range(1, 61))
        commits = [sql for sql in proxy.trips if re.search("clusterkit_(share|add|commit|assume)[(]", sql)]
        assert 60 <= len(commits) <= 60 + 9  # and their preparation
        assert set(commits) <= {SHARE_ADD, LONE_ADD}


async def test_a_statement_takes_a_connection_that_is_free_before_a_new_one_is_open(postgres, monkeypatch):
    async with distant(postgres) as (_, [node]):
        database, may_connect = node.database, asyncio.Event()
        pool = database._dialect._connections
        set_up = pool._set_up

        async def slowly(connection):
            await may_connect.wait()
            await set_up(connection)

        async def backends():
            asked = (database.query("SELECT pg_backend_pid()") for _ in range(12))
            return {rows[0][0] for rows in await asyncio.gather(*asked)}

        await eventually(lambda: pool._spare is None and not pool._in_use)
        pool._drop_idle(0)
        [(first,)] = await database.query("SELECT pg_backend_pid()")
        monkeypatch.setattr(pool, "_set_up", slowly)
        assert await backends() == {first}
        may_connect.set()
        seen = set()
        async with asyncio.timeout(60):
            while len(seen) < 3:
                seen |= await backends()
        assert len(seen | await backends()) == 3


def polls(proxy):
    return sum("GROUP BY start, writer" in sql for sql in proxy.trips)


@pytest.mark.parametrize(("lease", "more_polls"), [(3_600, 0), (0.0, 1)])
async def test_a_message_uses_the_renewal_in_flight_only_if_it_arrived_within_its_lease(
    postgres, monkeypatch, lease, more_polls
):
    for name, value in (("LEASE", 0.0), ("_BUSY_POLL", 3_600), ("_IDLE_POLL", 3_600), ("_WAIT", 0.0)):
        monkeypatch.setattr(cache_lease, name, value)
    async with distant(postgres) as (proxy, [node]):
        accounts = node.actors(Account)
        await asyncio.gather(accounts["ada"].add(), accounts["bob"].add())
        own = node.actors.parts_of(Account).holder._lease
        proxy.trips.clear()
        proxy.answers.clear()
        first = asyncio.create_task(accounts["ada"].read())
        await eventually(lambda: polls(proxy))
        second = asyncio.create_task(accounts["bob"].read())
        await eventually(lambda: len(own._waiting) == 2)
        monkeypatch.setattr(cache_lease, "LEASE", lease)
        refreshes, refresh = [], own._refresh

        async def counted(**options):
            refreshes.append(len(own._waiting))
            return await refresh(**options)

        own._refresh = counted
        proxy.answers.set()
        assert await asyncio.gather(first, second) == [1, 1]
        assert sum(refreshes) == more_polls


async def test_the_classes_of_a_node_share_their_polls_and_tell_their_writers_apart(make_storage):
    one, other = await make_storage("postgresql").start(2)
    database, names = one.database, ("a", "ab", "c")
    stamp = (await database.poll("\0\0rx", "a\0", None)).stamp
    await other.store("ab").put("key", 1)
    await one.store("c").put("key", 1)
    answers = await asyncio.gather(
        *(database.poll("\0\0rx", f"{name}\0", stamp) for name in names),
        *(database.poll("\0\0rx", "ab\0", since) for since in (stamp + 1, stamp + 3, None)),
    )
    ids = [{node.database.new_request()[:8]} for node in (other, one)]
    assert [answer.writers for answer in answers] == [set(), *ids, set(), None, None]
    assert len({answer.sent for answer in answers}) == 1


async def test_writes_without_a_read_respect_expiry_times_and_fences(make_storage):
    one, other = (node.store("s") for node in await make_storage("postgresql").start(2))
    version = await one.put("kept", 1, ttl=600)
    await one.update("kept", lambda value: value + 1)
    assert 300 < (await other.item("kept")).ttl < 600
    version = await one.put("kept", 3, version=(await one.item("kept")).version, ttl=6_000)
    assert 3_000 < (await other.item("kept")).ttl < 6_000
    await one.put("kept", 4, version=version)
    await one.update("kept", lambda value: value + 1)
    assert (await other.item("kept")).ttl is None

    version = await one.put("expired", 1, ttl=0.001)  # its row stays, because nobody tidies
    await asyncio.sleep(0.01)
    with pytest.raises(Conflict):
        await one.put("expired", 2, version=version)
    await one.put("expired", 3, version="")

    for wrong in ("not hexadecimal", " ", version):
        with suppress(Conflict):
            await one.delete("expired", version=wrong)
    assert await other.get("expired") == 3

    await one.put("fenced", 1, fence=("lock", 1))
    await other.put("fenced", 2, fence=("lock", 2))
    with pytest.raises(StaleToken):
        await one.put("fenced", 3, fence=("lock", 1))
