"""The operations of stores."""

from clusterkit import ConfigError, Conflict, LocalStore, NoQuorum, UnsupportedPayload, UsageError, ValueUnreadable
from tests.integration.values.matrix.cells import (
    TIMEOUT,
    done,
    entered,
    following,
    listed,
    on_a_member,
    operation,
    raises,
)
from tests.integration.values.matrix.forms import become, plain, same
from tests.integration.values.matrix.rows import Moved, UserId

OPTIONS = {"ttl": 600, "fence": ("lock", 1)}


def typed(cell):
    return cell.via.store(cell.app.name, type=cell.app.kind)


async def filled(cell):
    return typed(cell), await done(typed(cell).put(cell.key, cell.first))


def lost_answer(request):
    return NoQuorum("", executed="maybe", request=request.encode())


@operation
async def store_put_get_item(cell):
    store, _ = await filled(cell)
    same(await done(store.get(cell.key, "missing")), cell.first)
    await done(store.put(cell.key, cell.second, ttl=600))
    same((await done(store.item(cell.key))).value, cell.second)
    same(await done(store.get("missing", cell.second)), cell.second)


@operation
async def store_put_version(cell):
    store, version = await filled(cell)
    await done(store.put(cell.key, cell.second, version=version))
    same((await raises(Conflict, lambda: store.put(cell.key, cell.first, version=version))).current.value, cell.second)


@operation
async def store_stale_copies(cell):
    store = cell.via.store(f"{cell.app.name}-single", type=cell.app.kind, copies=1)
    await done(store.put(cell.key, cell.second))
    same(await done(store.get(cell.key, stale=True)), cell.second)


@operation
async def store_put_version_with_options(cell):
    store, version = await filled(cell)
    await done(store.with_(retry=2, timeout=TIMEOUT).put(cell.key, cell.second, version=version, **OPTIONS))
    same(await done(store.get(cell.key)), cell.second)


@operation
async def store_retry(cell):
    store, version = await filled(cell)
    version = await done(store.put(cell.key, cell.first, version=version, retry=NoQuorum("", executed="no")))
    for _ in range(2):
        written = await done(store.put(cell.key, cell.second, version=version, retry=lost_answer(f"put {cell.key}")))
        same(await done(store.get(cell.key)), cell.second)
    for _ in range(2):
        await done(
            store.delete(cell.key, version=written, retry=lost_answer(f"del {cell.key}"), fence=OPTIONS["fence"])
        )
    assert not (await done(store.item(cell.key))).exists


@operation
async def store_siblings(cell):
    store, key = typed(cell), cell.cluster.conflicts[cell.app].pop()

    async def siblings():
        return (await done(store.item(key))).siblings

    await cell.until(siblings)  # the two stores may still be merging
    item = await done(store.item(key))
    for found in item, (await raises(Conflict, lambda: store.put(key, cell.first, version=""))).current:
        same([found.value, *found.siblings], [cell.second, cell.first])
    same(await done(store.get(key, stale=True)), cell.second)
    same(await listed(store.items(key)), [(key, cell.second)])
    await done(store.put(key, item.siblings[0], version=item.version))
    item = await done(store.item(key))
    same([item.value, *item.siblings], [cell.first])
    await raises(ConfigError, lambda: cell.via.store(cell.app.name, type=cell.app.kind, merge="map").get(key))


@operation
async def store_create_delete(cell):
    store, version = await filled(cell)
    same((await raises(Conflict, lambda: store.put(cell.key, cell.second, version=""))).current.value, cell.first)
    await done(store.delete(cell.key, version=version))
    await done(store.put(cell.key, cell.second, version=""))
    same((await raises(Conflict, lambda: store.delete(cell.key, version=version))).current.value, cell.second)


@operation
async def store_many_items(cell):
    store, values = typed(cell), {f"{cell.key}1": cell.first, f"{cell.key}2": cell.second}
    await done(store.put_many(values, **OPTIONS))
    same(await done(store.get_many(values)), values)
    same(await following(store.items(cell.key, after=f"{cell.key}1")), (f"{cell.key}2", cell.second))
    await done(store.delete_many([f"{cell.key}1", "missing"]))
    same(await done(store.get_many(values)), {f"{cell.key}2": cell.second})
    await done(store.delete_many(values, fence=OPTIONS["fence"]))
    same(await done(store.get_many(values)), {})


@operation
async def store_update(cell):
    store, _ = await filled(cell)
    same(await done(store.update(cell.key, lambda old: become(old, cell.second))), cell.second)
    same(await done(store.update(cell.key, lambda old: old, **OPTIONS)), cell.second)


@operation
async def store_other_type(cell):
    await raises(UnsupportedPayload, lambda: typed(cell).put(cell.key, "text"))
    await done(cell.via.store(cell.app.name).put(cell.key, "text"))
    await raises(ValueUnreadable, lambda: typed(cell).get(cell.key))


async def watched(cell, **scope):
    store, _ = await filled(cell)
    async with entered(store.watch(**scope)) as changes:
        same((await following(changes)).value, cell.first)
        await following(changes)  # Synced
        await done(store.put(cell.key, cell.second))
        same((await following(changes)).value, cell.second)


@operation
async def store_watch_key(cell):
    await watched(cell, key=cell.key)


@operation
async def store_watch_prefix(cell):
    await watched(cell, prefix=cell.key)


@operation
async def store_increment(cell):
    store, _ = await filled(cell)
    if cell.app.kind is UserId:
        same(await done(store.increment(cell.key, 1, retry=NoQuorum("", executed="no"), **OPTIONS)), cell.second)
    else:
        await raises(UsageError, lambda: store.increment(cell.key))
        same(await done(store.get(cell.key)), cell.first)


@operation
async def store_untyped_get_update(cell):
    store, untyped = typed(cell), cell.via.store(cell.app.name)
    await done(store.put(cell.key, cell.second))
    same(await done(untyped.get(cell.key)), plain(cell.second))
    if cell.app.kind is Moved or not isinstance(plain(cell.second), list | dict):  # nothing else could change
        same(await done(untyped.update(cell.key, lambda old: old)), plain(cell.second))
    else:
        await raises(UsageError, lambda: untyped.update(cell.key, lambda old: old))
    same(await done(store.get(cell.key)), cell.second)
    same(await done(store.update(cell.key, lambda old: old)), cell.second)


@on_a_member
async def local_store(cell):
    """It has no type, so all of its writes refuse a value that needs one."""
    async with LocalStore() as store:
        writes = [
            lambda: store.put("1", cell.second, version="", **OPTIONS),
            lambda: store.put_many({"2": cell.second}, **OPTIONS),
            lambda: store.put_now("3", cell.second),
            lambda: store.update("4", lambda _: cell.second, **OPTIONS),
        ]
        if cell.app.kind not in (Moved, UserId):
            for write in writes:
                await raises(UnsupportedPayload, write)
            assert await listed(store.items()) == []
            return
        for write in writes:
            await done(write())
        same(await listed(store.items("", after="1")), [(key, cell.second) for key in "234"])
        same([await store.get("1", None), store.get_now("1", None), (await store.item("1")).value], [cell.second] * 3)
        same(await store.get_many(["1"]), {"1": cell.second})
        same(
            (await raises(Conflict, lambda: store.delete("1", version="", fence=OPTIONS["fence"]))).current.value,
            cell.second,
        )
        for watch in store.watch("1"), store.watch(key="1"):
            async with watch as changes:
                same((await anext(changes)).value, cell.second)
        await store.delete_many(["1", "2"], fence=OPTIONS["fence"])
        same(await listed(store.items()), [(key, cell.second) for key in "34"])
