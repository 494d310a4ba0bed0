"""A busy node after an outage of its database, and what becomes of the writes that have timed out."""

import asyncio
import sqlite3
import threading
import time
from contextlib import asynccontextmanager, closing
from itertools import count

import pytest

from clusterkit import Config, Node, NoQuorum
from clusterkit.services.store.disposable import postgres as disposable
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql import sqlite
from tests.support.distant import Distant
from tests.support.nodes import eventually
from tests.support.postgres import database_name

pytestmark = pytest.mark.slow

TIMEOUT = 2.0
CONFIG = Config(call_timeout=TIMEOUT, watchdog=None)
SLOW_COMMITS = """
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep({}); RETURN NULL; END';
    CREATE TRIGGER slow AFTER INSERT ON clusterkit_change EXECUTE FUNCTION slow()"""


class Site:
    """A node whose database can be made slow, and can stall."""

    def __init__(self, node, slow_down, outage):
        self.node, self.slow_down, self.outage = node, slow_down, outage


@asynccontextmanager
async def sqlite_site(folder, monkeypatch):
    def slow_down(seconds):
        commit = sqlite._run_commit
        monkeypatch.setattr(sqlite, "_run_commit", lambda *args, **more: time.sleep(seconds) or commit(*args, **more))

    @asynccontextmanager
    async def outage():
        with closing(sqlite3.connect(folder / "shop.db", timeout=60, check_same_thread=False)) as db:
            await asyncio.to_thread(db.execute, "BEGIN IMMEDIATE")
            yield

    async with Node("shop", database=f"sqlite:///{folder}/shop.db", config=CONFIG) as node:
        yield Site(node, slow_down, outage)


@asynccontextmanager
async def postgres_site(postgres, round_trip=0.02):
    @asynccontextmanager
    async def outage():
        proxy.answers.clear()
        yield
        proxy.answers.set()

    async with Distant(postgres.port, round_trip) as proxy:
        url = postgres.new_database(proxy.port, "?sslmode=disable")
        async with Node("shop", database=url, config=CONFIG) as node:
            yield Site(node, lambda seconds: postgres.sql(SLOW_COMMITS.format(seconds), database_name(url)), outage)


@pytest.fixture(params=["sqlite", "postgresql"])
async def site(request, tmp_path, monkeypatch):
    is_file = request.param == "sqlite"
    async with (
        sqlite_site(tmp_path, monkeypatch) if is_file else postgres_site(request.getfixturevalue("postgres")) as made
    ):
        yield made


async def through_an_outage(site, operation, rate, may_fail=lambda _: False):
    """Begin ``rate`` operations a second, through an outage, until they succeed again. Return each one's outcome.

    ``operation`` takes a number. ``may_fail`` says whether that one may time out in calm times too.
    """
    outcomes, streak = {}, 0

    async def run(number):
        nonlocal streak
        try:
            await operation(number)
            outcomes[number] = "yes"
            streak += 1
        except NoQuorum as error:
            outcomes[number] = error.executed
            if not may_fail(number):
                streak = 0

    async def visitors():
        began = time.monotonic()
        for number in count():
            tasks.create_task(run(number))
            await asyncio.sleep(began + number / rate - time.monotonic())

    async with asyncio.TaskGroup() as tasks:
        traffic = tasks.create_task(visitors())
        await eventually(lambda: streak > rate / 2)
        async with site.outage():
            await asyncio.sleep(2 * TIMEOUT)
        streak = 0
        await eventually(lambda: streak > 2 * rate)
        traffic.cancel()
    assert set(outcomes.values()) != {"yes"}
    return outcomes


@pytest.mark.parametrize(
    ("commit", "rate", "timeouts"),
    [
        pytest.param(0.3 * TIMEOUT, 100, [TIMEOUT], id="slow commits"),
        pytest.param(0.1 * TIMEOUT, 100, [0.01, TIMEOUT, 0.1, 60], id="mixed timeouts"),
        pytest.param(0.02 * TIMEOUT, 1_000, [TIMEOUT], id="many batches"),
    ],
)
@pytest.mark.parametrize("ttl", [None, 3_600], ids=["blind", "planned"])
async def test_writes_succeed_again_and_executed_is_right(site, commit, rate, timeouts, ttl):
    store = site.node.store("visits")

    async def put(number):
        await store.with_(timeout=timeouts[number % len(timeouts)]).put(str(number), number, ttl=ttl)

    site.slow_down(commit)
    outcomes = await through_an_outage(site, put, rate, lambda number: timeouts[number % len(timeouts)] < TIMEOUT)
    await store.with_(timeout=60).put("-1", -1)
    stored = {value async for _, value in store.with_(timeout=60).items()}
    assert {number for number, outcome in outcomes.items() if outcome == "yes"} <= stored
    assert stored.isdisjoint(number for number, outcome in outcomes.items() if outcome == "no")


