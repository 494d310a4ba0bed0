"""With ``stale_if_error``, expired values follow their keys when members join and leave."""

import asyncio

import pytest

from clusterkit import LoadFailed, UnknownKey
from clusterkit.runtime import now
from tests.integration.cache.cache_source import Source, caches

pytestmark = pytest.mark.simulation(seed=1)
KEYS = [str(number) for number in range(30)]
STALE = {"ttl": 10, "stale_if_error": 100}


async def load_and_expire(them, value):
    them.source.values["*"] = value
    assert await them["a"].get_many(KEYS) == dict.fromkeys(KEYS, value)
    await asyncio.sleep(11)


async def change_members(them, change):
    if change != "leave":
        await them.sim.start("c")
        await asyncio.sleep(2)
    if change != "join":
        await them.sim.stop("b")


async def errors_of(cache):
    return {type(result) for result in await asyncio.gather(*map(cache.get, KEYS), return_exceptions=True)}


@pytest.mark.parametrize("change", ["join", "leave", "replace"])
@pytest.mark.parametrize("hangs", [False, True])
async def test_a_deploy_during_an_outage_keeps_the_values_until_their_time_is_over(change, hangs):
    async with caches(Source(), **STALE) as them:
        end = now() + 110
        await load_and_expire(them, "old")
        them.source.error = OSError("no database")
        if hangs:
            them.source.open.clear()
        await asyncio.sleep(30)
        await change_members(them, change)
        assert await them["a"].get_many(KEYS) == dict.fromkeys(KEYS, "old")
        them.source.open.set()
        await asyncio.sleep(end + 5 - now())
        assert await errors_of(them["a"]) == {LoadFailed}


@pytest.mark.parametrize("leaves", "bc", ids=["the older holder", "the newer holder"])
async def test_a_working_source_comes_first_and_the_newer_value_stays(leaves):
    async with caches(Source(), **STALE) as them:
        await load_and_expire(them, "first")
        await change_members(them, "join")
        await load_and_expire(them, "second")
        them.source.error = OSError("no database")
        await them.sim.stop(leaves)
        assert await them["a"].get_many(KEYS) == dict.fromkeys(KEYS, "second")


async def test_a_former_owner_does_not_bring_back_a_key_that_the_source_has_deleted():
    async with caches(Source(), **STALE) as them:
        await load_and_expire(them, "old")
        await change_members(them, "join")
        them.source.values.clear()
        assert await errors_of(them["a"]) == {UnknownKey}
        them.source.error = OSError("no database")
        await them.sim.stop("b")
        assert await errors_of(them["a"]) == {LoadFailed}


@pytest.mark.parametrize(("change", "taker"), [("join", "c"), ("leave", "a")])
async def test_a_value_that_is_invalidated_on_its_way_is_not_kept(change, taker, monkeypatch):
    async with caches(Source(), **STALE) as them:
        await load_and_expire(them, "old")
        them.source.error = OSError("no database")
        if change == "join":
            await change_members(them, change)
        cache = them[taker]
        ask = cache._handover._ask

        async def answer_late(*request):
            reply = await ask(*request)
            await cache.invalidate(all=True, timeout=0.5)
            return reply

        monkeypatch.setattr(cache._handover, "_ask", answer_late)
        if change == "leave":
            await change_members(them, change)
        await errors_of(cache)
        assert await errors_of(cache) == {LoadFailed}


async def test_readers_of_a_new_owner_do_not_wait_for_the_retry_of_a_failed_load():
    async with caches(Source(), **STALE) as them:
        await load_and_expire(them, "old")
        await change_members(them, "join")
        them.source.error = OSError("no database")
        await them["a"].get_many(KEYS)
        them.source.open.clear()
        await them["a"].get_many(KEYS)
        began = now()
        assert await them["a"].get_many(KEYS) == dict.fromkeys(KEYS, "old")
        assert now() - began < 1
