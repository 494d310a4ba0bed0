"""A watch of one key needs one partition, and a request for changes lists only the partitions of its receiver."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from clusterkit import KeyDeleted, KeyPut, NoQuorum, Resynced, Synced
from clusterkit.services.store.replication.readers import Readers
from clusterkit.services.store.routing.news import PARTIAL
from clusterkit.testing import SimCluster
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation(seed=1)
MANY = {f"key {number}": 0 for number in range(300)}


@pytest.fixture
def requests(monkeypatch):
    """Record the member, the method and the arguments of each request of a listing or watch."""
    found, ask = [], Readers._ask

    def record(self, name, method, seconds, *arguments):
        found.append((name, method.__name__, arguments))
        return ask(self, name, method, seconds, *arguments)

    monkeypatch.setattr(Readers, "_ask", record)
    return found


async def take(changes, count):
    return [await asyncio.wait_for(anext(changes), 5) for _ in range(count)]  # virtual time


def key_on(sim, store, name):
    return next(key for key in MANY if sim["a"].ring.range(store.ring_key(key), 1)[0].name == name)


async def test_opening_a_watch_of_one_key_takes_one_request(requests):
    async with SimCluster(5) as sim:
        store = sim["a"].store("carts")
        versions = await store.put_many(MANY)
        requests.clear()
        async with store.watch(key="key 1") as changes:
            assert [method for _, method, _ in requests] == ["page_of_partition"]
            assert await take(changes, 2) == [KeyPut("key 1", 0, versions["key 1"]), Synced()]


async def test_a_leader_that_was_cut_off_does_not_begin_a_watch_of_a_key_with_its_old_value():
    async with SimCluster(3) as sim:
        store = sim["a"].store("carts")
        await store.put(key := key_on(sim, store, "a"), "old")
        sim.partition(["a"], ["b", "c"])
        with pytest.raises(NoQuorum):
            await store.watch(key=key).__aenter__()


@pytest.mark.slow
async def test_watches_of_keys_get_each_of_their_changes_once_and_no_others():
    keys = [*MANY][:40]  # more than a request names, some in one partition, and many that begin with another
    async with SimCluster(3) as sim, AsyncExitStack() as stack:
        store, writer = sim["a"].store("carts"), sim["b"].store("carts")
        watches = {}
        for key in keys:
            watches[key] = await stack.enter_async_context(store.watch(key=key))
            assert await take(watches[key], 1) == [Synced()]
        second = await stack.enter_async_context(store.watch(key=keys[1]))
        assert await take(second, 1) == [Synced()]
        for value in (1, 2):
            versions = await writer.put_many(dict.fromkeys(MANY, value))
            for key, changes in [*watches.items(), (keys[1], second)]:
                assert await take(changes, 1) == [KeyPut(key, value, versions[key])]
        await writer.delete(keys[1])
        assert await take(second, 1) == [KeyDeleted(keys[1])]


async def test_a_watch_of_one_key_depends_only_on_its_own_partition():
    async with SimCluster(3) as sim:
        store = sim["a"].store("carts", copies=1)
        await store.put_many(MANY)
        here, away = key_on(sim, store, "b"), key_on(sim, store, "c")
        sim.crash("c")
        async with store.watch(key=here) as changes:
            version = await store.put(here, 1)
            assert (await take(changes, 3))[1:] == [Synced(), KeyPut(here, 1, version)]
            with pytest.raises(NoQuorum, match="c did not answer"):
                await store.watch(key=away).__aenter__()


@pytest.mark.parametrize("argument", ["prefix", "key"])
async def test_a_watch_continues_at_a_new_leader_without_resynchronising(argument):
    async with SimCluster(3) as sim:
        store = sim["a"].store("carts")
        await store.put_many(MANY)
        key = key_on(sim, store, "c") if argument == "key" else "key 299"
        leader = sim["a"].ring.range(store.ring_key(key), 1)[0].name
        store = sim["a" if leader != "a" else "b"].store("carts")
        async with store.watch(**{argument: key}) as changes:
            await take(changes, 2)
            await asyncio.sleep(1)
            sim.crash(leader, reset=True)
            written = [KeyPut(key, value, await store.put(key, value)) for value in (1, 2, 3)]
            assert await take(changes, 3) == written


@pytest.mark.slow
async def test_a_watch_of_one_key_follows_directories_that_are_restored(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring.stop(*"abc")
        for name in "abc":
            ring.copy(name, f"{name}.snapshot")
        await ring.start(*"abc")
        await ring.start("w", disk=False)
        await ring.write("w", "lost")
        async with ring["w"].store("carts").watch(key=KEYS[0]) as changes:
            assert (await take(changes, 2))[0].value == "lost"
            await ring.stop(*"abc")
            for name in "abc":
                ring.copy(f"{name}.snapshot", name)
            await ring.start(*"abc")
            await asyncio.sleep(15)
            resynced, put, synced = await take(changes, 3)
            assert (resynced, put.value, synced) == (Resynced(), "old", Synced())


@pytest.mark.slow
async def test_an_idle_watch_sends_the_stamp_of_each_partition_to_one_member(requests):
    async with SimCluster(5) as sim:
        store = sim["a"].store("carts")
        await store.put_many(MANY)
        existing = len({store.ring_key(key) for key in MANY})
        async with store.watch("other") as changes:
            await take(changes, 1)
            await asyncio.sleep(15)
            requests.clear()
            await asyncio.sleep(10)  # one request to each member
            assert sorted((name, method) for name, method, _ in requests) == [(name, "changes") for name in sim.names]
            listed = [part for _, _, arguments in requests for part in arguments[3::2] if part != PARTIAL]
            assert len(listed) == len(set(listed)) == existing
