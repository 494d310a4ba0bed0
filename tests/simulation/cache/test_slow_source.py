"""A cache whose source hangs: its queue of loads, expired values, and what an operator sees."""

import asyncio

import pytest

from clusterkit import CacheGroup, CallTimeout, LoadFailed, UnknownKey, deadline
from clusterkit.metrics.collector import to_families
from clusterkit.node.admin.metrics import Metrics
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.warning_rows import FailingCaches
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster
from tests.integration.cache.cache_source import Source, caches, owned_many

pytestmark = pytest.mark.simulation(seed=1)
readers = pytest.mark.parametrize("reader", "ab", ids=["owner", "peer"])
STALE = {"ttl": 10, "stale_if_error": 1_000}


def hanging():
    source = Source(**{"*": "new"})
    source.open.clear()
    return source


async def expired_keys(them, count):
    """Return keys of the node a whose value "old" has expired. The source then hangs."""
    keys = owned_many(them["a"], count)
    them.source.values["*"] = "old"
    await them["a"].get_many(keys)
    await asyncio.sleep(11)
    them.source.values["*"] = "new"
    them.source.open.clear()
    return keys


@readers
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_abandoned_loads_leave_the_queue_and_a_begun_one_is_cached(reader, is_cancelled):
    async with caches(hanging(), load_limit=1) as them:
        keys, tasks = owned_many(them["a"], 30), len(asyncio.all_tasks())
        reading = asyncio.create_task(them[reader].get_many(keys, timeout=100 if is_cancelled else 1))
        await asyncio.sleep(2)
        reading.cancel()
        await asyncio.sleep(1)
        assert len(asyncio.all_tasks()) < tasks + 5
        them.source.open.set()
        await asyncio.sleep(1)
        assert them.source.asked == keys[:1]
        assert await them["a"].fetch(keys[0]) == ("new", "hit")
        assert await them[reader].get(keys[1]) == "new"


@readers
@pytest.mark.parametrize("impatient", "ab")
async def test_a_queued_load_keeps_its_place_while_any_caller_waits(reader, impatient):
    async with caches(hanging(), load_limit=1) as them:
        first, shared, last = keys = owned_many(them["a"], 3)
        reads = []
        for name, key, timeout in (("a", first, 9), (impatient, shared, 1), (reader, shared, 9), ("a", last, 9)):
            reads.append(asyncio.create_task(them[name].get(key, timeout=timeout)))
            await asyncio.sleep(0.05)
        await asyncio.sleep(3)
        them.source.open.set()
        assert (await asyncio.gather(*reads, return_exceptions=True)).count("new") == 3
        assert them.source.asked == keys


async def test_a_load_that_has_begun_after_queueing_outlasts_its_caller():
    async with caches(hanging(), 1, load_limit=1, load_timeout=3) as them:
        assert not await them["a"].get_many(["first", "second"], timeout=4)
        await asyncio.sleep(1)
        them.source.open.set()
        await asyncio.sleep(1)
        assert await them["a"].fetch("second") == ("new", "hit")


async def test_get_many_starts_no_load_after_its_deadline():
    async with caches(hanging(), 1, load_limit=1_000) as them:
        assert len((await them["a"].get_many(map(str, range(300)))).failed) == 300
        assert "299" not in them.source.asked


@readers
async def test_expired_values_replace_timeouts_even_if_their_loads_never_begin(reader):
    async with caches(Source(), load_limit=2, **STALE) as them:
        keys = await expired_keys(them, 300)
        began = now()
        with deadline(1):
            assert await them[reader].get_many(keys) == dict.fromkeys(keys, "old")
        assert 0.75 < now() - began < 1
        assert them["a"].stats.stale == 300


async def test_a_large_read_leaves_time_to_fetch_all_its_expired_values():
    source, keys = Source(**{"*": "old"}), [str(number) for number in range(1_000)]
    async with SimCluster(2, conditions=Conditions(latency=0.045, jitter=0, fragmentation=0)) as sim:
        owner = CacheGroup(sim["a"], "scores", source.load, **STALE)
        front = CacheGroup(sim["b"], "scores", None, owns=False, **STALE)
        await asyncio.sleep(5)
        await owner.get_many(keys)
        await asyncio.sleep(11)
        source.open.clear()
        assert await front.get_many(keys) == dict.fromkeys(keys, "old")


