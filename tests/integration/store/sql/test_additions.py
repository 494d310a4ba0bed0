"""Increments that PostgreSQL computes give what Python would, and count once whatever happens to their connection."""

import asyncio
import random
from itertools import accumulate

import pytest

from clusterkit import KeyPut, NoQuorum, Synced, UsageError
from clusterkit.services.store.counters import Addition
from clusterkit.services.store.limits import pack
from clusterkit.services.store.protocol.operations import OK
from clusterkit.services.store.updates import TURNS, turn_of
from tests.integration.store.sql.test_postgres import wired
from tests.support.nodes import eventually
from tests.support.postgres import database_name

pytestmark = pytest.mark.slow

EDGES = [
    sign * (1 << bits) + step for bits in (0, 5, 7, 8, 15, 16, 31, 32, 51) for sign in (1, -1) for step in (-1, 0, 1)
]
FLOATS = [0.0, 0.1, -2.5, 1e-200, -1e200, 1 / 3, 2.0**53]
LEFT_TO_PYTHON = [(1 << 63) - 1, 1 << 63, (1 << 64) - (1 << 50), (1 << 50) - (1 << 63), 5e-324, 1.7e308, float("inf")]


async def test_the_server_adds_like_python(make_storage):
    [node] = await make_storage("postgresql").start()
    store, chance = node.store("s"), random.Random(1)
    steps = [[1], [-1], [0], [40, -300, 1 << 41], [0.1, 0.2, 0.3], [3, -0.7, 1], [1e-300]]
    starts = [*EDGES, *FLOATS, *LEFT_TO_PYTHON, (1 << 60) + 1]
    starts += [chance.uniform(-1, 1) * 10 ** chance.randint(-99, 99) for _ in range(30)]
    cases = {f"{start!r} {amounts}": (start, amounts) for start in starts for amounts in steps}
    await store.put_many({key: start for key, (start, _) in cases.items()})

    async def check(key, start, amounts):
        expected = list(accumulate(amounts, initial=start))[1:]
        assert repr(await asyncio.gather(*(store.increment(key, amount) for amount in amounts))) == repr(expected)
        item = await store.item(key)
        assert repr(item.value) == repr(expected[-1]), key
        if start in EDGES or start in FLOATS:
            assert item.version.endswith(pack(start).hex()), "the server has left it to Python"

    await asyncio.gather(*(check(key, *case) for key, case in cases.items()))
    for value in (True, None, "1", b"", [], "long" * 10_000):
        await store.put("other", value)
        with pytest.raises(UsageError, match="not a number"):
            await store.increment("other")
        assert await store.get("other") == value
    assert await store.increment("large", 1 << 62) == 1 << 62


async def test_an_expired_counter_starts_again_and_watchers_see_each_number(make_storage, monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.sql.backend._TIDY", 3_600)
    one, other = (node.store("s") for node in await make_storage("postgresql").start(2))
    await one.put("key", 7, ttl=0.001)
    await asyncio.sleep(0.01)
    async with other.watch() as changes, asyncio.timeout(60):
        assert await anext(changes) == Synced()
        assert [await one.increment("key", 200, ttl=ttl) for ttl in (600, 6_000)] == [200, 400]
        item = await other.item("key")
        assert 300 < item.ttl < 600
        assert [(await anext(changes)).value, await anext(changes)] == [200, KeyPut("key", 400, item.version)]
    await other.put("key", 0, version=item.version)


async def test_one_batch_may_have_a_key_twice(make_storage):
    [node] = await make_storage("postgresql").start()
    added = await asyncio.gather(*(node.database.submit(Addition("put", 0, "s\0key", pack([1]))) for _ in range(3)))
    assert [outcome[:2] for outcome in added] == [(OK, None), (OK, pack(1)), (OK, pack(2))]


async def test_an_increment_waits_for_the_turn_of_an_update_but_not_forever(make_storage):
    [node] = await make_storage("postgresql").start()
    await node.store.find(TURNS, None, 60).put(turn_of("s\0key").partition("\0")[2], None, ttl=600)
    counting = asyncio.create_task(node.store("s").increment("key"))
    assert not (await asyncio.wait([counting], timeout=0.2))[0]
    assert await counting == 1


KEY = "trigger payload"  # `Wire` breaks the connection of a statement with these words


async def test_an_increment_whose_answer_is_lost_counts_once(postgres):
    async with wired(postgres) as (node, wire):
        await node.store("s").put(KEY, -2)
        await node.store("s").increment(KEY)
        wire.fault = "lose the answer"
        assert await node.store("s").increment(KEY, 5) == 4
        assert (wire.fault, await node.store("s").get(KEY)) == (None, 4)


@pytest.mark.parametrize("is_applied", [True, False])
async def test_a_retry_counts_each_increment_of_a_shared_write_once(postgres, is_applied):
    async with wired(postgres) as (node, _):
        store, database = node.store("s"), node.database
        submit, held = database.submit, []

        def lose(operation, *_):
            held.append(operation)
            raise NoQuorum("no answer", executed="maybe")

        database.submit = lose
        errors = await asyncio.gather(*(store.increment("key", n) for n in (1, 10)), return_exceptions=True)
        database.submit = submit
        if is_applied:
            await submit(held[0])
        assert await store.increment("key", 100) == (111 if is_applied else 100)
        assert await store.increment("key", 1, retry=errors[0]) == (1 if is_applied else 101)
        await submit(held[0])  # as a statement that arrives late
        assert await store.increment("key", 10, retry=errors[1]) == (11 if is_applied else 111)
        assert await store.get("key") == 111


async def test_an_addition_that_arrives_after_a_later_write_does_nothing(postgres):
    async with wired(postgres) as (node, wire):
        store = node.store("s")
        wire.fault = "hold the commit"
        first = asyncio.create_task(store.increment(KEY))
        await eventually(lambda: wire.fault is None)
        await asyncio.wait([first])
        await store.put(KEY, 10)
        wire.release.set()
        await eventually(lambda: wire.is_answered)
        assert (await first, await store.get(KEY)) == (1, 10)


@pytest.mark.parametrize("may_create", [True, False])
async def test_increments_continue_when_the_function_disappears(postgres, make_storage, may_create):
    storage = make_storage("postgresql")
    [node] = await storage.start()
    await node.store("s").increment("key")
    keep_out = "" if may_create else "ALTER SCHEMA clusterkit OWNER TO admin; GRANT USAGE ON SCHEMA clusterkit TO app;"
    postgres.sql(f"{keep_out} DROP FUNCTION clusterkit_add", database_name(storage.url))
    assert [await node.store("s").increment("key") for _ in range(2)] == [2, 3]
    assert node.database.can_add is may_create
