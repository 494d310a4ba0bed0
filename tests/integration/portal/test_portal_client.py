"""`PortalClient` does over the network what `StoreKeys` does on a store, and goes on at another Portal."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from clusterkit import KeyDeleted, KeyPut, LocalStore, Synced
from clusterkit.core.transport.base import Stream
from clusterkit.errors import ConfigError, Conflict, MessageTooLarge, PortalDown, UsageError
from clusterkit.portal import Portal, PortalClient, PortalItem, PortalKeys, StoreKeys
from clusterkit.testing.network import World
from tests.certificates import Authority
from tests.conftest import NodeFactory

HUNG = 30.0  # seconds


@pytest.fixture
async def store() -> AsyncIterator[LocalStore]:
    async with LocalStore() as opened:
        yield opened


@pytest.fixture(params=["store", "portal", "TLS", "ring"])
async def keys(request: pytest.FixtureRequest, store: LocalStore, start_node: NodeFactory) -> AsyncIterator[PortalKeys]:
    authority = Authority()
    tls = authority.tls() if request.param == "TLS" else None
    if request.param == "store":
        yield StoreKeys(store)
        return
    served = (await start_node("a")).store("portal") if request.param == "ring" else store
    async with (
        Portal(served, "127.0.0.1:0", tls=tls) as portal,
        PortalClient(portal.address, tls=tls, timeout=HUNG) as client,
    ):
        yield client


async def test_keys_are_written_read_watched_and_deleted(keys: PortalKeys) -> None:
    assert await keys.get("ada") is None
    version = await keys.set("ada", "été", version="")
    assert await keys.get("ada") == PortalItem("ada", "été", version)
    with pytest.raises(Conflict) as caught:
        await keys.set("ada", "2", version="")
    assert caught.value.current == PortalItem("ada", "été", version)
    async with keys.watch("a") as changes:
        assert [await anext(changes), await anext(changes)] == [KeyPut("ada", "été", version), Synced()]
        version = await keys.set("ada", "3", version=version, ttl=1000)
        assert await anext(changes) == KeyPut("ada", "3", version)
        item = await keys.get("ada")
        assert item is not None
        assert item.ttl is not None
        assert 900 < item.ttl <= 1000
        with pytest.raises(Conflict):
            await keys.delete("ada", version="another")
        await keys.delete("ada", version=version)
        await keys.delete("ada")
        assert await anext(changes) == KeyDeleted("ada")
        await keys.set("a", "", ttl=0.01)
        assert [type(await anext(changes)), await anext(changes)] == [KeyPut, KeyDeleted("a", expired=True)]


async def test_limits_are_errors(keys: PortalKeys) -> None:
    with pytest.raises(ConfigError, match="a key has 1 to 1,024 bytes"):
        await keys.get("")
    with pytest.raises(ConfigError, match="ttl is -1"):
        await keys.set("ada", "1", ttl=-1)
    with pytest.raises(ConfigError, match="a value is a str"):
        await keys.set("ada", 1)  # type: ignore[arg-type]
    with pytest.raises(MessageTooLarge, match="the maximum is"):
        await keys.set("ada", "x" * 1_100_000)
    assert await keys.get("ada") is None


async def test_many_requests_share_a_connection(store: LocalStore) -> None:
    async with Portal(store, "127.0.0.1:0") as portal, PortalClient(portal.address, timeout=HUNG) as client:
        await asyncio.gather(*(client.set(str(number), "x" * number) for number in range(500)))
        found = await asyncio.gather(*(client.get(str(number)) for number in range(500)))
        assert [len(each.value) for each in found if each] == list(range(500))
        assert "1 clients" in repr(portal)


async def test_a_watch_continues_at_the_next_portal(store: LocalStore) -> None:
    async with AsyncExitStack() as stack:
        one = await stack.enter_async_context(Portal(store, "127.0.0.1:0"))
        two = await stack.enter_async_context(Portal(store, "127.0.0.1:0"))
        client = await stack.enter_async_context(PortalClient(one.address, two.address, timeout=HUNG))
        await client.set("ada", "1")
        await client.set("bob", "1")
        async with client.watch() as changes:
            assert [type(await anext(changes)) for _ in range(3)] == [KeyPut, KeyPut, Synced]
            await one.aclose()
            await store.delete("ada")
            version = await client.set("bob", "2")
            async with asyncio.timeout(HUNG):
                seen = [await anext(changes), await anext(changes)]
            assert sorted(seen, key=repr) == [KeyDeleted("ada"), KeyPut("bob", "2", version)]


async def test_a_portal_that_comes_back_is_found_again(store: LocalStore) -> None:
    async with Portal(store, "127.0.0.1:0") as portal:
        address = portal.address
        client = await PortalClient(address, timeout=HUNG).__aenter__()
        await client.set("ada", "1")
    asking = asyncio.ensure_future(client.get("ada"))
    async with Portal(store, address):
        item = await asking
        assert item is not None
        assert item.value == "1"
        await client.aclose()


@pytest.mark.simulation
async def test_without_a_portal_the_error_names_all_addresses() -> None:
    address = "127.0.0.1:7777"
    async with PortalClient(address, timeout=0.3, network=World().network("host")) as client:
        with pytest.raises(
            PortalDown, match=rf"no Portal answered within 0.3 s: {address} \(nothing listens"
        ) as caught:
            await client.set("ada", "1")
        assert caught.value.executed == "no"
        with pytest.raises(PortalDown, match="no Portal answered"):
            await client.watch().__aenter__()


@pytest.mark.simulation
async def test_a_write_without_an_answer_may_have_happened() -> None:
    network, accepted = World().network("host"), list[Stream]()
    silent = await network.listen("127.0.0.1", 0, accepted.append)
    async with PortalClient(f"127.0.0.1:{silent.port}", timeout=0.3, network=network) as client:
        with pytest.raises(PortalDown, match="no Portal answered within") as caught:
            await client.set("ada", "1")
    await silent.aclose()
    for stream in accepted:
        stream.abort()
    assert caught.value.executed == "maybe"


async def test_a_client_is_opened_once() -> None:
    client = PortalClient()
    with pytest.raises(UsageError, match="open the client first"):
        await client.get("ada")
    async with client:
        with pytest.raises(UsageError, match="only once"):
            await client.__aenter__()
    with pytest.raises(UsageError, match="is closed"):
        await client.get("ada")
    assert repr(client) == "<PortalClient 127.0.0.1:7777>"
