"""Which processes become members, and which stay clients."""

import pytest
from django.core.signals import request_started

from clusterkit import Node, NodeDown
from clusterkit.contrib import access as access_module
from clusterkit.contrib.access import Access
from clusterkit.contrib.channels import ChannelLayer
from clusterkit.contrib.django import Cache
from tests.support.nodes import COOKIE, QUICK


async def is_member(access):
    async def look(cluster):
        return isinstance(cluster, Node)

    return await access.arun(look)


async def test_a_sender_is_a_client_until_it_receives(group, database):
    async with Node(group, config=QUICK, database=database) as worker:
        layer = ChannelLayer(group, config=QUICK, database=database)
        await layer.group_send("room", {"n": 0})
        await layer.send("named", {"n": 1})
        assert len(worker.ring.members) == 1
        channel = await layer.new_channel()
        await layer.group_add("room", channel)
        await layer.group_send("room", {"n": 2})
        assert [await layer.receive(name) for name in ("named", channel)] == [{"n": 1}, {"n": 2}]
        assert await is_member(Cache(group, {})._access)  # one node for all back ends
        await layer.close()


async def test_a_django_process_joins_with_its_first_request(group):
    async with Node(group, config=QUICK):
        cache = Cache(group, {})
        assert not await is_member(cache._access)
        [receiver] = [r for r in request_started._live_receivers(None)[0] if r.__module__ == access_module.__name__]
        receiver(sender=None)  # Django's own receivers would need settings
        assert await is_member(cache._access)


async def test_a_client_becomes_the_first_member_when_all_others_have_stopped(group, monkeypatch):
    monkeypatch.setattr(access_module, "_LOOK_INTERVAL", 0)
    access = Access(group, None, lambda: False)
    async with Node(group, config=QUICK):
        assert not await is_member(access)
    assert await is_member(access)


async def test_the_variable_overrides_the_setting(group, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_ROLE", "client")
    with pytest.raises(NodeDown):
        await is_member(Access(group, "member", lambda: True))


async def test_a_command_does_not_start_a_ring_of_its_own_when_the_seeds_are_unreachable(group, unused_tcp_port):
    with pytest.raises(NodeDown):
        await is_member(Access(group, None, lambda: False, seeds=[f"127.0.0.1:{unused_tcp_port}"], cookie=COOKIE))
