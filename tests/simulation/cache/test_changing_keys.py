"""Slow loads and handovers while keys are invalidated, and the errors of an owner that is stopping."""

import asyncio

import pytest

from clusterkit import CacheGroup, LoadFailed
from clusterkit.testing import Conditions, SimCluster
from tests.integration.cache.cache_source import Source, caches, owned, owned_many

pytestmark = pytest.mark.simulation(seed=1)


@pytest.mark.parametrize("reads_again", [False, True])
async def test_only_earlier_readers_get_the_value_of_an_invalidated_load_whenever_that_ends(reads_again):
    async with SimCluster(2, conditions=Conditions(latency=0.03, jitter=0, fragmentation=0)) as sim:
        source = Source(**{"*": "old"})
        owner, reader = (CacheGroup(sim[name], "scores", source.load) for name in "ab")
        await asyncio.sleep(2)
        for step, key in enumerate(owned_many(owner, 20)):  # some loads end between two requests of the reader
            source.open.clear()
            early = asyncio.create_task(reader.get(key))
            await asyncio.sleep(0.4)
            source.values[key] = "new"
            await owner.invalidate(key)
            late = asyncio.create_task(reader.get(key)) if reads_again else None
            await asyncio.sleep(0.5 + step * 0.02)
            source.open.set()
            assert await early == "old" or reads_again
            assert await (late or reader.get(key)) == "new"
            assert source.asked.count(key) == 2
        await asyncio.sleep(1)
        assert not owner._loads._slow


async def test_keys_are_handed_over_although_their_invalidations_need_several_messages():
    async with caches(Source(**{"*": 1})) as them:
        keys = owned_many(them["a"], 1_000)
        await asyncio.gather(*(them["b"].invalidate(key) for key in keys))
        await them["a"].get_many(keys)
        await them.sim.stop("a")
        assert len(await them["b"].get_many(keys)) == len(them.source.asked) == 1_000


@pytest.mark.parametrize("is_last", [False, True])
async def test_only_the_last_owner_passes_an_error_on_while_it_stops(is_last):
    async with SimCluster(3) as sim:
        stopping = CacheGroup(sim["a"], "scores", int)
        CacheGroup(sim["b"], "scores", len, owns=not is_last)
        front = CacheGroup(sim["c"], "scores", None, owns=False)
        await asyncio.sleep(2)
        key = owned(stopping)
        with pytest.raises(LoadFailed, match="ValueError"):
            await front.get(key)
        sim["a"].close_plan.begun.set()  # as a signal does in a web worker
        found = await front.get_many([key])
        assert "ValueError" in str(found.failed[key]) if is_last else found == {key: len(key)}
