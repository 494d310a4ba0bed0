"""Which processes become members, and which stay clients."""

import asyncio
import os
import shutil
import sys
import threading
from contextlib import aclosing, closing

import pytest
from django.core.signals import request_started

from clusterkit import Config, Node, NodeDown, connect
from clusterkit.contrib import access as access_module
from clusterkit.contrib.access import Access
from clusterkit.contrib.channels import ChannelLayer
from clusterkit.contrib.django import Cache
from clusterkit.contrib.socketio import Manager
from clusterkit.core.disk.local_group import LocalGroup
from clusterkit.sync.servers import runs_web_server
from clusterkit.testing.ports import hold_port
from tests.integration.support.dead_port import DEAD_ADDRESS
from tests.support.nodes import COOKIE, QUICK, eventually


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


async def test_a_command_does_not_start_a_ring_of_its_own_when_the_seeds_are_unreachable(group):
    with pytest.raises(NodeDown):
        await is_member(Access(group, None, lambda: False, seeds=[DEAD_ADDRESS], cookie=COOKIE))


async def test_a_request_that_is_under_way_when_the_last_member_stops_is_served_by_this_process(group, database):
    access = Access(group, None, lambda: False, config=QUICK, database=database)
    has_begun, has_stopped = threading.Event(), threading.Event()

    async def count(cluster):
        has_begun.set()
        await eventually(has_stopped.is_set)
        return isinstance(cluster, Node), await cluster.store("visits").increment("home")

    async with Node(group, config=QUICK, database=database) as node:
        await node.store("visits").increment("home")
        request = asyncio.create_task(access.arun(count))
        await eventually(has_begun.is_set)
    has_stopped.set()
    assert await request == (False, 2)
    assert await is_member(access)


@pytest.mark.parametrize("state", ["starting", "silent", "folder removed"])
async def test_a_command_does_not_replace_a_sibling_that_holds_its_slot(group, tmp_path, state):
    if state == "folder removed" and sys.platform != "linux":
        pytest.skip("only Linux shows a node whose folder is gone")
    access = Access(group, None, lambda: False, config=Config(call_timeout=0.3))
    with closing(LocalGroup.open(group, COOKIE)) as slot, hold_port() as closed:
        if state == "silent":
            slot.announce(f"{group}-1@127.0.0.1:{closed.getsockname()[1]}")
        if state == "folder removed":
            shutil.rmtree(tmp_path / "local")
        with pytest.raises(NodeDown, match="CLUSTERKIT_ROLE"):
            await is_member(access)
    assert await is_member(access)


async def test_a_client_waits_for_a_sibling_that_is_starting(group):
    async with Node(f"{group}-1@127.0.0.1:0", cookie=COOKIE, config=QUICK) as node:
        await node.ring.join(group)
        with closing(LocalGroup.open(group, COOKIE)) as slot:
            connecting = asyncio.create_task(connect(group, config=QUICK).open())
            assert not (await asyncio.wait({connecting}, timeout=0.3))[0]
            slot.announce(str(node.id))
            async with aclosing(await connecting) as client:
                assert client.member.name == node.id.name


def test_only_a_running_web_server_counts():
    assert not runs_web_server()
    assert eval("runs()", {"__name__": "gunicorn.workers.sync", "runs": runs_web_server})
    assert not eval("runs()", {"__name__": "gunicorn_settings", "runs": runs_web_server})


def test_forked_workers_have_their_own_identities_even_without_fork_hooks(group, monkeypatch):
    manager, layer = Manager(group), ChannelLayer(group)
    before = manager.host_id, layer._exchange.id
    assert (manager.host_id, layer._exchange.id) == before
    with monkeypatch.context() as patched:
        patched.setattr(os, "getpid", lambda: 1)
        assert {manager.host_id, layer._exchange.id}.isdisjoint(before)
