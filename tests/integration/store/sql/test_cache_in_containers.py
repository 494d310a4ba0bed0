"""Invalidations of a cache between members that share only a database."""

import asyncio

import pytest

import clusterkit
from clusterkit import CacheGroup, NoQuorum
from clusterkit.services.cache.invalidations import KEY, unpack_invalidations
from clusterkit.services.cache.peers import META
from clusterkit.services.store.sql import dialect, relay, roster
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
    assert [key async for key, _ in one._node.store(META).items()]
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
        if operation.key.startswith(META) and failures:
            raise failures.pop()
        return submit(operation, *arguments)

    monkeypatch.setattr(database, "submit", fail_once)
    monkeypatch.setattr(relay, "_CLOSE", 60)
    await one.invalidate("pear", timeout=0.001)
    await one.aclose()
    assert not failures
    await until_served(other, {"pear": 12, "plum": 10})


async def test_an_invalidation_does_not_wait_in_a_known_outage_and_arrives_after_it(caches, monkeypatch):
    one, other = caches
    database = one._node.database
    submit = database.submit

    def fail(operation, *arguments):
        if operation.key.startswith(META):
            raise NoQuorum("the database is away")
        return submit(operation, *arguments)

    with monkeypatch.context() as outage:
        outage.setattr(database, "submit", fail)
        outage.setattr(roster.Roster, "failure", "no answer")
        async with asyncio.timeout(10):
            assert (await one.invalidate("pear", timeout=60)).missed == (other._kernel.id,)
    await until_served(other, {"pear": 12, "plum": 10})


async def test_invalidations_pass_both_ways_between_nodes_with_the_same_name(caches, prices):
    for writer, reader in (caches, reversed(caches), caches):
        await reader.get("fig")
        prices["fig"] += 1
        await writer.invalidate("fig")
        await until_served(reader, {"fig": prices["fig"]})


async def test_an_invalidation_does_not_wait_for_the_writes_of_later_ones(caches, monkeypatch):
    one, _ = caches
    database = one._node.database
    submit = database.submit

    async with asyncio.TaskGroup() as tasks:

        def invalidate_meanwhile(operation, *arguments):
            if operation.key.startswith(META):
                tasks.create_task(one.invalidate("plum"))
            return submit(operation, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(database, "submit", invalidate_meanwhile)
            await asyncio.wait_for(one.invalidate("pear", timeout=600), 60)


async def test_invalidations_that_nobody_waits_for_share_a_write_and_are_written_at_the_close(tmp_path, monkeypatch):
    monkeypatch.setattr(relay, "_REST", 600, raising=False)
    monkeypatch.setattr(relay, "_CLOSE", 60)
    url, keys = f"sqlite:///{tmp_path}/shop.db", [str(number) for number in range(20)]
    async with clusterkit.Node("shop", database=url) as node:
        cache = CacheGroup(node, "prices", None, owns=False)
        for key in keys:
            await cache.invalidate(key)
            await node.store("other").put(key, 1)
    async with clusterkit.Node("shop", database=url) as node:
        writes = [unpack_invalidations(value) async for _, value in node.store(META).items()]
    assert len(writes) == 2
    assert {invalidation.text for write in writes for invalidation in write} == set(keys)


async def test_a_node_that_may_have_missed_invalidations_forgets_all_values(caches):
    one, other = caches
    store = one._node.store(META)
    await store.put("prices/1", ["c", 1, 1, KEY, "pear"])
    await until_served(other, {"pear": 12, "plum": 10})
    async with other._node.store.backend._feeds[META]._reading:  # as while the node is cut off
        for _ in range(2):
            await store.put("other/1", 1)
        [(newest,)] = await one._node.database.query(dialect.NEWEST)
        await one._node.database.execute(dialect.TRIM_CHANGES, 0, newest)
    await until_served(other, {"plum": 12})
