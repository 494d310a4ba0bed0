"""The watchers of a node share their requests and the work of unpacking, but not their values or their faults."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest

from clusterkit import KeyPut, NoQuorum, Synced, ValueUnreadable, message
from clusterkit.services.store.replication.views import Views
from clusterkit.services.store.routing import watch
from clusterkit.testing import SimCluster
from tests.simulation.store.store_rules import CONFIG

pytestmark = pytest.mark.simulation(seed=1)


@message
@dataclass
class Basket:
    fruit: list[str]


async def opened(stack, store, *prefixes):
    watches = [await stack.enter_async_context(store.watch(prefix)) for prefix in prefixes]
    for changes in watches:
        while await anext(changes) != Synced():
            pass
    return watches


async def test_each_watcher_gets_each_change_once_and_may_change_its_value():
    values = [
        ("text", lambda _: None),
        ({"fruit": ["pear"]}, lambda value: value["fruit"].clear()),
        ([1, 2.5, None, b"x"], list.clear),
        (Basket(["pear"]), lambda value: value.fruit.clear()),
        ([Basket(["pear"])], lambda value: value[0].fruit.clear()),
    ]

    async def run(store):
        async with AsyncExitStack() as stack:
            *watches, longer = await opened(stack, store, "cart", "cart", "c", "", "cart:ada")
            for value, spoil in values:
                version = await store.put("cart", value)
                for changes in watches:
                    event = await anext(changes)
                    assert event == KeyPut("cart", value, version)
                    spoil(event.value)
            version = await store.put("cart:ada", 1)
            assert await anext(longer) == KeyPut("cart:ada", 1, version)

    async with SimCluster("abc", config=CONFIG) as sim:
        await sim.run("a", run(sim["a"].store("carts")))


async def test_a_watcher_that_fails_or_gives_up_waiting_harms_only_itself(monkeypatch):
    def refuse(_, key, _receiver):
        raise ValueUnreadable("unknown class", key=key)

    async def run(store):
        async with AsyncExitStack() as stack:
            failing, impatient, idle = await opened(stack, store, "", "", "")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(impatient), 1)
            first = KeyPut("k", [1], await store.put("k", [1]))
            with monkeypatch.context() as patch:
                patch.setattr(watch, "unpack", refuse)
                with pytest.raises(ValueUnreadable):
                    await anext(failing)
            assert await anext(impatient) == first
            second = KeyPut("k", [2], await store.put("k", [2]))
            assert [await anext(failing), await anext(impatient)] == [second, second]
            assert [await anext(idle), await anext(idle)] == [first, second]

    async with SimCluster("abc", config=CONFIG) as sim:
        await sim.run("a", run(sim["a"].store("carts")))


async def first_events(store, key):
    async with store.watch(key) as changes:
        return [await anext(changes), await anext(changes)]


async def test_a_leader_that_was_cut_off_does_not_begin_a_watch_with_its_old_value():
    async with SimCluster("abc", config=CONFIG) as sim:
        store = sim["a"].store("carts")
        key = next(key for key in map(str, range(99)) if sim["a"].ring.range(store.ring_key(key), 1)[0].name == "a")
        await sim.run("a", store.put(key, "old"))
        assert (await sim.run("a", first_events(store, key)))[0].value == "old"
        sim.partition(["a"], ["b", "c"])
        with pytest.raises(NoQuorum):
            await sim.run("a", first_events(store, key))


async def test_members_confirm_their_own_pages_if_the_first_try_fails(monkeypatch):
    monkeypatch.delitem(Views.__handlers__, "page_with_promises")
    async with SimCluster("abc", config=CONFIG) as sim:
        store = sim["a"].store("carts")
        version = await sim.run("a", store.put("ada", 1))
        assert await sim.run("a", first_events(store, "ada")) == [KeyPut("ada", 1, version), Synced()]
