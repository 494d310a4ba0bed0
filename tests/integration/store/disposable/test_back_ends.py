"""The option ``disposable`` of the cache and the rate limits, in each place and through clients."""

import asyncio
import os
import subprocess
import sys
from math import inf
from types import SimpleNamespace

import pytest
from limits import parse, strategies
from limits.aio import strategies as async_strategies
from limits.storage import storage_from_string

import clusterkit.contrib.limits  # noqa: F401
from clusterkit import ConfigError
from clusterkit.contrib import disposable
from clusterkit.contrib.django import Cache
from tests.support.nodes import QUICK, eventually

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")

everywhere = pytest.mark.parametrize("url", ["memory", "sqlite", "postgres", "pgbouncer"], indirect=True)
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


def member_and_client(make_cache, **options):
    member = make_cache(**options)
    member.get("opens_the_node")
    return member, make_cache(role="client", **options)


@everywhere
@pytest.mark.quick
async def test_members_and_clients_see_the_same_values(make_cache):
    keys = ["", "a b\n\0", "é" * 600, "\ud800", "#", "count", "large count", "large"]
    values = dict(zip(keys, [None, True, 1, "text", b"1", 7, 2**62, os.urandom(1_200_000)], strict=True))
    values |= {f"page{number:03}": os.urandom(9_000) for number in range(160)}
    member, client = member_and_client(make_cache)
    for writer, reader in ((member, client), (client, member)):
        writer.set_many(values, 600)
        assert reader.get_many([*values, "missing"]) == await reader.aget_many(values) == values
        assert sorted(reader.keys("*")) == sorted(values)
        assert (reader.incr("count", 3), await reader.aincr("count", -1), reader.incr("count", 0.5)) == (10, 9, 9.5)
        assert (reader.incr("large count", 2**62), reader.incr(keys[2])) == (2**63, 2)
        assert 500 < writer.ttl("count") <= 600
        with pytest.raises(ValueError, match="not found"):
            reader.incr("missing")
        assert (reader.add("#", 1), reader.add("new", 2), reader.touch("new", inf)) == (False, True, True)
        assert (writer.get("new"), writer.ttl("new")) == (2, None)
        assert (reader.delete("large"), writer.delete("large"), reader.delete_pattern("page1*")) == (True, False, 60)
        reader.clear()
        assert writer.keys("*") == []


@pytest.mark.quick
async def test_an_expired_entry_is_missing(make_cache):
    cache = make_cache()
    cache.set_many({"a": 1, "b": 1}, 0.05)
    await eventually(lambda: not cache.get_many(["a", "b"]))
    assert (cache.touch("a"), cache.delete("a"), cache.keys("*"), cache.add("a", 2)) == (False, False, [], True)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("b")


@everywhere
async def test_counters_and_add_are_exact(make_cache):
    caches = member_and_client(make_cache)
    caches[0].set("count", 0)

    def compete(cache):
        return [(cache.incr("count"), cache.add(f"once{number}", 1)) for number in range(20)]

    results = [
        pair for one in await asyncio.gather(*(asyncio.to_thread(compete, c) for c in caches * 2)) for pair in one
    ]
    assert sorted(count for count, _ in results) == list(range(1, 81))
    assert sum(is_added for _, is_added in results) == 20


async def test_rate_limits_are_exact(group, url):
    uri, limit = f"clusterkit://{group}?disposable=true&max_size=1_000_000", parse("20/hour")
    storage = storage_from_string(uri, config=QUICK, database=url, role="member")
    others = [storage_from_string(f"async+{uri}", role=role) for role in ("member", "client")]
    for name, strategy in strategies.STRATEGIES.items():
        assert strategy(storage).hit(limit, "ada", cost=5)
        limiters = [async_strategies.STRATEGIES[name](other) for other in others]
        assert sum(await asyncio.gather(*(limiter.hit(limit, "ada") for limiter in limiters * 15))) == 15
        assert strategy(storage).get_window_stats(limit, "ada").remaining == 0
    assert (storage.incr("brief", 0.05, 3), await others[1].incr("long", 600, 3)) == (3, 3)
    await eventually(lambda: storage.get("brief") == 0)
    assert (storage.incr("brief", 600), storage.incr("long", 0.001), storage.get("long")) == (1, 4, 4)
    assert (await others[1].reset(), storage.reset()) == (5, 0)


