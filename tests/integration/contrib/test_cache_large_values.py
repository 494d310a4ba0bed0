"""Values that are stored in pieces: concurrent and killed writers, and the space that they leave behind."""

import asyncio
import gzip
from pathlib import Path

import pytest

from clusterkit.contrib import pieces
from clusterkit.contrib.django import Cache, values
from clusterkit.services.store.store import Store
from tests.support.nodes import QUICK, eventually

SIZE = 1_100_000
KEYS_OF_A_VALUE = 2 + len(pieces.split(bytes(SIZE)))  # with the manifest and the index entry


@pytest.fixture(params=["memory", "sqlite", "client"])
def cache(request, group, database):
    options = {"config": QUICK, "database": "" if request.param == "memory" else database}
    member = Cache(group, {"OPTIONS": options})
    member.get("k")  # opens the node
    return Cache(group, {"OPTIONS": options | {"role": "client"}}) if request.param == "client" else member


def stored_keys(cache):
    return cache._run(lambda store: store.status()).keys


class Killed(BaseException):
    """Stands for the death of a writer: nothing in the cache handles it."""


@pytest.mark.slow
async def test_readers_always_find_a_whole_value_while_several_writers_replace_it(cache):
    def write(number):
        for _ in range(4):
            cache.set("page", bytes([number]) * SIZE, None)

    write(0)
    writers = asyncio.gather(*(asyncio.to_thread(write, number) for number in (1, 2, 3)))
    while True:
        page = await cache.aget("page")
        assert page == page[:1] * SIZE
        if writers.done():
            break
    await writers
    assert cache.get("page")[0] in (1, 2, 3)
    await eventually(lambda: stored_keys(cache) == KEYS_OF_A_VALUE)


async def test_only_one_of_several_concurrent_adds_wins(cache):
    won = await asyncio.gather(*(asyncio.to_thread(cache.add, "page", bytes([number]) * SIZE) for number in range(3)))
    assert won.count(True) == 1
    assert cache.get("page") == bytes([won.index(True)]) * SIZE
    await eventually(lambda: stored_keys(cache) == KEYS_OF_A_VALUE)


@pytest.mark.parametrize(("step", "survivor"), [("put_many", b"a"), ("item", b"a"), ("delete", b"b")])
async def test_a_killed_writer_leaves_one_whole_value_and_no_pieces(cache, monkeypatch, step, survivor):
    async def die(*_, **__):
        raise Killed

    cache.set("page", b"a" * SIZE, None)
    await eventually(lambda: not cache._upkeep._running.locked())
    with monkeypatch.context() as patch:
        patch.setattr(Store, step, die)
        with pytest.raises(Killed):
            cache.set("page", b"b" * SIZE, None)
    assert (cache.get("page"), cache.add("page", 1)) == (survivor * SIZE, False)

    async def end_leases(store):
        await store.delete_many([key async for key, _ in store.items(values._LEASE)])

    cache._run(end_leases)
    cache._upkeep._collect_at = 0.0
    cache.set("other", 1)
    await eventually(lambda: stored_keys(cache) == KEYS_OF_A_VALUE + 1)
    assert cache.get("page") == survivor * SIZE


async def test_a_writer_that_has_outlived_its_lease_starts_again(cache, monkeypatch):
    put_many = Store.put_many

    async def lose_everything_once(store, *arguments, **options):
        monkeypatch.setattr(Store, "put_many", put_many)
        await put_many(store, *arguments, **options)
        await pieces.delete_all(store)

    monkeypatch.setattr(Store, "put_many", lose_everything_once)
    cache.set("page", bytes(SIZE))
    assert cache.get("page") == bytes(SIZE)


async def test_a_small_value_that_replaces_a_large_one_frees_its_pieces(cache):
    cache.set("page", bytes(SIZE), None)
    cache.set("page", "small", None)
    cache._run(values.collect)
    assert (cache.get("page"), stored_keys(cache)) == ("small", 1)


async def test_an_incomplete_value_with_a_short_manifest_can_be_added_again(cache):
    cache._run(lambda store: store.put(cache._key("page", None), [7, 20]))
    assert cache.get_or_set("page", "new") == cache.get("page") == "new"


@pytest.mark.parametrize("cache", ["sqlite", "client"], indirect=True)
async def test_rewriting_large_values_reuses_their_space(cache, tmp_path):
    for number in range(24):
        cache.set(f"page{number % 2}", bytes([number]) * SIZE, None)
    assert (tmp_path / "shop.db").stat().st_size < 10 * SIZE


@pytest.mark.filterwarnings("ignore::django.core.cache.backends.base.CacheKeyWarning")
@pytest.mark.stored
async def test_the_second_format_stays_readable(group, database, tmp_path):
    """Never regenerate the sample."""
    sample = Path(__file__).with_name("samples") / "cache_2.sqlite.gz"
    (tmp_path / "shop.db").write_bytes(gzip.decompress(sample.read_bytes()))
    cache = Cache(group, {"OPTIONS": {"database": database}})
    expected = {"count": 7, "k" * 300: "long key", "large": bytes(SIZE)}
    assert cache.get_many(expected) == expected
    assert sorted(cache.keys("*")) == sorted([*expected, "lock"])
    assert cache.lock("lock").locked()
    assert cache.delete_pattern("*") == 4
    assert stored_keys(cache) == 0
