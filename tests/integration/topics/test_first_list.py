"""A node knows the subscribers when its join returns."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from clusterkit import Node
from clusterkit.services.topics import topics
from clusterkit.services.topics.batch import SERVER
from tests.conftest import eventually


def names(node):
    return [subscriber.name for subscriber in node.topic("room").subscribers()]


@pytest.fixture
async def new_node():
    async with AsyncExitStack() as stack:
        yield lambda name: stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie="the cookie of this test"))


@pytest.mark.parametrize("how", ["join", "meet"])
async def test_a_new_member_lists_the_subscribers_of_all_nodes(how, new_node, monkeypatch):
    monkeypatch.setattr(topics, "_LEARN", 30.0)  # for a busy machine
    a, b, seed, new = [await new_node(name) for name in ("a", "b", "seed", "new")]
    for node in seed, a, b:
        await node.ring.join("chat", [] if node is seed else [str(seed.id)])
    await a.ring.converged(30)
    async with a.topic("room").subscribe(name="ada"), b.topic("room").subscribe(name="bob"):
        await new.ring.join("chat", [str(seed.id)] if how == "join" else [])
        if how == "meet":
            await new.ring.meet(str(seed.id))
        assert names(new) == ["ada", "bob"]


async def test_a_new_worker_of_a_group_lists_the_subscribers(monkeypatch):
    monkeypatch.setattr(topics, "_LEARN", 30.0)
    async with Node("chat") as first, first.topic("room").subscribe(name="ada"), Node("chat") as second:
        assert names(second) == ["ada"]


@pytest.mark.parametrize("is_silent", [False, True], ids=["refusing", "silent"])
async def test_a_seed_that_cannot_say_does_not_fail_the_join(is_silent, new_node, monkeypatch):
    monkeypatch.setattr(topics, "_LEARN", 0.1)
    seed, new = await new_node("seed"), await new_node("new")
    await seed.ring.join("chat")
    handlers = seed.kernel.inbound.handlers
    del handlers[SERVER]
    if is_silent:
        handlers[SERVER] = lambda *_: None
    async with asyncio.timeout(30):
        await new.ring.join("chat", [str(seed.id)])
    async with seed.topic("room").subscribe(name="ada"):
        await eventually(lambda: names(new) == ["ada"])
