"""`Store.increment` and `Store.put_many` while members fail."""

import asyncio

import pytest

from clusterkit import NoQuorum
from clusterkit.testing import Conditions, SimCluster, simulate


def test_a_window_ends_a_ttl_after_its_first_increment():
    async def main():
        async with SimCluster(3) as cluster:
            a, b = cluster["a"].store("s"), cluster["b"].store("s")
            assert await asyncio.gather(a.increment("k", ttl=3), a.increment("k", ttl=100)) == [1, 2]
            await asyncio.sleep(2)
            assert await b.increment("k", ttl=3) == 3
            await asyncio.sleep(2)
            assert await b.increment("k", ttl=3) == 1

    simulate(main, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_retried_increments_count_once_across_network_splits(seed):
    results, errors = [], []

    async def keep_counting(store, stop):
        while not stop.is_set():
            error = None
            while True:
                try:
                    results.append(await store.increment("k", retry=error))
                    break
                except NoQuorum as raised:
                    errors.append(error := raised)
            await asyncio.sleep(0.5)

    async def main():
        async with SimCluster(3, conditions=Conditions(latency=0.05)) as cluster:
            stop = asyncio.Event()
            tasks = [asyncio.create_task(keep_counting(node.store("s"), stop)) for node in cluster.running * 2]
            for alone in "abc":
                await asyncio.sleep(3)
                cluster.partition({alone}, set("abc") - {alone})
                await asyncio.sleep(7)
                cluster.heal()
            stop.set()
            await asyncio.gather(*tasks)
            assert await cluster["a"].store("s").get("k") == len(results)

    simulate(main, seed=seed)
    assert errors
    assert sorted(results) == list(range(1, len(results) + 1))


@pytest.mark.slow
def test_put_many_says_when_only_some_keys_were_written():
    async def main():
        async with SimCluster(3) as cluster:
            store, values = cluster["a"].store("s", copies=1), {f"k{number}": number for number in range(30)}
            await store.put_many(values)
            cluster.partition({"a", "b"}, {"c"})
            with pytest.raises(NoQuorum) as reading:
                await store.get_many(values)
            with pytest.raises(NoQuorum) as writing:
                await store.put_many(values)
            assert (reading.value.executed, writing.value.executed, writing.value.request) == ("no", "maybe", b"")

    simulate(main, seed=1)
