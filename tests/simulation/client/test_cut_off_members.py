"""Clients leave a member that cannot serve them, but only for one that can."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from clusterkit import KeyPut, NoQuorum, connect
from clusterkit.portal import PortalClient
from clusterkit.portal.messages import pack, proto
from clusterkit.services.store.ring import RingBackend
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.client.client_law import PortalSender, StoreSender, mirror, open_portals
from tests.simulation.client.test_repeated_writes import cluster

pytestmark = pytest.mark.simulation

LIMIT = 20  # virtual seconds


async def until_it_works(attempt, gap=0):
    async with asyncio.timeout(LIMIT):
        while True:
            with suppress(TimeoutError):
                return await asyncio.wait_for(attempt(), 0.5)
            await asyncio.sleep(gap)


@pytest.mark.parametrize("phase", [0, 1.7, 3.4])
@pytest.mark.parametrize("way", ["client", "portal"])
async def test_a_watch_moves(way, phase):
    async with cluster() as (sim, client, portal), (portal if way == "portal" else client.store("s")).watch() as events:
        await anext(events)
        await asyncio.sleep(phase)
        sim.partition("a", ["b", "c"])
        async with asyncio.timeout(LIMIT):
            await sim["b"].store("s").with_(retry=5).put("key", "new")
            assert await anext(event.value async for event in events if isinstance(event, KeyPut)) == "new"


@pytest.mark.parametrize("role", ["subscriber", "publisher"])
async def test_the_user_of_a_topic_moves(role):
    async with cluster() as (sim, client, _):
        reader, writer = (client, sim["b"]) if role == "subscriber" else (sim["b"], client)
        async with reader.topic("news").subscribe() as news:
            sim.partition("a", ["b", "c"])
            await asyncio.sleep(LIMIT)
            await writer.topic("news").publish("moved")
            async with asyncio.timeout(1):
                while getattr(await anext(news), "value", None) != "moved":
                    pass
        assert client.member.name != "a"


@pytest.mark.parametrize("fault", ["split", "freeze"])
@pytest.mark.parametrize("way", ["client", "portal"])
async def test_a_caller_with_a_short_timeout_moves(way, fault):
    async with cluster() as (sim, client, portal):
        sender = StoreSender(client.store("s")) if way == "client" else PortalSender(portal)
        sim.partition("a", ["b", "c"]) if fault == "split" else sim.pause("a")
        version = await until_it_works(lambda: sender.write("key", 1))
        assert (await sim["b"].store("s").item("key")).version == version
        sim.heal() if fault == "split" else sim.resume("a")


async def test_a_client_stays_while_all_members_are_cut_off_and_moves_when_some_recover():
    async with cluster() as (sim, client, _):
        connection = client.store._connector.connection
        sim.partition("a", "b", "c")
        await asyncio.sleep(60)
        assert client.store._connector.connection is connection
        sim.heal()
        sim.partition("a", ["b", "c"])
        while not sim["b"].ring.quorum():
            await asyncio.sleep(0.1)
        await asyncio.sleep(LIMIT)
        assert client.member.name != "a"


@pytest.mark.parametrize("lost", ["de", "cde"])
async def test_keys_with_a_quorum_work_while_others_have_none(lost):
    async with SimCluster(5) as sim, AsyncExitStack() as stack:
        addresses, network = await open_portals(sim, stack), sim.world.network("client")
        client = await stack.enter_async_context(connect(sim.address("a"), cookie=COOKIE, network=network))
        portal = await stack.enter_async_context(PortalClient(*addresses[:2], network=network))
        store = client.store("s")
        keys = {
            sum(node.name in lost for node in sim["a"].ring.range(store.ring_key(key), 3)): key
            for key in map(str, range(50))
        }
        await store.put_many(dict.fromkeys(keys.values(), "1"))
        watching = asyncio.create_task(mirror(portal, watched := {}))
        stack.push_async_callback(asyncio.wait, [watching])
        stack.callback(watching.cancel)
        await asyncio.sleep(10)
        sim.partition([name for name in sim.names if name not in lost], *lost)
        await asyncio.sleep(30)
        for write in (store.put, portal.set):
            with pytest.raises(NoQuorum):
                await write(keys[2], "2")
            assert await write(keys[1], "2") == (await portal.get(keys[1])).version
        await asyncio.sleep(LIMIT)
        assert watched[keys[1]] == 2


async def test_a_portal_reports_that_it_is_cut_off_only_to_clients_that_ask():
    async with cluster() as (sim, _, _):
        stream = await sim.world.network("client").connect(sim.world.network("a").host, 7777)
        stream.write(pack(proto.WatchRequest(id=1)))
        assert await stream.read(100) == pack(proto.WatchResponse(id=1, event=proto.WatchResponse.SYNCED))
        sim.partition("a", ["b", "c"])
        await asyncio.sleep(LIMIT)
        stream.write(pack(proto.PingRequest(id=2, report_cut_off=True)))
        assert await stream.read(100) == pack(proto.PingResponse(id=2, cut_off=True))
        assert await stream.read(100) == pack(proto.PingResponse(cut_off=True))
        await stream.aclose()


async def test_a_portals_client_stays_when_all_portals_recover_a_moment_apart(monkeypatch):
    cut_off = set()
    monkeypatch.setattr(RingBackend, "is_cut_off", property(lambda backend: backend._kernel.id.name in cut_off))
    async with cluster() as (_, _, portal):
        for phase in range(10):
            cut_off.update("abc")
            await asyncio.sleep(10 + phase / 2)
            cut_off.remove("b")
            await asyncio.sleep(1)
            cut_off.clear()
            await asyncio.sleep(10)
        assert not portal._calls.lost


@pytest.mark.parametrize(("fault", "gap"), [("split", 5.9), ("freeze", 0)])
async def test_a_portals_watch_moves_although_it_is_read_with_a_short_timeout(fault, gap):
    async with cluster() as (sim, _, portal), portal.watch() as events:
        await anext(events)
        sim.partition("a", ["b", "c"]) if fault == "split" else sim.pause("a")
        await sim["b"].store("s").with_(retry=5).put("key", "new")
        assert (await until_it_works(events.__anext__, gap)).value == "new"
        sim.heal() if fault == "split" else sim.resume("a")
