"""A group's child leaves clients and new nodes to its parent (rule 6 for children)."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from clusterkit import ListenError, Node
from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.groups.group import Group
from clusterkit.core.gossip.groups.workers import Workers
from clusterkit.core.gossip.members import PARENT_KEY

ME, PARENT = "chat-2@10.0.0.1:7024", "chat-1@10.0.0.1:7023"


@pytest.mark.parametrize(("meta", "address", "takes_port"), [({}, ME, True), ({PARENT_KEY: PARENT}, PARENT, False)])
async def test_a_child_announces_its_parent_and_leaves_the_seed_port_free(meta, address, takes_port):
    place, kernel, ring = Mock(earlier={}, seed_port=7022), Mock(id=NodeId.parse(ME)), Mock()
    ring.own_metadata.meta = meta
    listen_also = kernel.links.acceptor.listen_also = AsyncMock()
    workers = Workers(place, Mock(is_networked=True, port_offset=0), kernel, ring)
    await workers._announce()
    await workers._look()
    await workers.aclose()
    place.announce.assert_called_once_with(address)
    assert listen_also.called == takes_port


@pytest.mark.parametrize(("is_child", "port"), [(False, 7022), (True, 7023)])
async def test_a_new_child_does_not_listen_on_a_free_seed_port(is_child, port):
    group = Group("chat", ["10.0.0.2"], listen="10.0.0.1:7022")
    group._place = Mock(seed_port=7022)
    listen = AsyncMock(side_effect=lambda _host, port: port)
    assert await group.listen("10.0.0.1", listen, is_child=is_child) == port


@pytest.mark.parametrize("meta", [None, {PARENT_KEY: PARENT}])
async def test_a_node_tells_its_group_whether_it_is_a_child(meta, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.setattr(Group, "listen", listen := AsyncMock(side_effect=ListenError("no port")))
    node = Node("chat")
    node._use(replace(node._settings, as_child=meta), ())
    with pytest.raises(ListenError, match="no port"):
        await node.open()
    assert listen.call_args.kwargs == {"is_child": meta is not None}
