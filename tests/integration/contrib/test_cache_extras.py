"""The cache's size limit, the methods of django-redis, and the system check."""

import asyncio
import os
import subprocess
import sys
from datetime import timedelta
from types import SimpleNamespace

import pytest

from clusterkit import ConfigError, LockLost, LockTimeout, UsageError
from clusterkit.contrib.django import Cache, values
from tests.support.nodes import QUICK, eventually

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")


@pytest.fixture(params=["memory", "sqlite"])
def make_cache(request, group, database):
    settings = {"config": QUICK, "database": "" if request.param == "memory" else database}
    return lambda params=(), **options: Cache(group, {"OPTIONS": settings | options, **dict(params)})


async def test_the_oldest_entries_are_evicted_and_locks_are_not(make_cache):
    make_cache().set("from before the limit", 1, None)
    cache = make_cache(max_size=100_000)
    lock = cache.lock("lock")
    assert lock.acquire()
    for number in range(300):
        cache.set(f"page{number:03}", bytes(1_000), None if number % 2 else 600)
        cache.set("count", number)
    await eventually(lambda: not cache._upkeep._running.locked())
    pages = sorted(cache.keys("page*"))
    assert 70 <= len(pages) <= 100
    assert pages == [f"page{number}" for number in range(300 - len(pages), 300)]
    assert (cache.incr("count"), lock.owned(), "from before the limit" in cache) == (300, True, False)


async def test_expired_and_oversized_entries_do_not_displace_others(make_cache):
    cache = make_cache(max_size=100_000)
    cache.set("old", bytes(40_000), None)
    cache.set("brief", bytes(40_000), 0.05)
    await eventually(lambda: "brief" not in cache)
    cache.set("new", bytes(40_000), None)
    cache.set("huge", bytes(1_100_000), None)
    await eventually(lambda: cache._run(lambda store: store.status()).keys == 2)
    assert sorted(cache.keys("*")) == ["new", "old"]


async def test_an_entry_that_is_written_again_during_an_eviction_stays(make_cache, monkeypatch):
    cache, entries = make_cache(max_size=100_000), values.entries
    make_cache().set_many({"again": "old", "lock": "old", "unused": "old"}, None)

    async def list_and_write(store, prefix=""):
        async for entry in entries(store, prefix):
            yield entry
        await values.put(*cache._entry("again", "new", None), None, store)
        await store.put(cache._key("lock", None), "token")

    await cache._arun(lambda store: values.put(*cache._entry("newest", bytes(89_850), None), None, store))
    monkeypatch.setattr(values, "entries", list_and_write)
    await cache._arun(cache._upkeep._evict)
    assert cache.get_many(["again", "lock", "unused"]) == {"again": "new", "lock": "token"}


