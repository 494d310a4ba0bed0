"""Nodes over TLS: which peers are accepted, the errors for the others, and what an eavesdropper can see."""

import asyncio
import contextlib
import logging
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import pytest

from clusterkit import (
    TLS,
    AdminClient,
    AuthFailed,
    Config,
    ConfigError,
    EncryptionRequired,
    GenServer,
    JoinError,
    Node,
    call,
    cast,
    connect,
)
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.runtime import now
from clusterkit.testing.proxy import ChaosProxy
from tests.certificates import Authority
from tests.conftest import COOKIE, QUICK, eventually

pytestmark = pytest.mark.quick

OURS, THEIRS = Authority(), Authority()
DEADLINE = 60.0
PATIENT = replace(QUICK, connect_timeout=DEADLINE, proof_timeout=DEADLINE, handshake_timeout=DEADLINE)

Starter = Callable[..., Awaitable[Node]]


class Echo(GenServer):
    def __init__(self) -> None:
        self.noted: list[int] = []

    @call
    async def echo(self, value: Any) -> Any:
        return value

    @cast
    async def note(self, number: int) -> None:
        self.noted.append(number)


@pytest.fixture
async def start() -> AsyncIterator[Starter]:
    """Start nodes with TLS (or without): ``await start("a", tls)``, then perhaps ``seeds=["host:port"]``."""
    async with AsyncExitStack() as stack:

        async def start_one(
            name: str, tls: TLS | None, *, seeds: tuple[str, ...] = (), config: Config = PATIENT
        ) -> Node:
            node = await stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=COOKIE, tls=tls, config=config))
            await node.start(Echo(), name="echo")
            await node.ring.join("test", seeds=seeds, timeout=DEADLINE)
            return node

        yield start_one


def echo(node: Node, on: str) -> Any:
    return node.ref(Echo, "echo", on=on)


