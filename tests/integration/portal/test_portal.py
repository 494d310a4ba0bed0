"""A Portal on real sockets: its first clients byte for byte, bad frames, and readers that are too slow."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import suppress

import msgpack
import pytest

from clusterkit import LocalStore
from clusterkit.core.values.segments import MESSAGE_EXT
from clusterkit.errors import ConfigError, ListenError, UsageError, ValueUnreadable
from clusterkit.portal import Portal, PortalClient
from clusterkit.portal.frames import HEADER, Frames, frame
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.messages import PortalMessage, pack, proto, unpack
from clusterkit.runtime import in_thread
from clusterkit.services.store.changes import KeyPut, Synced
from tests.certificates import Authority
from tests.conftest import NodeFactory, eventually

pytestmark = pytest.mark.quick

HUNG = 30.0  # seconds
SET = bytes.fromhex("00000000 0000000c 0a036b6579120576616c7565")


@pytest.fixture
async def store() -> AsyncIterator[LocalStore]:
    async with LocalStore() as opened:
        yield opened


@pytest.fixture
async def portal(store: LocalStore) -> AsyncIterator[Portal]:
    async with Portal(store, "127.0.0.1:0") as opened:
        yield opened


class Client:
    """A client that sends bytes and reads frames."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._frames = Frames(1 << 30)

    @classmethod
    async def of(cls, portal: Portal) -> "Client":
        host, port = portal.address.split(":")
        return cls(*await asyncio.open_connection(host, int(port)))

    def send(self, *messages: PortalMessage | bytes) -> None:
        """Send all of them in one write."""
        self.writer.write(b"".join(each if isinstance(each, bytes) else pack(each) for each in messages))

    async def read(self) -> PortalMessage | None:
        """The next message; None at the end."""
        async with asyncio.timeout(HUNG):
            while (found := self._frames.take()) is None:
                if not (data := await self.reader.read(1 << 20)):
                    return None
                self._frames.feed(data)
        message: PortalMessage = unpack(*found)
        return message

    async def ask(self, message: PortalMessage | bytes) -> PortalMessage | None:
        self.send(message)
        return await self.read()

    async def aclose(self) -> None:
        self.writer.close()
        await self.writer.wait_closed()


@pytest.fixture
async def client(portal: Portal) -> AsyncIterator[Client]:
    opened = await Client.of(portal)
    yield opened
    await opened.aclose()


# -- the first clients


