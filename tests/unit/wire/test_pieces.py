"""A message sent in pieces equals the whole message, long bytes are not copied, and invalid pieces are rejected."""

import tracemalloc
from typing import Any

import msgpack
import pytest

from clusterkit.errors import ProtocolError, UnsupportedPayload
from clusterkit.values.codecs.base import Tagged
from clusterkit.values.payload import PayloadError, decode, encode
from clusterkit.values.segments import Segments
from clusterkit.values.signatures import UNTYPED
from clusterkit.wire.pieces import MAX_SEGMENTS, Assembly, Detached, LargeMessage, check_envelope

MOST = 1 << 16
LONG = bytes(range(256)) * 257
VALUES: dict[str, Any] = {
    "bytes": LONG,
    "arguments": (1, LONG, [], {}, b"short", LONG),
    "dict": {"name": "cat", "picture": [LONG]},
    "typed": [Tagged("Photo", {"data": LONG}), Tagged("Model", {"data": LONG}, ["size"])],
    "text": "ä" * MOST,
    "bytearray": bytearray(LONG),
    "wide": [LONG, [LONG, *range(15)]],
    "deep": [[[[[[LONG]]]]]],
}


@pytest.mark.parametrize("name", VALUES)
@pytest.mark.parametrize("named", [b"\x80", encode({"note": "x" * 300})], ids=["short", "longer"])
def test_message_reassembled_from_pieces_equals_the_whole_message(name: str, named: bytes) -> None:
    whole = encode(VALUES[name])
    message = LargeMessage((2, "srv", "put", encode(VALUES[name], limit=MOST), named))
    assert message.size == len(msgpack.packb((2, "srv", "put", whole, named)))
    assembly = Assembly(message.sizes)
    assert all(len(piece) <= 9_999 and assembly.add(bytes(piece)) for piece in message.pieces(9_999))
    op, envelope = msgpack.unpackb(message.envelope())
    check_envelope(envelope)
    *head, args, kwargs = assembly.fill(envelope)
    assert (op, head, bytes(args), len(args), kwargs) == (14, [2, "srv", "put"], whole, len(whole), named)
    assert decode(args, "reply", UNTYPED.result) == decode(whole, "reply", UNTYPED.result)


def test_long_bytes_are_not_copied() -> None:
    packed = encode(({"picture": LONG},), limit=MOST)
    assert isinstance(packed, Detached)
    assert decode(Segments(packed.segments))[0]["picture"] is LONG


def test_the_rest_of_a_large_value_is_checked() -> None:
    with pytest.raises(UnsupportedPayload, match=r"args\[1\]: the int has 71 bits"):
        encode((LONG, 1 << 70), limit=MOST)


def test_no_packer_keeps_the_memory_of_a_large_value() -> None:
    text = "x" * (5 << 20)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        encode(text)
        encode({"text": text})
        assert tracemalloc.get_traced_memory()[0] - before < len(text)
    finally:
        tracemalloc.stop()


def test_too_many_segments_are_announced_as_one() -> None:
    assert LargeMessage((4, 1, Detached.of([b"x"] * (MAX_SEGMENTS + 1)))).sizes == [[MAX_SEGMENTS + 1]]


@pytest.mark.parametrize(
    "segments",
    [
        pytest.param([b"\x92", b"\x01"], id="too few"),
        pytest.param([b"\x01", b"\x01"], id="too many"),
        pytest.param([b"\xc6\0\0\0\x02", b"x"], id="a short bin"),
        pytest.param([b"\x81", b"\x01", b"\x01"], id="an int as key"),
        pytest.param([b"\x81", b"\x90", b"\x01"], id="a list as key"),
        pytest.param([b"\x91"] * 65 + [b"\x01"], id="too deep"),
        pytest.param([b"\xc9\0\0\0\x01\x02", b"\x01"], id="no tag"),
    ],
)
def test_invalid_segments_are_an_unreadable_payload(segments: list[bytes]) -> None:
    with pytest.raises(PayloadError):
        decode(Segments(segments))


def test_only_the_announced_bytes_are_taken() -> None:
    assembly = Assembly([[2]])
    assert not assembly.add(b"abc")
    with pytest.raises(ProtocolError, match="do not fit"):
        assembly.fill([4, 1, b""])
    assert assembly.add(b"ab")
    assert not assembly.add(b"c")
    with pytest.raises(ProtocolError, match="do not fit"):
        assembly.fill([2, "srv", "put", b"", b""])


@pytest.mark.parametrize("envelope", [[], [0, b""], [4, "one", b""], [14, [4, 1, b""]]])
def test_other_messages_cannot_come_in_pieces(envelope: list[Any]) -> None:
    with pytest.raises(ProtocolError):
        check_envelope(envelope)