@pytest.fixture
def quiet(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Capture logs from INFO upwards, so that a test can check that there are none."""
    caplog.set_level(logging.INFO)
    return caplog


# -- accepted peers


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
async def test_two_nodes_call_each_other(start: Starter, version: ssl.TLSVersion) -> None:
    a = await start("a", OURS.tls("a", least=version, most=version))
    b = await start("b", OURS.tls("b", least=version, most=version), seeds=(a.id.address,))
    assert await echo(b, "a").call(Echo.echo, "to a") == "to a"
    assert await echo(a, "b").call(Echo.echo, b"x" * 500_000) == b"x" * 500_000


async def test_encryption_works_inside_tls_and_is_still_required_there(start: Starter) -> None:
    required = PATIENT.with_defaults(encryption="required")
    a = await start("a", OURS.tls("a"), config=required)
    b = await start("b", OURS.tls("b"), seeds=(a.id.address,), config=required)
    assert await echo(b, "a").call(Echo.echo, b"x" * 500_000) == b"x" * 500_000
    with pytest.raises(EncryptionRequired):
        await start("c", OURS.tls("c"), seeds=(a.id.address,), config=PATIENT.with_defaults(encryption="off"))


async def test_nodes_and_clients_with_tls_need_no_cryptography(start: Starter, monkeypatch) -> None:
    a = await start("a", OURS.tls("a"))
    of_b, of_c, of_client = OURS.tls("b"), OURS.tls("c"), OURS.tls()
    monkeypatch.setitem(sys.modules, "cryptography", None)
    b = await start("b", of_b, seeds=(a.id.address,))
    assert await echo(b, "a").call(Echo.echo, "from b") == "from b"
    async with connect(a.id.address, cookie=COOKIE, tls=of_client) as client:
        assert await echo(client, "b").call(Echo.echo, "from a client") == "from a client"
    async with AdminClient("127.0.0.1", a.id.port, cookie=COOKIE, tls=of_client) as admin:
        assert "encrypt" not in str(await admin.call("status"))
    with pytest.raises(ConfigError, match="pip install"):
        await start("c", of_c, config=PATIENT.with_defaults(encryption="required"))


async def test_a_client_certificate_needs_no_node_name(start: Starter) -> None:
    a = await start("a", OURS.tls("a"))
    async with AdminClient("127.0.0.1", a.id.port, cookie=COOKIE, tls=OURS.tls()) as client:
        assert (await client.call("ping"))["name"] == "a"


async def test_nothing_is_lost_when_connections_break() -> None:
    noting = Echo()
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(DEADLINE))
        to_a, to_b = [await stack.enter_async_context(ChaosProxy("127.0.0.1", 0)) for _ in "ab"]
        a, b = [await stack.enter_async_context(behind(*each)) for each in (("a", to_a), ("b", to_b))]
        await a.start(noting, name="echo")
        await a.ring.join("test")
        await b.ring.join("test", seeds=[a.id.address])
        for number in range(3000):
            await echo(b, "a").cast(Echo.note, number)
            if number % 500 == 250:
                assert await echo(b, "a").call(Echo.echo, "open?") == "open?"
                to_a.reset()
                to_b.reset()
        await eventually(lambda: len(noting.noted) == 3000)
    assert noting.noted == list(range(3000))
    assert to_a.resets + to_b.resets >= 5


@contextlib.asynccontextmanager
async def behind(name: str, proxy: ChaosProxy) -> AsyncIterator[Node]:
    """A node with TLS that others reach through a proxy alone."""
    address = f"{name}@127.0.0.1:{proxy.port}"
    async with Node(address, listen="127.0.0.1:0", cookie=COOKIE, tls=OURS.tls(name), config=QUICK) as node:
        listener = node.kernel.links.acceptor.listener
        assert listener is not None
        proxy.target = "127.0.0.1", listener.port
        yield node


# -- refused peers


async def refusal(name: str, tls: TLS | None, seed: Node) -> str:
    """Why a node could not join, once its seed has answered."""
    seeds, said = [seed.id.address], "(no answer)"
    async with asyncio.timeout(DEADLINE), Node(f"{name}@127.0.0.1:0", cookie=COOKIE, tls=tls, config=PATIENT) as node:
        while "(no answer)" in said:
            with pytest.raises(JoinError) as caught:
                await node.ring.join("test", seeds, timeout=0.2)
            seeds, said = [], str(caught.value)  # the seed is still dialled
    return said


def logged(log: pytest.LogCaptureFixture) -> list[str]:
    """All messages but the notice that a join takes over a second."""
    return [message for message in log.messages if "no seed has accepted it yet" not in message]


async def test_a_node_of_another_authority_is_refused(start: Starter, quiet: pytest.LogCaptureFixture) -> None:
    a = await start("a", OURS.tls("a", trusts=OURS))
    said = await refusal("b", THEIRS.tls("b", trusts=OURS), a)
    assert "refused this side (unknown ca)" in said
    assert [node.name for node in a.ring.nodes] == ["a"]
    assert logged(quiet) == []


async def test_a_node_refuses_a_seed_certified_by_another_authority(
    start: Starter, quiet: pytest.LogCaptureFixture
) -> None:
    a = await start("a", THEIRS.tls("a", trusts=OURS))
    said = await refusal("b", OURS.tls("b"), a)
    assert "its certificate is not accepted" in said
    assert [node.name for node in a.ring.nodes] == ["a"]
    assert logged(quiet) == []


async def test_a_node_whose_certificate_is_for_another_name_is_refused(start: Starter) -> None:
    a = await start("a", OURS.tls("a"))
    await refusal("b", OURS.tls("c"), a)
    assert [node.name for node in a.ring.nodes] == ["a"]


async def test_a_node_refuses_a_seed_whose_certificate_has_another_name(start: Starter) -> None:
    a = await start("a", OURS.tls("c"))
    said = await refusal("b", OURS.tls("b"), a)
    assert "the certificate of 'a' is for c, not for that name" in said
    await eventually(lambda: [node.name for node in a.ring.nodes] == ["a"])


async def test_a_client_refuses_a_node_whose_certificate_has_another_name(start: Starter) -> None:
    a = await start("a", OURS.tls("c"))
    with pytest.raises(AuthFailed, match="the certificate of 'a' is for c"):
        await AdminClient("127.0.0.1", a.id.port, cookie=COOKIE, tls=OURS.tls("b")).__aenter__()


async def test_without_name_checks_any_certificate_of_the_authority_is_accepted(start: Starter) -> None:
    a = await start("a", OURS.tls("x", verify_names=False))
    b = await start("b", OURS.tls("y", verify_names=False), seeds=(a.id.address,))
    assert await echo(b, "a").call(Echo.echo, 1) == 1


async def test_another_cookie_is_refused_over_tls_too(start: Starter) -> None:
    a = await start("a", OURS.tls("a"))
    with pytest.raises(AuthFailed):
        await AdminClient("127.0.0.1", a.id.port, cookie="quite another cookie", tls=OURS.tls("b")).__aenter__()


async def test_a_plain_node_and_a_tls_node_cannot_connect(start: Starter, quiet: pytest.LogCaptureFixture) -> None:
    secure, plain = await start("secure", OURS.tls("secure")), await start("plain", None)
    said = await refusal("b", OURS.tls("b"), plain)
    assert "does it use TLS?" in said
    said = await refusal("c", None, secure)
    assert "closed during the handshake" in said
    for node in (secure, plain):
        assert [each.name for each in node.ring.nodes] == [node.id.name]
    assert logged(quiet) == []


async def test_a_silent_connection_is_closed_at_the_proof_timeout(
    start: Starter, quiet: pytest.LogCaptureFixture
) -> None:
    a = await start("a", OURS.tls("a"), config=replace(PATIENT, proof_timeout=0.3))
    links = a.kernel.links
    async with asyncio.timeout(DEADLINE):
        began = now()
        silent = [await asyncio.open_connection("127.0.0.1", a.id.port) for _ in range(10)]
        for reader, writer in silent:
            assert await reader.read(1) == b""
            assert now() - began >= 0.3
            writer.close()
    await eventually(lambda: not links.acceptor.unproven)
    assert [links.counters[name] for name in ("accepted", "refused", "evicted")] == [10, 10, 0]
    assert not quiet.records, quiet.text


async def test_connections_in_their_tls_handshake_count_as_unproven(start: Starter) -> None:
    a = await start("a", OURS.tls("a"), config=replace(PATIENT, unproven_limit=8))
    links = a.kernel.links
    async with asyncio.timeout(DEADLINE):
        silent = [await asyncio.open_connection("127.0.0.1", a.id.port) for _ in range(20)]
        await eventually(lambda: links.counters["evicted"] == 12)
        assert len(links.acceptor.unproven) == 8
        async with AdminClient("127.0.0.1", a.id.port, cookie=COOKIE, tls=OURS.tls()) as client:
            assert await client.call("ping")
        for _, writer in silent:
            writer.transport.abort()


def test_tls_and_network_cannot_both_be_given() -> None:
    with pytest.raises(ConfigError, match="tls and network"):
        AdminClient("127.0.0.1", 1, cookie=COOKIE, tls=OURS.tls(), network=TcpNetwork())


# -- eavesdropping


async def seen_between(tls: Callable[[str], TLS | None]) -> bytes:
    """All that passes between a client and a node of the ring ``secret-ring``, both ways."""
    seen = bytearray()
    async with Node("secret-node@127.0.0.1:0", cookie=COOKIE, tls=tls("secret-node"), config=QUICK) as node:
        await node.ring.join("secret-ring")

        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(65536):
                    seen.extend(data)
                    writer.write(data)
            writer.close()

        async def sniff(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            there, onward = await asyncio.open_connection("127.0.0.1", node.id.port)
            await asyncio.gather(carry(reader, onward), carry(there, writer))

        sniffer = await asyncio.start_server(sniff, "127.0.0.1", 0)
        async with asyncio.timeout(DEADLINE):
            port = sniffer.sockets[0].getsockname()[1]
            async with AdminClient("127.0.0.1", port, cookie=COOKIE, tls=tls("some-client")) as client:
                assert (await client.call("ping"))["name"] == "secret-node"
            sniffer.close()
    return bytes(seen)


async def test_tls_hides_the_handshake_and_its_names() -> None:
    plain = await seen_between(lambda _: None)
    secured = await seen_between(OURS.tls)
    for telling in (b"CKT1", b"secret-node", b"secret-ring"):
        assert telling in plain, "the sniffer sees what there is to see"
        assert telling not in secured
    assert len(secured) > len(plain)