def visit(address: str, *writes: bytes) -> bytes:
    """Connect, write, and read up to 1,024 bytes once, as the Java client does; the C++ agent reads nothing."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), timeout=HUNG) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for data in writes:
            connection.sendall(data)
        return connection.recv(1024)


async def test_a_request_split_over_three_writes_gets_one_reply(portal: Portal, store: LocalStore) -> None:
    answer = await in_thread(lambda: visit(portal.address, SET[:4], SET[4:8], SET[8:]))
    assert answer == bytes.fromhex("00000001 00000005 0a036b6579")
    assert await store.get("key") == "value"
    answer = await in_thread(lambda: visit(portal.address, bytes.fromhex("00000002 00000005 0a036b6579")))
    assert answer == bytes.fromhex("00000003 0000000c 0a036b6579120576616c7565")
    answer = await in_thread(lambda: visit(portal.address, bytes.fromhex("00000002 00000003 0a01 78")))
    assert answer == bytes.fromhex("00000003 00000003 0a01 78")  # a missing key has no value


async def test_a_client_may_close_without_reading(portal: Portal, store: LocalStore) -> None:
    def leave() -> None:
        host, port = portal.address.split(":")
        with socket.create_connection((host, int(port)), timeout=HUNG) as connection:
            connection.sendall(SET)

    await asyncio.gather(*(in_thread(leave) for _ in range(20)))
    async with asyncio.timeout(HUNG):
        while await store.get("key") != "value":
            await asyncio.sleep(0.005)
    await eventually(lambda: "0 clients" in repr(portal))


async def test_joined_requests_are_answered_in_their_order(client: Client) -> None:
    client.send(*(proto.SetRequest(key="n", value=str(n)) for n in range(5_000)), proto.GetRequest(key="n"))
    answers = [await client.read() for _ in range(5_001)]
    assert answers == [*[proto.SetResponse(key="n")] * 5_000, proto.GetResponse(key="n", value="4999")]


async def test_a_portal_on_a_ring_answers_pipelined_requests_in_order(start_node: NodeFactory) -> None:
    node = await start_node("a")
    async with Portal(node.store("portal"), "127.0.0.1:0") as portal:
        client = await Client.of(portal)
        client.send(*(proto.SetRequest(key="n", value=str(n)) for n in range(20)), proto.GetRequest(key="n"))
        answers = [await client.read() for _ in range(21)]
        assert answers == [*[proto.SetResponse(key="n")] * 20, proto.GetResponse(key="n", value="19")]
        await client.aclose()


async def test_values_of_other_programs_are_json(client: Client, store: LocalStore) -> None:
    await store.put("cart", {"pears": 2})
    assert await client.ask(proto.GetRequest(key="cart")) == proto.GetResponse(key="cart", value='{"pears": 2}')
    await store.put("cart", ["\0" * 1_000_000])  # 1 MB, and 6 MB as JSON
    answer = await client.ask(proto.ItemRequest(id=7, key="cart"))
    assert isinstance(answer, proto.ErrorResponse)
    assert (answer.id, answer.reason) == (7, "too large")
    answer = await client.ask(proto.GetRequest(key="cart"))
    assert isinstance(answer, proto.ErrorResponse)
    assert answer.reason == "too large"


@pytest.mark.parametrize("kind", ["local", "ring"])
async def test_a_watch_sends_the_fields_of_an_object_whose_class_is_unknown(
    store: LocalStore, start_node, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    served = store if kind == "local" else (await start_node("a")).store("portal")
    packed = msgpack.packb(msgpack.ExtType(MESSAGE_EXT, msgpack.packb(["elsewhere.Cart", {"pears": 2}])))
    async with Portal(served, "127.0.0.1:0") as portal, PortalClient(portal.address) as client:
        assert await client.get("cart") is None
        async with (
            asyncio.timeout(HUNG),
            client.watch() as changes,
            StoreKeys(served).watch() as here,
            served.watch() as own,
        ):
            assert [await anext(watch) for watch in (changes, here, own)] == [Synced()] * 3
            with monkeypatch.context() as patch:
                patch.setattr("clusterkit.services.store.limits.encode_stored", lambda *_: packed)
                version = await served.put("cart", [None])
            assert await anext(changes) == await anext(here) == KeyPut("cart", '{"pears": 2}', version)
            with pytest.raises(ValueUnreadable):
                await anext(own)


async def test_a_watch_skips_a_value_that_cannot_be_decoded(
    client: Client, store: LocalStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("clusterkit.services.store.local.pack", lambda _: b"\xd4\x63\x00")  # an unknown extension type
        await store.put("a", None)
    await store.put("b", "readable")
    assert (await client.ask(proto.WatchRequest(id=1))).item.key == "b"
    async with StoreKeys(store).watch() as changes:
        assert (await anext(changes)).key == "b"


# -- bad input


@pytest.mark.parametrize(
    ("sent", "reason", "text"),
    [
        (frame(99, b"what?"), "protocol", "unknown type 99"),
        (frame(0, b"\xff\xff"), "protocol", "type 0 is not a valid SetRequest"),
        (pack(proto.GetResponse(key="key")), "protocol", "GetResponse is not a request"),
        (pack(proto.SetRequest(value="x")), "invalid", "a key has 1 to 1,024 bytes, not 0"),
        (pack(proto.SetRequest(key="x", value="x" * 1_100_000)), "too large", "the maximum is 1,048,576"),
        (pack(proto.PutRequest(key="x", ttl=-1)), "invalid", "ttl is -1.0"),
    ],
)
async def test_a_bad_request_has_an_answer(client: Client, sent: bytes, reason: str, text: str) -> None:
    answer = await client.ask(sent)
    assert isinstance(answer, proto.ErrorResponse)
    assert (answer.reason, text in answer.text) == (reason, True), answer
    assert await client.ask(proto.PingRequest(id=7)) == proto.PingResponse(id=7)


async def test_after_a_frame_that_is_too_long_the_connection_ends(portal: Portal, client: Client) -> None:
    other = await Client.of(portal)
    client.send(proto.PingRequest(id=1), HEADER.pack(0, 1 << 30), SET * 10_000)
    assert await client.read() == proto.PingResponse(id=1)
    answer = await client.read()
    assert isinstance(answer, proto.ErrorResponse)
    assert "1,073,741,824 bytes; the maximum is 2,097,152" in answer.text
    assert await client.read() is None
    assert await other.ask(proto.PingRequest(id=2)) == proto.PingResponse(id=2)
    await other.aclose()


async def test_a_fault_with_one_client_leaves_the_others_alone(
    portal: Portal, store: LocalStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clients = [await Client.of(portal) for _ in range(5)]
    assert [await each.ask(proto.PingRequest(id=1)) for each in clients] == [proto.PingResponse(id=1)] * 5
    faulty = next(iter(portal._clients.values()))
    monkeypatch.setattr(faulty, "_answer", lambda: 1 / 0)
    for each in clients:
        each.send(proto.PingRequest(id=2))
    assert sorted([await each.read() is not None for each in clients]) == [False, *[True] * 4]
    assert "ZeroDivisionError" in caplog.text
    for each in clients:
        await each.aclose()


# -- slow readers


async def test_a_client_that_does_not_read_gets_no_more_answers(portal: Portal, store: LocalStore) -> None:
    await store.put("large", "x" * 500_000)
    client, other = await Client.of(portal), await Client.of(portal)
    client.send(*(proto.ItemRequest(id=number, key="large") for number in range(1, 101)))
    for number in range(1, 50):
        assert await other.ask(proto.PingRequest(id=number)) == proto.PingResponse(id=number)
        assert max(stream.unsent for stream in portal._clients) < 4_000_000
    for number in range(1, 101):
        answer = await client.read()
        assert isinstance(answer, proto.ItemResponse)
        assert (answer.id, len(answer.item.value)) == (number, 500_000)
    await client.aclose()
    await other.aclose()


async def test_a_watch_that_is_not_read_holds_little(portal: Portal, store: LocalStore, client: Client) -> None:
    client.send(proto.WatchRequest(id=1, prefix="n"))
    for number in range(100):
        await store.put("n", f"{number} {'x' * 500_000}")
        assert max(stream.unsent for stream in portal._clients) < 4_000_000
    value = ""
    while not value.startswith("99 "):
        answer = await client.read()
        assert isinstance(answer, proto.WatchResponse)
        value = answer.item.value or value


async def test_a_connection_is_limited_to_a_hundred_watches(client: Client) -> None:
    client.send(*(proto.WatchRequest(id=number) for number in range(1, 102)))
    answers = [await client.read() for _ in range(101)]
    [refused] = [each for each in answers if isinstance(each, proto.ErrorResponse)]
    assert (refused.id, refused.reason) == (101, "invalid")


# -- lifecycle


async def test_a_port_that_is_taken_is_an_error(portal: Portal, store: LocalStore) -> None:
    with pytest.raises(ListenError, match=rf"cannot listen on {portal.address}: address already in use"):
        await Portal(store, portal.address).__aenter__()
    with pytest.raises(UsageError, match="only once"):
        await portal.__aenter__()


async def test_closing_ends_all_connections(store: LocalStore, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    async with Portal(store, "127.0.0.1:0") as portal:
        client = await Client.of(portal)
        client.send(proto.WatchRequest(id=1))
        assert isinstance(await client.read(), proto.WatchResponse)
    assert await client.read() is None
    await portal.aclose()
    await client.aclose()
    assert not caplog.records


async def test_a_store_that_closes_ends_a_watch(portal: Portal, store: LocalStore, client: Client) -> None:
    client.send(proto.WatchRequest(id=7))
    assert isinstance(await client.read(), proto.WatchResponse)
    await store.aclose()
    answer = await client.read()
    assert isinstance(answer, proto.ErrorResponse)
    assert (answer.id, answer.reason) == (7, "closing")


async def test_with_tls_strangers_get_no_answer(store: LocalStore) -> None:
    authority = Authority()
    async with Portal(store, "127.0.0.1:0", tls=authority.tls("portal")) as portal:
        client = await Client.of(portal)
        client.send(SET)
        with suppress(ConnectionError, ValueError):  # an alert of TLS is no frame
            assert await client.read() is None
        await client.aclose()
    assert await store.get("key") is None


@pytest.mark.parametrize("has_file", [False, True])
async def test_the_requests_to_a_local_store_await_at_most_one_future_and_need_no_task(has_file, tmp_path) -> None:
    async with LocalStore(tmp_path / "store" if has_file else None) as store:
        loop = asyncio.get_running_loop()
        for work in store.put("key", "value"), store.get("key"), store.item("key"), store.delete("key"):
            done = loop.create_future()

            def step(waited=None, work=work, done=done):
                try:
                    future = work.send(None)
                    assert waited is None
                    future.add_done_callback(step)
                except StopIteration:
                    done.set_result(None)
                except Exception as error:
                    done.set_exception(error)

            loop.call_soon(step)
            await done


async def test_a_subclass_of_the_local_store_may_await_anything() -> None:
    class Limited(LocalStore):
        async def put(self, *args, **options):
            async with asyncio.timeout(HUNG):
                await asyncio.sleep(0)
                return await super().put(*args, **options)

    async with Limited() as store, Portal(store, "127.0.0.1:0") as portal:
        client = await Client.of(portal)
        answer = await client.ask(proto.PutRequest(id=1, key="key", value="value"))
        await client.aclose()
        assert (type(answer), await store.get("key")) == (proto.PutResponse, "value")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.1", "portal.example"])
async def test_an_address_beyond_loopback_needs_a_choice_about_tls(store: LocalStore, host: str) -> None:
    with pytest.raises(ConfigError, match="tls=False"):
        Portal(store, f"{host}:0")
    assert Portal(store, f"{host}:0", tls=False).address == f"{host}:0"


@pytest.mark.parametrize("host", ["127.0.0.2", "[::1]", "localhost"])
async def test_loopback_needs_no_choice_about_tls(store: LocalStore, host: str) -> None:
    assert Portal(store, f"{host}:0").address == f"{host}:0"