async def test_a_limited_cache_cannot_share_the_store_of_the_sessions(group, monkeypatch):
    options = {"sessions": {}, "shared": {"max_size": 1_000}, "own": {"max_size": 1_000, "store": "pages"}}
    common = {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": group}
    caches = {alias: common | {"OPTIONS": own} for alias, own in options.items()}
    monkeypatch.setattr("django.conf.settings", SimpleNamespace(configured=True, CACHES=caches))
    assert [Cache(group, caches[alias])._store.name for alias in ("sessions", "own")] == ["django.cache", "pages"]
    with pytest.raises(ConfigError, match="would evict the entries of another cache"):
        Cache(group, caches["shared"])


@pytest.mark.parametrize("options", [{"max_size": 0}, {"max_size": "1GB"}, {"max_size": True}, {"fsync": "no"}])
async def test_invalid_options_are_refused(group, options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        Cache(group, {"OPTIONS": options})


@pytest.mark.parametrize("value", [1, bytes(1_100_000)], ids=["small", "large"])
async def test_ttl_expire_and_persist_read_and_change_the_timeout(make_cache, value):
    cache = make_cache()
    assert (cache.ttl("k"), cache.expire("k", 5), cache.persist("k")) == (0, False, False)
    cache.set("k", value, None)
    assert (cache.ttl("k"), cache.persist("k")) == (None, False)
    assert cache.expire("k", timedelta(hours=1))
    assert 3_000 < cache.ttl("k") <= 3_600
    assert (cache.persist("k"), cache.ttl("k"), cache.get("k")) == (True, None, value)
    assert (cache.expire("k", 0), cache.get("k")) == (True, None)


async def test_keys_and_delete_pattern_match_glob_patterns(make_cache):
    cache, other = make_cache({"KEY_PREFIX": "a[1]:"}), make_cache({"KEY_PREFIX": "b"})
    long_keys = ["user:" + "x" * 300, "user:\n"]
    cache.set_many(dict.fromkeys(["user:1", "user:2", "user*", "cart", *long_keys], 1) | {"user:big": bytes(1_100_000)})
    cache.set("user:3", 1, version=2)
    other.set("user:1", 1)
    assert cache.incr(long_keys[0]) == 2
    assert sorted(cache.keys("user:*")) == sorted(["user:1", "user:2", "user:big", *long_keys])
    assert sorted(cache.iter_keys("user:[12]", itersize=1)) == ["user:1", "user:2"]
    assert sorted(cache.keys("user:[^1]")) == ["user:\n", "user:2"]
    assert (cache.keys("user\\*"), cache.keys("?art"), cache.keys("*", version=2)) == (["user*"], ["cart"], ["user:3"])
    assert (cache.delete_pattern("user:*"), cache.delete_pattern("user:*")) == (5, 0)
    assert (sorted(cache.keys("*")), other.keys("*")) == (["cart", "user*"], ["user:1"])
    assert (cache.delete_pattern("*", prefix="b"), other.keys("*")) == (1, [])
    with pytest.raises(UsageError, match="KEY_FUNCTION"):
        make_cache({"KEY_FUNCTION": lambda *parts: str(hash(parts))}).keys("*")


async def test_a_lock_admits_one_thread_at_a_time(make_cache):
    cache = make_cache()
    cache.set("count", 0)

    def count():
        for _ in range(10):
            with cache.lock("lock", sleep=0.001):
                cache.set("count", cache.get("count") + 1)

    await asyncio.gather(*(asyncio.to_thread(count) for _ in range(3)))
    assert cache.get("count") == 30


async def test_a_lock_is_extended_refused_and_lost(make_cache):
    cache = make_cache()
    lock, rival = cache.lock("lock", timeout=600), cache.lock("lock", blocking_timeout=0.02, sleep=0.01)
    with pytest.raises(UsageError):
        lock.release()
    assert [lock.acquire(), rival.acquire(), rival.acquire(blocking=False)] == [True, False, False]
    assert (lock.owned(), rival.owned(), rival.locked()) == (True, False, True)
    with pytest.raises(LockTimeout), rival:
        pass
    assert lock.extend(600)
    assert cache.ttl("lock") > 600
    assert lock.reacquire()
    assert cache.ttl("lock") <= 600
    assert lock.extend(0.01, replace_ttl=True)
    assert rival.acquire(blocking_timeout=60)
    with pytest.raises(LockLost):
        lock.release()
    rival.release()
    assert not lock.locked()


CHECK = """
import django
from django.conf import settings
from django.core.management import call_command
caches = {"default": {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop"}}
settings.configure(CACHES=caches, SESSION_ENGINE="django.contrib.sessions.backends.cache")
django.setup()
call_command("check")

from django.core.checks import run_checks
from django.test import override_settings
layers = {"default": {"BACKEND": "clusterkit.contrib.channels.ChannelLayer", "CONFIG": {"group": "shop", "state_dir": "s"}}}
for changes in (
    {},
    {"CACHES": {"default": caches["default"] | {"OPTIONS": {"database": "sqlite:///shop.db"}}}},
    {"CHANNEL_LAYERS": layers},
    {"SESSION_ENGINE": "django.contrib.sessions.backends.cached_db"},
):
    with override_settings(**changes):
        print([message.id for message in run_checks()])
"""


def test_django_warns_when_sessions_are_only_in_memory():
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
    done = subprocess.run([sys.executable, "-c", CHECK], env=environment, capture_output=True, text=True, check=True)
    assert "clusterkit.W001" in done.stderr  # even though the package is not in INSTALLED_APPS
    assert done.stdout.splitlines()[-4:] == ["['clusterkit.W001']", "[]", "[]", "[]"]


@pytest.mark.parametrize("value", [1, bytes(1_100_000)], ids=["small", "large"])
async def test_nx_and_xx_write_only_missing_or_existing_keys(make_cache, value):
    cache = make_cache()
    assert (cache.set("k", value, xx=True), "k" in cache) == (False, False)
    assert sorted(await asyncio.gather(*(cache.aset("k", value, nx=True) for _ in range(2)))) == [False, True]
    assert (cache.set("k", 2, nx=True), cache.set("k", 2, 0, nx=True), cache.get("k") == value) == (False, False, True)
    assert (await cache.aset("k", 3, None, xx=True), cache.get("k"), cache.ttl("k")) == (True, 3, None)
    assert (cache.set("k", 4, 0, xx=True), "k" in cache) == (True, False)
    with pytest.raises(ConfigError, match="exclude"):
        cache.set("k", 5, nx=True, xx=True)


async def test_delete_many_counts_the_keys_that_existed(make_cache):
    cache = make_cache()
    cache.set_many({"a": None, "b": bytes(1_100_000), "c": 3})
    assert [cache.delete_many(iter(["a", "a", "b", "missing"])), cache.delete_many([])] == [2, 0]
    assert await cache.adelete_many(["b", "c"]) == 1


@pytest.mark.parametrize(("is_silenced", "is_check"), [(False, True), (True, True), (False, False)])
def test_a_relative_path_fails_the_checks_but_no_request_without_the_installed_application(is_silenced, is_check):
    program = f"""
import django
from django.conf import settings
cache = dict(BACKEND="clusterkit.contrib.django.Cache", LOCATION="shop", OPTIONS=dict(database="sqlite:///shop.db"))
settings.configure(CACHES=dict(default=cache), SILENCED_SYSTEM_CHECKS=["clusterkit.W002"] * {is_silenced})
django.setup()
from django.core.cache import caches
from django.core.management import call_command
call_command("check") if {is_check} else caches["default"]
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert bool(done.returncode) == (is_check and not is_silenced), done.stderr
    assert ("clusterkit.W002" in done.stderr) == (not is_silenced)
