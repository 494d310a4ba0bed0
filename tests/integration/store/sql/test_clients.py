"""A client has the stores, locks and actors of a node, with every storage."""

import asyncio
from random import Random

import pytest

from clusterkit import (
    ConfigError,
    Conflict,
    KeyDeleted,
    KeyPut,
    LockTimeout,
    StaleToken,
    Store,
    StoreStatus,
    Synced,
    connect,
)
from tests.support.carts import Cart
from tests.support.nodes import QUICK


@pytest.mark.parametrize("kind", ["memory", "disk", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
async def test_a_client_uses_the_storage_of_the_members(make_storage, kind):
    first, second = await make_storage(kind).start(2)
    second.actors(Cart)
    async with connect("shop", config=QUICK) as shop:
        await check_single_keys(shop.store("prices"), first.store("prices"))
        await check_many_keys(shop.store("stock"), first.store("stock"))
        await check_watch_of_one_key(shop.store("users"), first.store("users"))
        await check_watch_of_one_key(second.store("guests"), first.store("guests"))
        await check_locks(shop, first)
        assert await shop.actors(Cart)["ada"].add("pear") == 1
        assert [key async for key in shop.actors(Cart).keys()] == ["ada"]  # noqa: SIM118
        assert await shop.actors(Cart).alarms("ada") == {}
        assert len(first.ring) == len(await shop.members()) == 2


@pytest.mark.parametrize("kind", ["memory", "disk", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
async def test_a_clients_batches_of_any_size_agree_with_a_dict(make_storage, kind):
    first, _ = await make_storage(kind).start(2)
    chance, model, keys = Random(1), {}, [f"ключ {number}" for number in range(700)]
    async with connect("shop", config=QUICK) as shop:
        store, theirs = shop.store("stock").with_(timeout=60), first.store("stock").with_(timeout=60)
        for count, sizes in (700, [0, 10]), (200, [10, 20_000]), (6, [1_000_000]), (1, [5]), (2, [5]):
            values = {key: chance.randbytes(chance.choice(sizes)) for key in chance.sample(keys, count)}
            versions = await store.put_many(values, ttl=600)
            assert list(versions) == list(values)
            for key in [*values][:: count // 5 + 1]:
                item = await theirs.item(key)
                assert (item.version, 0 < item.ttl <= 600) == (versions[key], True)
            await store.delete_many(deleted := chance.sample(keys, count // 2))
            model = {key: value for key, value in (model | values).items() if key not in deleted}
            chance.shuffle(keys)
            assert [*(await store.get_many(keys)).items()] == [(key, model[key]) for key in keys if key in model]
        assert await theirs.get_many(keys) == model


async def check_single_keys(store, theirs):
    assert type(store) is Store
    async with store.watch() as changes:
        assert await anext(changes) == Synced()
        version = await store.put("pear", {"cents": 30}, ttl=600)
        assert await anext(changes) == KeyPut("pear", {"cents": 30}, version)
        assert await theirs.get("pear") == await store.get("pear") == {"cents": 30}
        assert 0 < (await store.item("pear")).ttl <= 600
        with pytest.raises(Conflict) as conflict:
            await store.put("pear", 0, version="")
        assert conflict.value.current.version == version
        await theirs.delete("pear")
        assert await anext(changes) == KeyDeleted("pear", expired=False)
    assert await store.get("never written", "none", stale=True) == "none"
    await asyncio.gather(*(each.increment("sold") for each in (store, theirs) for _ in range(10)))
    assert await store.update("sold", lambda sold: sold * 2) == 40
    status = await store.status()
    assert (type(status), status.unavailable) == (StoreStatus, 0)


async def check_watch_of_one_key(store, theirs):
    await theirs.put_many({f"adam-{number}": bytes(300_000) for number in range(8)})  # more than one page holds
    version = await theirs.put("ada", 1)
    async with store.watch(key="ada") as changes, store.watch(key="ad") as missing, asyncio.timeout(120):
        assert [await anext(changes), await anext(changes)] == [KeyPut("ada", 1, version), Synced()]
        assert await anext(missing) == Synced()
        await theirs.put("adam", 2)
        await theirs.delete("ada")
        assert await anext(changes) == KeyDeleted("ada")
        version = await theirs.put("ad", 3, ttl=0.2)
        assert [await anext(missing), await anext(missing)] == [
            KeyPut("ad", 3, version),
            KeyDeleted("ad", expired=True),
        ]


async def check_many_keys(store, theirs):
    values = {f"item-{number}": bytes(300_000) for number in range(8)}  # more than one reply holds
    await store.put_many(values)
    assert await store.get_many([*values, "missing"]) == await theirs.get_many(values) == values
    assert [pair async for pair in store.items("item-")] == list(values.items())


async def check_locks(shop, node):
    async with shop.lock("report") as lock:
        with pytest.raises(LockTimeout):
            async with node.lock("report", timeout=0):
                pass
        await shop.store("reports").put("today", "draft", fence=lock)
        stale = lock.name, lock.token
    async with node.lock("report") as later:
        await node.store("reports").put("today", "done", fence=later)
    with pytest.raises(StaleToken):
        await shop.store("reports").put("today", "late", fence=stale)
    assert [await each.once("import", lambda: None) for each in (shop, node, shop)] == [True, False, False]


async def test_a_client_is_refused_a_store_with_other_copies(make_storage):
    (node,) = await make_storage("memory").start()
    await node.store("prices", copies=1).put("pear", 30)
    async with connect("shop", config=QUICK) as shop:
        assert await shop.store("prices", copies=1).get("pear") == 30
        with pytest.raises(ConfigError, match="copies=1"):
            await shop.store("prices").get("pear")
