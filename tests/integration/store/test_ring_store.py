"""The store of a ring, on nodes in one process."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from clusterkit import Conflict, NoQuorum
from clusterkit.errors import ConfigError, MessageTooLarge, UsageError
from tests.conftest import QUICK, NodeFactory, eventually

pytestmark = pytest.mark.quick


@pytest.fixture
def start_node(start_node: NodeFactory) -> NodeFactory:
    """Start nodes whose calls have a minute: the machine may be busy."""
    return partial(start_node, config=replace(QUICK, call_timeout=60.0))


async def test_all_members_read_and_write_the_same_values(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b, c = await start_node("b", seeds=(a,)), await start_node("c", seeds=(a,))
    carts = [node.store("carts") for node in (a, b, c)]
    version = await carts[0].put("ada", {"pears": 2})
    assert await carts[1].get("ada") == {"pears": 2}
    assert (await carts[2].item("ada")).version == version
    assert await carts[1].update("ada", lambda cart: {**cart, "plums": 1}) == {"pears": 2, "plums": 1}
    with pytest.raises(Conflict, match="'ada' has version") as caught:
        await carts[2].put("ada", {}, version=version)
    assert caught.value.current.value == {"pears": 2, "plums": 1}
    await carts[2].delete("ada", version=caught.value.current.version)
    assert await carts[0].get("ada", "nothing") == "nothing"
    assert await c.store("others").get("ada") is None


@pytest.mark.simulation
async def test_a_member_that_is_cut_off_does_not_begin_a_store_of_its_own(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b, c = await start_node("b", seeds=(a,)), await start_node("c", seeds=(a,))
    await eventually(lambda: len(a.ring) == 3)
    for other in (b, c):  # they may go on elsewhere, and have a store there
        await other.aclose(leave=False)
    carts = a.store.find("carts", None, timeout=1.0)
    with pytest.raises(NoQuorum):
        await carts.put("ada", 1)


async def test_the_largest_value_is_stored(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    value = bytes(a.store.max_value - 5)
    await a.store("x").put("large", value)
    assert await b.store("x").get("large") == value
    with pytest.raises(MessageTooLarge, match=f"the maximum is {a.store.max_value:,}"):
        await b.store("x").put("large", value + b"1")


async def test_concurrent_updates_lose_no_increment(start_node: NodeFactory) -> None:
    a = await start_node("a")
    nodes = [a, await start_node("b", seeds=(a,)), await start_node("c", seeds=(a,))]
    await asyncio.gather(*(node.store("x").update("n", lambda n: (n or 0) + 1) for node in nodes for _ in range(10)))
    assert await a.store("x").get("n") == 30


@pytest.mark.simulation
async def test_a_value_expires(start_node: NodeFactory) -> None:
    sessions = (await start_node("a")).store("sessions")
    await sessions.put("visitor", 1, ttl=0.05)
    assert 0 < ((await sessions.item("visitor")).ttl or 0) <= 0.05
    async with asyncio.timeout(10):
        while await sessions.get("visitor") is not None:
            await asyncio.sleep(0.05)


async def test_a_retry_of_an_unacknowledged_write_is_applied_once(start_node: NodeFactory) -> None:
    a = await start_node("a")
    store = a.store("x")
    await store.put("n", 1)
    lost = NoQuorum("", executed="maybe", request=b"the same write")
    first = await store.put("n", 2, retry=lost)
    await store.put("other", 1)
    assert await store.put("n", 2, retry=lost) == first
    await store.put("n", 3)
    assert await store.put("n", 2, retry=lost) == first
    assert await store.get("n") == 3


async def test_two_rings_with_the_same_store_become_one(start_node: NodeFactory) -> None:
    a, b = await start_node("a"), await start_node("b")
    for node, value in ((a, 1), (b, 2)):
        await node.store("x").put(f"of {node.id.name}", value)
        await node.store("x").put("both", value)
        await node.store("numbers").put("n", 10 * value)
    await a.ring.meet(b.id.address)
    await eventually(lambda: len(a.ring.alive) == 2)
    for node in (a, b):
        async with asyncio.timeout(60):
            while (
                len([each async for each in node.store("x").items()]) < 3
                or not (await node.store("x").item("both")).siblings
            ):
                await asyncio.sleep(0.05)
        both = await node.store("x").item("both")
        assert (both.value, both.siblings) == (2, (1,))
        assert await node.store("numbers", merge="counter").get("n") == 30
    await a.store("x").put("both", 3)
    assert (await b.store("x").item("both")).siblings == ()


@pytest.mark.parametrize(
    ("wrong", "error", "text"),
    [
        pytest.param(lambda store: store.put("", 1), ConfigError, "a key has 1 to 1,024 bytes", id="an empty key"),
        pytest.param(lambda store: store.put("x", object()), TypeError, "object", id="a value that cannot be packed"),
        pytest.param(
            lambda store: store.put("x", bytes(2 << 20)), MessageTooLarge, "the maximum is", id="a large value"
        ),
        pytest.param(lambda store: store.put("x", 1, ttl=-1), ConfigError, "ttl is -1", id="a negative time"),
        pytest.param(lambda store: store.put("x", 1, version=1), ConfigError, "version is 1", id="a number as version"),
    ],
)
async def test_wrong_arguments_are_refused_at_once(start_node: NodeFactory, wrong: Any, error: Any, text: str) -> None:
    store = (await start_node("a", ring=None)).store("x")
    with pytest.raises(error, match=text):
        await wrong(store)


@pytest.mark.parametrize("options", [{"name": ""}, {"name": "a\0b"}, {"copies": 0}, {"copies": 8}, {"merge": "list"}])
async def test_a_wrong_store_is_refused(start_node: NodeFactory, options: dict[str, Any]) -> None:
    node = await start_node("a", ring=None)
    with pytest.raises(ConfigError):
        node.store(**{"name": "x", **options})


async def test_a_closed_node_has_no_stores(start_node: NodeFactory) -> None:
    node = await start_node("a", ring=None)
    store = node.store("x")
    await store.put("n", 1)
    await node.aclose()
    with pytest.raises(UsageError, match="closing or closed"):
        await store.get("n")
