"""examples/call_without_clusterkit.py encrypts as docs/contributing/wire.md says."""

from io import BytesIO
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit import Config
from clusterkit.runtime import in_thread
from tests.conftest import COOKIE, NodeFactory
from tests.unit.wire_page import VECTORS, page_client

USUAL = (3, bytes(8)), (2, b"\x91\xc0")  # ACK and DATA


def replayed(monkeypatch: pytest.MonkeyPatch, *comes: str) -> tuple[Any, list[bytes]]:
    """Return the initiator of the page's vectors after its proof, and the list of what it sends."""
    link_class, sent, chance = page_client()["Link"], list[bytes](), [b"\x11" * 32, b"\x33" * 32]
    monkeypatch.setitem(link_class.prove.__globals__, "secrets", SimpleNamespace(token_bytes=lambda _: chance.pop(0)))
    link = link_class.__new__(link_class)
    link.boot, link.received = 0xA1A2A3A4A5A6A7A8, 0
    stream = BytesIO(bytes.fromhex(VECTORS["CHAL"] + VECTORS["AUTH_R"] + "".join(comes)))
    link.sock = SimpleNamespace(sendall=sent.append, recv=stream.read)
    link.prove(bytes(range(32)), 1, b"prod", b"node-a")
    return link, sent


def test_the_client_sends_and_accepts_the_bytes_in_the_wire_specification(monkeypatch: pytest.MonkeyPatch) -> None:
    link, sent = replayed(monkeypatch, VECTORS["R0"], VECTORS["R1"])
    link.send((1, (3).to_bytes(8, "big") + bytes(16) + (1 << 20).to_bytes(4, "big")))
    for _ in range(1025):
        link.send(*USUAL)
    _, auth_i, *records = (data.hex() for data in sent)
    assert auth_i == VECTORS["AUTH_I"]
    assert [records[n] for n in (0, 1, 1023, 1024, 1025)] == [VECTORS[f"I{n}"] for n in (0, 1, 1023, 1024, 1025)]
    assert (link.receive(), link.receive()) == ([], [None])


def test_the_client_refuses_a_record_that_is_out_of_order(monkeypatch: pytest.MonkeyPatch) -> None:
    link, _ = replayed(monkeypatch, VECTORS["R1"])
    with pytest.raises(ConnectionError, match="wrong tag"):
        link.receive()


async def test_a_connection_outlasts_its_first_keys(start_node: NodeFactory) -> None:
    a = await start_node("a", config=Config(encryption="required"))

    def talk() -> set[str]:
        link = page_client()["Link"]("127.0.0.1", a.id.port, COOKIE.encode(), timeout=30.0)
        names = {link.call("ping", [])["name"] for _ in range(1_100)}
        link.close()
        return names

    assert await in_thread(talk) == {"a"}


async def test_the_client_refuses_a_member_that_does_not_encrypt(start_node: NodeFactory) -> None:
    a = await start_node("a", config=Config(encryption="off"))
    with pytest.raises(ConnectionError, match=r'does not encrypt.*encryption="preferred"'):
        await in_thread(lambda: page_client()["Link"]("127.0.0.1", a.id.port, COOKIE.encode()))
