"""A watch delivers, resynchronises or raises, whatever has happened to the store."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterkit import KeyDeleted, KeyPut, NoQuorum, Resynced, Synced
from clusterkit.testing import SimCluster
from tests.simulation.store.state_directories import KEYS, machines_in

pytestmark = pytest.mark.simulation


@asynccontextmanager
async def mirror_of(node):
    """Yield a dictionary that a watch keeps up to date."""
    values = {}

    async def follow(changes):
        async for change in changes:
            match change:
                case KeyPut(key, value):
                    values[key] = value
                case KeyDeleted(key):
                    del values[key]
                case Resynced():
                    values.clear()

    async with node.store("carts").watch() as changes, asyncio.TaskGroup() as tasks:
        following = tasks.create_task(follow(changes))
        yield values
        following.cancel()


@pytest.mark.half_long
@pytest.mark.parametrize("command", ["recover", "remove"])
@pytest.mark.parametrize("is_written", [False, True], ids=["idle", "written"])
async def test_a_watch_follows_a_survivor_that_has_missed_several_terms(tmp_path, command, is_written):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring.start("w", disk=False)
        async with mirror_of(ring["w"]) as values:
            await ring.stop("c")
            for name in "ab":
                await ring.stop(name)
                await ring.start(name)
                await ring.write("w", "lost")
            await ring["w"].store("carts").put("extra", "lost")
            await asyncio.sleep(1)
            assert set(values.values()) == {"lost"}
            await ring.stop("a", "b")
            await ring.start("c")
            await asyncio.sleep(2)
            if command == "recover":
                await ring["w"].store.recover(await ring["w"].store.recovery_plan())
            else:
                for name in "ab":
                    await ring["w"].ring.remove(name)
            if is_written:
                await ring.write("w", "new")
            async with mirror_of(ring["w"]) as later:
                await asyncio.sleep(10)
                assert values == later == dict.fromkeys(KEYS, "new" if is_written else "old")


@pytest.mark.slow
async def test_a_watch_follows_directories_that_are_restored_while_it_runs(tmp_path):
    async with machines_in(tmp_path) as ring:
        await ring.form("abc")
        await ring.stop(*"abc")
        for name in "abc":
            ring.copy(name, f"{name}.snapshot")
        await ring.start(*"abc")
        await ring.start("w", disk=False)
        await ring.write("w", "lost")
        async with mirror_of(ring["w"]) as values:
            await asyncio.sleep(1)
            await ring.stop(*"abc")
            for name in "abc":
                ring.copy(f"{name}.snapshot", name)
            await ring.start(*"abc")
            await asyncio.sleep(15)
            assert values == dict.fromkeys(KEYS, "old")


@pytest.mark.parametrize("size", [3, 4])
async def test_watches_and_listings_work_across_a_broken_link(size):
    keys = [f"key {number}" for number in range(20)]
    async with SimCluster(size) as sim:
        store = sim["a"].store("carts")
        await store.put_many(dict.fromkeys(keys, 1))
        await asyncio.sleep(6)
        async with mirror_of(sim["a"]) as values:
            sim.partition("a", "b")
            await asyncio.sleep(20)
            await sim["c"].store("carts").put_many(dict.fromkeys(keys, 2))
            async with mirror_of(sim["a"]) as later:
                await asyncio.sleep(2)
                assert values == later == {key: value async for key, value in store.items()} == dict.fromkeys(keys, 2)
            sim.heal()
            await asyncio.sleep(10)
            await store.delete(keys[0])
            await asyncio.sleep(1)
            assert values == dict.fromkeys(keys[1:], 2)


async def test_a_member_that_relays_a_watch_closes_without_waiting_for_it():
    async with SimCluster(3) as sim:
        await sim["a"].store("carts").put("ada", 1)
        sim.partition("a", "b")
        await asyncio.sleep(20)
        async with mirror_of(sim["a"]):
            await asyncio.sleep(1)
            await asyncio.wait_for(sim["c"].aclose(leave=False), 2)  # virtual time


@pytest.mark.parametrize("how", ["removed", "left"])
async def test_a_watch_raises_when_its_node_is_no_longer_in_the_ring(how):
    async with SimCluster(3) as sim, sim["a"].store("carts").watch() as changes:
        assert await anext(changes) == Synced()
        await (sim["b"].ring.remove("a") if how == "removed" else sim["a"].ring.leave())
        with pytest.raises(NoQuorum, match="no longer in its ring"):
            await asyncio.wait_for(anext(changes), 60)
