"""Listing and watching all keys of a ring's store, and the status of their replicas."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from clusterkit import ConfigError, KeyDeleted, KeyPut, Node, Resynced, StoreConflict, StoreStatus, Synced, UsageError
from clusterkit.services.store.changes import StoreEvent
from clusterkit.services.store.routing import pages
from clusterkit.services.store.routing.watch import RingWatch
from tests.conftest import QUICK, NodeFactory, eventually

SOON = 60.0


@pytest.fixture
def start_node(start_node: NodeFactory) -> NodeFactory:
    """Start nodes whose calls have a minute: the machine may be busy."""
    return partial(start_node, config=replace(QUICK, call_timeout=60.0))


async def three(start_node: NodeFactory) -> tuple[Node, Node, Node]:
    a = await start_node("a")
    return a, await start_node("b", seeds=(a,)), await start_node("c", seeds=(a,))


async def read(changes: RingWatch, last: StoreEvent) -> list[StoreEvent]:
    """The next events, up to this one."""
    events: list[StoreEvent] = []
    async with asyncio.timeout(SOON):
        while last not in events:
            events.append(await anext(changes))
    return events


async def test_items_come_in_order_from_all_partitions(
    start_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "PAGE_KEYS", 50)
    a, b, _ = await three(start_node)
    values = {f"{number:04}": number for number in range(400)}
    await asyncio.gather(*(a.store("x").put(key, value) for key, value in values.items()))
    await a.store("y").put("0", "another store")
    assert [each async for each in b.store("x").items()] == list(values.items())
    assert [key async for key, _ in b.store("x").items("001")] == [f"001{last}" for last in range(10)]
    assert [key async for key, _ in b.store("nobody").items()] == []


async def test_a_watch_has_the_state_and_then_each_change(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)
    store = a.store("x")
    first = await store.put("ada", 1)
    await store.put("bob", 1)
    async with b.store("x").watch("a") as changes, b.store("x").watch("a") as other:
        assert await read(changes, Synced()) == [KeyPut("ada", 1, first), Synced()]
        version = await c.store("x").put("alan", {"age": 41})
        await store.put("bob", 2)
        await store.delete("ada")
        expected = [KeyPut("alan", {"age": 41}, version), KeyDeleted("ada")]
        async with asyncio.timeout(SOON):  # the changes of different partitions come in any order
            assert sorted([str(await anext(changes)) for _ in expected]) == sorted(map(str, expected))
        await store.put("ant", 1, ttl=0.05)
        assert KeyDeleted("ant", expired=True) in await read(changes, KeyDeleted("ant", expired=True))
        assert Resynced() not in await read(other, Synced())


async def test_when_two_rings_meet_conflicts_are_reported_and_watches_begin_again(start_node: NodeFactory) -> None:
    a, b = await start_node("a"), await start_node("b")
    conflicts: list[StoreConflict] = []
    for number, node in enumerate((a, b)):
        node.on(StoreConflict, conflicts.append)
        node.store("merged", merge="counter")
        for name in ("x", "merged"):
            await node.store(name).put("both", number)
            await node.store(name).put(node.id.name, number)
    async with a.store("x").watch() as one, b.store("x").watch() as other:
        for changes in (one, other):
            await read(changes, Synced())
        await b.ring.meet(a.id)
        reading = {asyncio.ensure_future(read(changes, Resynced())): changes for changes in (one, other)}
        done, pending = await asyncio.wait(reading, return_when=asyncio.FIRST_COMPLETED)
        for each in pending:
            each.cancel()
        events = await read(reading[done.pop()], Synced())
        assert {event.key for event in events if isinstance(event, KeyPut)} == {"a", "b", "both"}
    await eventually(lambda: conflicts)
    assert conflicts[0] == StoreConflict("x", "both", (1, 0))
    async with asyncio.timeout(SOON):
        while (await a.store("x").item("both")).siblings != (0,):  # until the copies of both are one
            await asyncio.sleep(0.01)


async def test_the_status_says_when_a_member_may_stop(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)
    store = a.store("x")
    await asyncio.gather(*(store.put(str(number), number) for number in range(10)))
    async with asyncio.timeout(SOON):
        while not (status := await store.status()).can_stop:
            await asyncio.sleep(0.01)
        count = status.partitions
        assert status == StoreStatus(10, count, 0, 0, 0, can_stop=True)
        await c.aclose(leave=False)
        assert not (await b.store("x").status()).can_stop
        while (status := await b.store("x").status()).unavailable:  # until others lead what c led
            await asyncio.sleep(0.01)
        assert status == StoreStatus(10, count, count, 0, 0, can_stop=False)


async def test_a_watch_ends_with_its_node_and_is_entered_once(start_node: NodeFactory) -> None:
    a = await start_node("a", ring=None)
    await a.store("x").put("ada", 1)
    watch = a.store("x").watch()
    with pytest.raises(UsageError, match="begins with"):
        await anext(watch)
    async with watch as changes:
        assert len(await read(changes, Synced())) == 2
        with pytest.raises(UsageError, match="entered before"):
            await watch.__aenter__()
        ending = asyncio.create_task(a.aclose())
        async with asyncio.timeout(SOON):
            assert [change async for change in changes] == []
        await ending
    with pytest.raises(UsageError, match="closed"):
        await anext(a.store("x").items())
    with pytest.raises(ConfigError, match="a prefix is a str"):
        a.store("x").items(prefix=1)  # type: ignore[arg-type]
