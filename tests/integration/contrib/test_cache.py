"""The Django cache. Its blocking methods are called from the test's event loop, as async views may."""

import asyncio
import os
import time
from decimal import Decimal

import pytest

from clusterkit import ConfigError
from clusterkit.contrib.django import Cache
from tests.support.nodes import QUICK

pytestmark = pytest.mark.quick

LARGE = os.urandom(1_200_000)


@pytest.fixture(params=["memory", "sqlite", "client"])
def cache(request, group, database):
    options = {"config": QUICK, "database": "" if request.param == "memory" else database, "MAX_ENTRIES": 5}
    member = Cache(group, {"OPTIONS": options})
    if request.param != "client":
        return member
    member.get("k")  # opens the node
    return Cache(group, {"OPTIONS": options | {"role": "client"}})


def ttl_of(cache, key):
    return cache._run(lambda store: store.item(cache._key(key, None))).ttl


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
async def test_any_key_and_value_can_be_cached(cache):
    keys = ["", "a b\n\0", "é" * 600, "k" * 5_000, "k" * 5_001, "\ud800", "#", 7]
    values = dict(zip(keys, [None, True, 1, 2**70, b"1", {1, 2}, Decimal(1), LARGE], strict=True))
    assert cache.set_many(values) == []
    assert cache.get_many([*keys, "missing"]) == await cache.aget_many(keys) == values
    assert [type(cache.get(key, "default")) for key in keys] == [type(value) for value in values.values()]
    assert cache.has_key("")
    assert await cache.aget("missing", "default") == cache.get("", "default", version=2) == "default"
    cache.delete_many(keys[4:])
    assert list(cache.get_many(keys)) == keys[:4]
    await cache.aclear()
    assert cache.get_many(keys) == {}


async def test_add_touch_and_delete_respect_timeouts(cache):
    for value in ("small", LARGE):
        assert [cache.add("k", value, None), cache.add("k", value[::-1]), cache.add("k", 1, 0)] == [True, False, False]
        assert ttl_of(cache, "k") is None
        assert cache.touch("k")
        assert 0 < ttl_of(cache, "k") <= 300
        assert cache.get("k") == value
        assert [cache.delete("k"), cache.delete("k"), cache.touch("k")] == [True, False, False]
    for expire in (lambda: cache.set("k", 2, 0), lambda: cache.set_many({"k": 2}, -1), lambda: cache.touch("k", 0)):
        cache.set("k", 1)
        expire()
        assert "k" not in cache
    assert cache.add("k", 1, 0)
    assert cache._run(lambda store: store.status()).keys == 0  # no piece is left


async def test_incr_is_atomic_and_keeps_the_timeout(cache):
    with pytest.raises(ValueError, match="not found"):
        cache.incr("k")
    cache.set("k", 0, 600)
    assert sorted(await asyncio.gather(*(cache.aincr("k") for _ in range(30)))) == list(range(1, 31))
    assert cache.decr("k", 2**70) == 30 - 2**70
    assert 300 < ttl_of(cache, "k") <= 600
    cache.set("k", "text")
    with pytest.raises(TypeError):
        cache.incr("k")


async def test_a_read_in_the_callers_thread_sees_expiry(group, database, monkeypatch):
    cache = Cache(group, {"OPTIONS": {"database": database}})
    cache.set_many({"short": 1}, 600)
    cache.set("long", 2, None)
    monkeypatch.setattr(cache, "_run", None)  # the background loop is not needed
    assert cache.get_many(["short", "long", "missing"]) == {"short": 1, "long": 2}
    assert cache.get_many([]) == {}
    monkeypatch.setattr(cache._access.node.database._dialect, "_wall_time", lambda: time.time() + 601)
    assert cache.get_many(["short", "long"]) == {"long": 2}


async def test_values_survive_a_restart_and_stores_are_cleared_separately(group, database):
    sessions, pages = (Cache(group, {"OPTIONS": {"database": database, "store": name}}) for name in "ab")
    sessions.set("k", 1)
    pages.set("k", 2)
    pages.clear()
    await sessions._access.aclose()
    assert (sessions.get("k"), pages.get("k")) == (1, None)


@pytest.mark.parametrize(("location", "options"), [("", {}), ("redis://x", {}), ("g", {"db": 1}), ("g", {"store": ""})])
def test_invalid_settings_are_refused(location, options):
    with pytest.raises(ConfigError):
        Cache(location, {"OPTIONS": options})
