"""A node that opens with ``ready=False`` is never chosen before its program says that it is ready."""

import pytest

from clusterkit import ConfigError, MemberJoined, MemberUp, MemberUpdated, Node
from tests.conftest import eventually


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


def test_ready_must_be_a_bool() -> None:
    with pytest.raises(ConfigError, match="ready"):
        Node("shop", ready="no")
