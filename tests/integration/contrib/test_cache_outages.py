"""The cache's option ``IGNORE_EXCEPTIONS``."""

import asyncio

import pytest

from clusterkit import ConfigError, MessageTooLarge, NodeDown, NoQuorum
from clusterkit.contrib.django import Cache, outages, values
from clusterkit.services.store.store import Store
from tests.support.nodes import QUICK, eventually


def cache_of(group, **options):
    return Cache(group, {"OPTIONS": {"config": QUICK, "IGNORE_EXCEPTIONS": True, **options}})


async def test_every_method_returns_what_django_redis_returns_until_a_member_runs(group, caplog):
    cache = cache_of(group, role="client")
    assert [cache.get("k", 7), await cache.aget("k", 7), cache.get_or_set("k", lambda: 7)] == [7, 7, 7]
    assert await cache.aget_or_set("k", 7) == 7
    assert cache.get_many(["k"]) == await cache.aget_many(["k"]) == {}
    calls = {"set": ("k", 1), "add": ("k", 1), "set_many": ({"k": 1},), "delete_many": (["k"],), "clear": ()}
    calls |= dict.fromkeys(("touch", "incr", "decr", "delete", "incr_version", "decr_version"), ("k",))
    for name, args in calls.items():
        assert (name, getattr(cache, name)(*args), await getattr(cache, f"a{name}")(*args)) == (name, None, None)
    extras = [cache.ttl("k"), cache.expire("k", 1), cache.persist("k"), cache.keys("*"), cache.delete_pattern("*")]
    assert [*extras, cache.set("k", 1, nx=True)] == [None] * 6
    assert not any([cache.has_key("k"), await cache.ahas_key("k"), "k" in cache, *cache.iter_keys("*")])
    assert caplog.text.count("is unavailable") == 1
    with pytest.raises(NodeDown):
        cache.lock("k").acquire()
    with pytest.raises(NodeDown):
        cache_of(group, role="client", IGNORE_EXCEPTIONS=False).get("k")

    cache_of(group, role="member").set("k", 1)
    await eventually(lambda: cache.get("k") == 1)
    assert [cache.incr_version("k"), cache.get("k", version=2), cache.set_many({})] == [2, 1, []]


async def test_mistakes_are_still_raised(group):
    with pytest.raises(ConfigError, match="IGNORE_EXCEPTIONS is 'False'"):
        cache_of(group, IGNORE_EXCEPTIONS="False")
    cache = cache_of(group)
    for method in (cache.incr, cache.incr_version):
        with pytest.raises(ValueError, match="not found"):
            method("missing")
    with pytest.raises(ValueError, match="not found"):
        await cache.aincr("missing")


async def test_a_refused_value_is_a_mistake_and_no_outage(group, monkeypatch):
    async def refuse(*_):
        raise MessageTooLarge("too large")

    monkeypatch.setattr(values, "incr", refuse)
    cache = cache_of(group)
    with pytest.raises(MessageTooLarge):
        cache.incr("k")
    with pytest.raises(MessageTooLarge):
        await cache.aincr("k")


async def test_calls_do_not_wait_while_the_storage_is_known_to_be_down(group, monkeypatch):
    cache, asked, is_down, item = cache_of(group), [], True, Store.item
    cache.set("k", 1)

    async def unanswered(store, key):
        asked.append(key)
        while key == "probe" and is_down:
            await asyncio.sleep(0.01)
        if is_down:
            raise NoQuorum("no answer")
        return await item(store, key)

    monkeypatch.setattr(Store, "item", unanswered)
    monkeypatch.setattr(outages, "_SLOW", 0.0)
    assert [cache.delete("k") for _ in range(50)] == [None] * 50
    assert await cache.aget("k") is None
    assert len([key for key in asked if key != "probe"]) == 2
    is_down = False
    await eventually(lambda: cache.get("k") == 1)