@readers
async def test_a_patient_caller_gets_the_new_value_beside_an_impatient_one(reader):
    async with caches(Source(), **STALE) as them:
        [key] = await expired_keys(them, 1)
        asyncio.get_running_loop().call_later(8, them.source.open.set)
        assert await asyncio.gather(them[reader].get(key), them[reader].get(key, timeout=20)) == ["old", "new"]


@readers
async def test_a_caller_without_an_expired_value_keeps_its_place_to_the_end(reader):
    async with caches(hanging(), load_limit=1, **STALE) as them:
        keys = owned_many(them["a"], 3)
        asyncio.get_running_loop().call_later(4.9, them.source.open.set)
        early = asyncio.create_task(them[reader].get_many(keys[:2]))
        await asyncio.sleep(1)
        await them[reader].get(keys[2])
        assert (len(await early), them.source.asked) == (2, keys)


@readers
async def test_after_a_failed_load_readers_do_not_wait_for_the_next_one(reader):
    async with caches(Source(), **STALE) as them:
        [key] = await expired_keys(them, 1)
        assert await them[reader].get(key, timeout=40) == await them[reader].get(key) == "old"
        began = now()
        assert await them[reader].get(key) == "old"
        assert now() - began < 0.1
        await asyncio.sleep(40)
        them.source.open.set()
        assert await them[reader].get(key) == "new"


@readers
@pytest.mark.parametrize("has_failed", [False, True])
async def test_an_invalidated_value_is_not_served_while_the_source_hangs(reader, has_failed):
    async with caches(Source(), **STALE) as them:
        [key] = await expired_keys(them, 1)
        await them[reader].get(key, timeout=40 if has_failed else 1)
        earlier = asyncio.create_task(them[reader].get(key))
        await asyncio.sleep(0.1)
        await them["b"].invalidate(key)
        results = await asyncio.gather(earlier, them[reader].get(key), return_exceptions=True)
        assert [type(result) for result in results] == [CallTimeout, CallTimeout]


async def test_an_answer_on_its_way_is_not_given_up_for_an_expired_value():
    async with SimCluster(2, conditions=Conditions(latency=0.045, jitter=0, fragmentation=0)) as sim:
        CacheGroup(sim["a"], "scores", str.upper, **STALE)
        front = CacheGroup(sim["b"], "scores", None, owns=False, **STALE)
        await asyncio.sleep(5)
        assert await front.get("ada") == await front.get("ada", timeout=0.1) == "ADA"


async def test_an_owner_serves_an_expired_value_even_after_the_deadline():
    async with caches(Source(), 1, **STALE) as them:
        [key] = await expired_keys(them, 1)
        reading = asyncio.create_task(them.sim.run("a", them["a"].get(key)))
        await asyncio.sleep(1)
        them.sim.pause("a")
        await asyncio.sleep(5)
        them.sim.resume("a")
        assert await reading == "old"


async def test_status_and_metrics_show_failed_loads_and_late_reads():
    async with caches(Source(ada=1), 1) as them:
        node, cache = them.sim["a"], them["a"]

        def problems():
            return list(FailingCaches(node).problems(now() - 60, Thresholds()))

        assert [await cache.get("ada") for _ in range(3)] == [1, 1, 1]
        with pytest.raises(UnknownKey):
            await cache.get("eve")
        assert problems() == []
        them.source.error = OSError("no database")
        them.source.open.clear()
        with pytest.raises(CallTimeout):
            await cache.get("bob")
        assert len(problems()) == 1
        them.source.open.set()
        with pytest.raises(LoadFailed):
            await cache.get("bob")
        assert [(problem.harmless, "scores" in problem.what) for problem in problems()] == [(True, True)] * 2
        assert problems()[0].why == "OSError: no database"
        await asyncio.sleep(61)
        assert problems() == []

        samples = [sample for family in to_families({"a": Metrics(node).read()}) for sample in family.samples]
        assert {sample.name: sample.value for sample in samples if sample.labels.get("cache") == "scores"} == {
            "clusterkit_cache_hits_total": 2,
            "clusterkit_cache_misses_total": 4,
            "clusterkit_cache_loads_total": 3,
            "clusterkit_cache_load_failures_total": 1,
            "clusterkit_cache_bytes": cache.stats.bytes,
        }
