"""A node that opens with ``ready=False`` is never chosen before its program says that it is ready."""

import asyncio
from types import SimpleNamespace

import pytest

from clusterkit import ConfigError, MemberJoined, MemberUp, MemberUpdated, Node, sync, web
from tests.conftest import eventually
from tests.integration.support.web_servers import isolate_group

isolate_group = pytest.fixture(autouse=True)(isolate_group)


def owners(node: Node) -> set[str]:
    return {node.ring.find(str(key), alive=True).name for key in range(200)}


async def test_a_node_is_not_chosen_until_it_is_ready() -> None:
    async with Node("shop") as first:
        seen: set[str] = set()
        for kind in (MemberJoined, MemberUp, MemberUpdated):
            first.ring.on(kind, lambda _: seen.update(owners(first)))
        async with Node("shop", ready=False) as second:
            await second.ring.converged(30)
            assert seen == owners(second) == {first.id.name}
            second.ring.set_ready(True)
            await eventually(lambda: owners(first) == {first.id.name, second.id.name})


def test_a_blocking_node_takes_the_option_too() -> None:
    async def is_ready(member: Node) -> bool:
        return member.ring.ready

    with sync.Node("slow-shop", ready=False) as node:
        assert not node.run(is_ready)
        node.set_ready(True)
        assert node.run(is_ready)


async def test_a_lifespan_shares_its_node_that_is_not_ready() -> None:
    async with web.lifespan("slow-site", ready=False)(SimpleNamespace(state=SimpleNamespace())) as state:
        assert not state["node"].ring.ready
        blocking = sync.Node("slow-site")
        await asyncio.to_thread(blocking.set_ready, True)
        await asyncio.to_thread(blocking.close)
        assert state["node"].ring.ready


def test_ready_must_be_a_bool() -> None:
    with pytest.raises(ConfigError, match="ready"):
        Node("shop", ready="no")