@pytest.mark.parametrize("kind", ["listings", "disposable"])
async def test_statements_that_queue_for_a_connection_succeed_again(postgres, kind):
    async with postgres_site(postgres, 0.01) as site:
        store, pages = site.node.store("visits"), site.node.store._disposable("pages", 1_000_000)

        async def use(number):
            if kind == "listings":
                assert [key async for key, _ in store.items()] == []
            else:
                await pages.put(str(number), number)

        await through_an_outage(site, use, 100)


async def test_a_write_that_times_out_neither_stops_its_batch_nor_lands_after_a_later_increment(site):
    store = site.node.store("visits").with_(timeout=60)
    await store.increment("count")
    site.slow_down(1)
    patient = asyncio.create_task(store.put("other", 1))
    [hasty] = await asyncio.gather(store.with_(timeout=0.5).put("count", 10), return_exceptions=True)
    assert isinstance(hasty, NoQuorum)
    total = await store.increment("count")
    await patient
    assert total in ((2, 11) if hasty.executed == "maybe" else (2,))
    assert await store.get_many(["count", "other"]) == {"count": total, "other": 1}


async def test_a_write_that_times_out_before_its_commit_is_left_out_of_its_batch(tmp_path, monkeypatch):
    async with sqlite_site(tmp_path, monkeypatch) as site:
        store, may_write = site.node.store("visits").with_(timeout=60), threading.Event()
        blocking = asyncio.create_task(site.node.database.sqlite.write(lambda _: may_write.wait(60)))
        patient = asyncio.create_task(store.put("patient", 1))
        hasty = asyncio.create_task(store.with_(timeout=0.2).put("hasty", 1))
        await asyncio.wait([hasty])
        may_write.set()
        await asyncio.gather(blocking, patient)
        assert hasty.exception().executed == "no"
        assert await store.get_many(["patient", "hasty"]) == {"patient": 1}


async def test_a_later_increment_does_not_overtake_a_write_that_has_timed_out_on_its_way(postgres):
    async with Distant(postgres.port, 0) as proxy:
        url = postgres.new_database(proxy.port, "?sslmode=disable")
        async with Node("shop", database=url, config=Config(call_timeout=60, watchdog=None)) as node:
            store = node.store("visits")
            await asyncio.gather(*(node.database.query("SELECT pg_sleep(1)") for _ in range(3)))  # opens connections

            def delay_the_put(data):
                if b"patient" in data:
                    proxy.round_trip = 6
                    asyncio.get_running_loop().call_soon(setattr, proxy, "round_trip", 0)
                return data

            proxy.rewrite = delay_the_put
            patient = asyncio.create_task(store.put("patient", 1))
            [hasty] = await asyncio.gather(store.with_(timeout=1).put("count", 10), return_exceptions=True)
            assert isinstance(hasty, NoQuorum)
            total = await store.increment("count")
            await patient
            assert await store.get("count") == total


@pytest.mark.parametrize("write", ["put", "delete", "clear", "swap"])
async def test_a_disposable_increment_that_has_timed_out_does_not_land_after_a_later_write(postgres, write):
    async with Node("shop", database=postgres.new_database(), config=Config(call_timeout=60, watchdog=None)) as node:
        table = node.store._disposable("pages", 1_000_000).table
        await table.put({"count": 5}, None)
        version = (await table.row("count")).version
        run, may_add = table._run, asyncio.Event()

        async def delay_additions(sql, *arguments, **options):
            if sql is disposable._ADD_MANY:
                await may_add.wait()
            return await run(sql, *arguments, **options)

        table._run = delay_additions
        patient = table._additions.add(KeyOperation("put", 0, "other", b"1"), 60)
        with pytest.raises(NoQuorum):
            await table._additions.add(KeyOperation("put", 0, "count", b"1"), 0.1)
        await table.put({"unrelated": 1}, None)

        writes = {
            "put": lambda: table.put({"count": 0}, None),
            "delete": lambda: table.delete(["count"]),
            "clear": table.clear,
            "swap": lambda: table.swap("count", version, None, None),
        }
        later = asyncio.create_task(writes[write]())
        await asyncio.wait([later], timeout=0.5)
        may_add.set()
        await asyncio.gather(later, patient)
        expected = {"put": 0, "swap": 6}.get(write)  # the increment changes the version
        assert (await table.read(["count"])).get("count") == expected
