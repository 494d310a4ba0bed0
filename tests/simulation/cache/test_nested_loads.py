"""Loaders that read a cache themselves, and loaders that raise `KeyError` by accident."""

import asyncio
import traceback
from typing import Any

import pytest

from clusterkit import CacheGroup, Node, UnknownKey
from clusterkit.runtime import now
from clusterkit.testing import LocalCluster, SimCluster


@pytest.mark.half_long
@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("how", ["get", "get_many", "gather"])
async def test_nested_loads_finish_and_keep_the_limit(nodes: int, how: str) -> None:
    limit, busiest = 4, 0

    def cache_on(node: Node) -> CacheGroup:
        working = 0

        async def work() -> None:
            nonlocal working, busiest
            working += 1
            busiest = max(busiest, working)
            await asyncio.sleep(0.01)
            working -= 1

        async def load(key: str) -> int:
            await work()
            parts, values = [f"{key}0", f"{key}1"], [1]
            if key.count("/") + len(key.partition("/")[2]) < 3:
                if how == "get":
                    values = [await cache.get(part) for part in parts]
                elif how == "get_many":
                    values = list((await cache.get_many(parts)).values())
                else:
                    values = await asyncio.gather(*map(cache.get, parts))
            await work()
            return sum(values)

        cache = CacheGroup(node, "tree", load, load_limit=limit)
        return cache

    async with SimCluster(nodes) as sim:
        caches = [cache_on(node) for node in sim.running]
        await asyncio.sleep(1)
        for round_name in "ab":  # the second round shows that no slot was lost or gained
            began = now()
            assert await asyncio.gather(*(caches[0].get(f"{round_name}{n}/") for n in range(40))) == [4] * 40
            assert now() - began < 3
        assert busiest == limit


async def test_a_plain_loader_may_read_its_cache_from_its_thread() -> None:
    loop = asyncio.get_running_loop()

    def load(key: str) -> str:
        if not key.startswith("page"):
            return key
        return asyncio.run_coroutine_threadsafe(cache.get(f"user of {key}", timeout=30), loop).result()

    async with LocalCluster(1) as cluster:
        cache = CacheGroup(cluster["a"], "site", load, load_limit=2)
        pages = await asyncio.gather(*(cache.get(f"page {n}", timeout=30) for n in range(8)))
        assert pages == [f"user of page {n}" for n in range(8)]


@pytest.mark.simulation(seed=1)
async def test_a_key_error_of_the_loader_is_the_cause_on_every_node() -> None:
    async def load(key: str) -> Any:
        return {"name": key}["nmae"]

    async with SimCluster(2) as sim:
        caches = [CacheGroup(node, "users", load, negative_ttl=60) for node in sim.running]
        await asyncio.sleep(1)
        owner, other = sorted(caches, key=lambda cache: not cache.is_owner("ada"))
        causes = []
        for cache in (owner, owner, other):
            with pytest.raises(UnknownKey) as raised:
                await cache.get("ada")
            causes.append(raised.value.__cause__)
        causes.append((await other.get_many(["bob"])).failed["bob"].__cause__)
        assert [(type(cause), cause.args) for cause in causes] == [(KeyError, ("nmae",))] * 4
        assert traceback.extract_tb(causes[0].__traceback__)[-1].name == "load"
