"""Invalidations of a cache between members that share only a database."""

import asyncio

import pytest

import clusterkit
from clusterkit import CacheGroup, NoQuorum
from clusterkit.cache import change_log
from clusterkit.cache.invalidations import KEY
from clusterkit.store.sql import dialect
from tests.support.nodes import eventually


@pytest.fixture
def prices():
    return {"pear": 10, "plum": 10, "fig": 10}


@pytest.fixture
async def caches(start_separated, prices):
    async def load(key):
        return prices[key]

    nodes = await start_separated(lambda _: None)
    with clusterkit.deadline(0.001):  # that of a request which creates the group
        caches = [CacheGroup(node, "prices", load) for node in nodes]
    await eventually(lambda: all(node.database.attendance.unreached for node in nodes))
    assert await caches[1].get_many(prices) == prices
    prices.update(dict.fromkeys(prices, 12))
    return caches


async def until_served(cache, expected):
    async with asyncio.timeout(60):
        while await cache.get_many(expected) != expected:
            await asyncio.sleep(0.02)


async def test_an_invalidation_is_reported_as_missed_and_arrives_through_the_database(caches):
    one, other = caches
    result = await one.invalidate("pear")
    assert (result.reached, result.missed) == ((), (other._kernel.id,))
    assert [key async for key, _ in one._node.store(change_log.STORE).items()]
    await until_served(other, {"pear": 12, "plum": 10, "fig": 10})
    await one.invalidate(prefix="p")
    await until_served(other, {"pear": 12, "plum": 12, "fig": 10})
    await one.invalidate(all=True)
    await until_served(other, {"fig": 12})


async def test_a_failed_write_is_repeated_and_a_close_waits_for_it(caches, monkeypatch):
    one, other = caches
    database = one._node.database
    submit, failures = database.submit, [NoQuorum("the database is away")]

    def fail_once(operation, *arguments):
        if operation.key.startswith(change_log.STORE) and failures:
            raise failures.pop()
        return submit(operation, *arguments)

    monkeypatch.setattr(database, "submit", fail_once)
    monkeypatch.setattr(change_log, "_CLOSE", 60)
    await one.invalidate("pear", timeout=0.001)
    await one.aclose()
    assert not failures
    await until_served(other, {"pear": 12, "plum": 10})


async def test_a_node_that_may_have_missed_invalidations_forgets_all_values(caches):
    one, other = caches
    store = one._node.store(change_log.STORE)
    await store.put("prices/1", ["c", 1, 1, KEY, "pear"])
    await until_served(other, {"pear": 12, "plum": 10})
    async with other._node.store.backend._feeds[change_log.STORE]._reading:  # as while the node is cut off
        for _ in range(2):
            await store.put("other/1", 1)
        [(newest,)] = await one._node.database.query(dialect.NEWEST)
        await one._node.database.execute(dialect.TRIM_CHANGES, 0, newest)
    await until_served(other, {"plum": 12})