async def test_the_oldest_entries_are_evicted_and_an_oversized_one_evicts_nothing(make_cache, caplog):
    cache = make_cache(max_size=300_000)
    lock = cache.lock("lock")
    assert lock.acquire()
    cache.set("count", 0)
    for number in range(0, 600, 5):
        cache.set_many({f"page{number + offset:03}": os.urandom(900) for offset in range(5)}, None)
        cache.incr("count")
    await eventually(lambda: len(cache.keys("page*")) <= 300)
    pages = sorted(cache.keys("page*"))
    assert len(pages) >= 150
    assert pages[5:] == [f"page{number}" for number in range(605 - len(pages), 600)]
    cache.set("page599", bytes(290_000))
    cache.set_many({"page598": bytes(2_000_000), "small": 1})
    assert (cache.add("page597", bytes(290_000)), cache.add("other", bytes(290_000))) == (False, True)
    assert cache.get_many(["page598", "page599", "other", "small", "count"]) == {"small": 1, "count": 120}
    assert len(cache.keys("page*")) >= 140
    assert caplog.text.count("over a quarter of max_size") == 1
    assert lock.owned()


@on_sqlite
async def test_locks_are_in_the_durable_store_and_can_be_deleted(make_cache):
    cache, durable = make_cache(), make_cache(disposable=False)
    for delete in (lambda: cache.delete("lock"), lambda: cache.delete_many(["lock"]), lambda: cache.clear() is None):
        assert cache.lock("lock").acquire(blocking=False)
        assert not durable.lock("lock").acquire(blocking=False)
        cache.set("lock", "an entry with the same key")
        assert delete()
        assert not durable.lock("lock").locked()


async def look(cache):
    await cache._access.arun(cache._store._compare)


@on_sqlite
async def test_processes_that_agree_are_not_warned(make_cache, caplog):
    caches = [make_cache(), make_cache(role="auto"), make_cache(disposable=False, store="other")]
    assert caches[0].lock("lock").acquire()
    for cache in caches:
        cache.set("k", 1)
        await look(cache)
    assert "disagree" not in caplog.text


@on_sqlite
async def test_a_process_with_the_option_is_told_of_entries_without_it(make_cache, caplog):
    durable = make_cache(disposable=False)
    durable.set("k", 1)
    assert make_cache().get("k") is None
    await eventually(lambda: "entries that were written without it" in caplog.text)


async def test_both_processes_are_told_even_if_one_only_reads(make_cache, caplog, monkeypatch):
    monkeypatch.setattr(disposable, "_LOOK_INTERVAL", 0.05)
    cache, durable = make_cache(), make_cache(disposable=False)

    def are_told():
        cache.set("k", 1)
        assert durable.get("k") is None
        return "this process lacks it" in caplog.text and "this process has it" in caplog.text

    await eventually(are_told)
    assert caplog.text.count("disagree about the option disposable of the store 'pages'") == 2


async def test_a_disposable_cache_cannot_share_the_store_of_the_sessions(group, monkeypatch):
    common = {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": group}
    caches = {"default": common, "pages": common | {"OPTIONS": {"disposable": True}}}
    monkeypatch.setattr("django.conf.settings", SimpleNamespace(configured=True, CACHES=caches))
    with pytest.raises(ConfigError, match="give it its own"):
        Cache(group, caches["pages"])


@pytest.mark.parametrize("query", ["disposable=yes", "max_size=1000", "disposable=true&max_size=1GB"])
async def test_invalid_options_are_refused(group, query):
    with pytest.raises(ConfigError, match=query.rpartition("&")[2].partition("=")[0]):
        storage_from_string(f"clusterkit://{group}?{query}")


async def test_an_infinite_timeout_means_none(group):
    cache = Cache(group, {"TIMEOUT": 5})
    cache.set("k", 1, inf)
    assert (cache.get("k"), cache.ttl("k")) == (1, None)


CHECKS = """
import django
from django.conf import settings
from django.core.checks import run_checks
from django.test import override_settings
settings.configure(INSTALLED_APPS=["clusterkit.contrib.django"])
django.setup()
cache = {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "shop"}
sessions = {"SESSION_ENGINE": "django.contrib.sessions.backends.cache"}
for options, more in [({}, {}), ({"max_size": 1000}, {}), ({"disposable": True}, {}), ({"disposable": True}, sessions)]:
    options |= {"MAX_ENTRIES": 300, "database": "sqlite:////srv/shop.db"}
    with override_settings(CACHES={"default": cache | {"OPTIONS": options}}, **more):
        print([message.id + "!" * message.is_serious() for message in run_checks()])
"""


def test_django_refuses_max_entries_and_warns_of_disposable_sessions():
    printed = subprocess.run([sys.executable, "-c", CHECKS], capture_output=True, text=True, check=True).stdout
    assert printed.split() == ["['clusterkit.W004!']", "[]", "[]", "['clusterkit.W001']"]
