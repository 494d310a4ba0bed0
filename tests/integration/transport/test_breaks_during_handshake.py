"""A session survives a connection that breaks before the two nodes have introduced themselves."""

import asyncio
from dataclasses import replace

import pytest

from clusterkit import LinkDown, Node
from clusterkit.core.wire.session import Resume
from tests.conftest import QUICK, NodeFactory, eventually
from tests.integration.support.attackers import MAX_RECORD_SIZE, Liar, cast_to_inbox, start_inbox

pytestmark = pytest.mark.quick

TIMEOUT = 20.0


def knows(node: Node, name: str) -> bool:
    """Whether a node keeps a link to another one."""
    return node.kernel.links.get(name) is not None


async def test_a_resumed_session_counts_the_messages_already_delivered(start_node: NodeFactory) -> None:
    node = await start_node("a")
    inbox = await start_inbox(node)
    downs: list[LinkDown] = []
    node.on(LinkDown, downs.append)
    async with asyncio.timeout(TIMEOUT):
        first = await Liar.dial(node)
        first.say(cast_to_inbox("take", 1), cast_to_inbox("take", 2))
        await eventually(lambda: inbox.seen == [1, 2])
        first.stream.abort()
        await eventually(lambda: downs)
        again = await Liar.dial(node, resume=Resume(1, first.theirs.own, 0, MAX_RECORD_SIZE))
        again.stream.abort()
        assert (again.theirs.own, again.theirs.peer, again.theirs.received) == (first.theirs.own, 1, 2)


async def test_the_oldest_waiting_session_is_dropped_over_the_session_limit(start_node: NodeFactory) -> None:
    node = await start_node("a", config=replace(QUICK, session_limit=1))
    downs: list[LinkDown] = []
    node.on(LinkDown, downs.append)
    async with asyncio.timeout(TIMEOUT):
        for number, name in enumerate(("x", "y")):
            (await Liar.dial(node, name)).stream.abort()
            await eventually(lambda number=number: len(downs) > number)  # type: ignore[misc]
        await eventually(lambda: not knows(node, "x"))
        assert knows(node, "y")
