"""Clients of a member whose way to a real PostgreSQL stalls."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from clusterkit import Conflict, KeyPut, Node, NoQuorum, connect
from clusterkit.portal import Portal, PortalClient
from clusterkit.services.store.protocol.tickets import SharedWrite
from clusterkit.testing import ChaosProxy
from tests.support.nodes import COOKIE
from tests.support.postgres import database_name, run_postgres


@pytest.fixture(scope="module")
def postgres():
    with run_postgres() as server:
        yield server


@asynccontextmanager
async def two_members(postgres, url):
    """Yield the members, and the proxy through which the first one reaches the database."""
    async with (
        asyncio.timeout(90),
        ChaosProxy("127.0.0.1", postgres.port) as proxy,
        Node("a@127.0.0.1:0", cookie=COOKIE, database=url.replace(f":{postgres.port}/", f":{proxy.port}/")) as a,
        Node("b@127.0.0.1:0", cookie=COOKIE, database=url) as b,
    ):
        await a.ring.join("shop")
        await b.ring.join("shop", seeds=[a.id.address])
        yield a, b, proxy


@pytest.mark.parametrize("kind", ["put", "claim", "delete"])
async def test_a_statement_that_arrives_after_its_repeat_changes_nothing(postgres, kind):
    async with two_members(postgres, url := postgres.new_database()) as (a, b, proxy):
        store, error = b.store("s"), NoQuorum("", executed="maybe", request=b"an id")
        await a.store("s").put("other", 1)
        fields = {"put": ("put", "key", b"\x01"), "claim": ("put", "key", b"\x01", None, ""), "delete": (kind, "key")}
        proxy.stall()
        late = a.database.submit(SharedWrite(*store._operation(*fields[kind]))._replace(request=error.request), 60)
        if kind == "claim":
            await store.put("key", 2)
            with pytest.raises(Conflict):
                await store.put("key", 1, version="", retry=error)
            await store.delete("key")
        else:
            await (store.put("key", 1, retry=error) if kind == "put" else store.delete("key", retry=error))
            await store.put("key", 2)
        expected = await store.item("key")
        postgres.sql("DELETE FROM clusterkit_request", database_name(url))
        assert not late.done()
        proxy.resume()
        await late
        assert await store.item("key") == expected


@pytest.mark.slow
async def test_watches_move_to_a_member_that_has_its_database(postgres):
    async with two_members(postgres, postgres.new_database()) as (a, b, proxy), AsyncExitStack() as stack:
        enter = stack.enter_async_context
        portals = [await enter(Portal(node.store("s"), "127.0.0.1:0")) for node in (a, b)]
        keys = await enter(PortalClient(*(portal.address for portal in portals)))
        client = await enter(connect(a.id.address, cookie=COOKIE))
        watches = [await enter(keys.watch()), await enter(client.store("s").watch())]
        for watch in watches:
            await anext(watch)
        proxy.stall()
        await b.store("s").put("key", "new")
        for watch in watches:
            while not isinstance(event := await anext(watch), KeyPut):
                pass
            assert event.value == "new"
        assert client.member.name == "b"
        proxy.resume()
