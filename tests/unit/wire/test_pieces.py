"""A message sent in pieces equals the whole message, long bytes are not copied, and invalid pieces are rejected."""

import tracemalloc
from itertools import accumulate
from random import Random
from typing import Any

import msgpack
import pytest

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.values.segments import Segments
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.wire.pieces import MAX_SEGMENTS, Assembly, Detached, LargeMessage, check_envelope
from clusterkit.errors import ProtocolError, UnsupportedPayload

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
    assembly = Assembly(message.sizes())
    assert all(len(piece) <= 9_999 and assembly.add(piece) for piece in map(b"".join, message.pieces(9_999)))
    op, envelope = msgpack.unpackb(message.envelope())
    check_envelope(envelope)
    *head, args, kwargs = assembly.fill(envelope)
    assert (op, head, bytes(args), len(args), kwargs) == (14, [2, "srv", "put"], whole, len(whole), named)
    assert decode(args, "reply", UNTYPED.result) == decode(whole, "reply", UNTYPED.result)


def random_value(rng: Random, depth: int) -> Any:
    match rng.randrange(6) if depth else rng.randrange(2):
        case 0:
            return rng.randbytes(rng.choice([0, 5, 16_384, 16_385, 40_000]))
        case 1:
            return rng.choice([None, 221, "text", b"\xdd\0\0\0\1"])
        case 2:
            return {f"key {n}": random_value(rng, depth - 1) for n in range(rng.choice([0, 2, 16]))}
        case 3:
            batch = [rng.randbytes(17_000) for _ in range(rng.choice([7, 8, 15, 16, 30]))]
            return (*batch, *(random_value(rng, 0) for _ in range(rng.choice([0, 1, 9]))))
        case 4:
            return [{"id": n, "data": rng.randbytes(17_000)} for n in range(rng.choice([3, 20]))]
    return [random_value(rng, depth - 1) for _ in range(rng.randrange(4))]


@pytest.mark.parametrize("is_previous", [False, True])
@pytest.mark.parametrize("seed", range(40))
def test_any_value_arrives_in_pieces_as_it_would_arrive_whole(seed: int, is_previous: bool) -> None:
    rng = Random(seed)
    values = [[LONG, random_value(rng, 3)], {"named": random_value(rng, 2)}]
    message = LargeMessage((2, "srv", "put", *(encode(value, limit=MOST) for value in values)))
    sizes, size = message.sizes(is_previous=is_previous), rng.choice([1_000, 17_005, 1 << 17])
    pieces = [*map(b"".join, message.pieces(size, is_previous=is_previous))]
    assert all(0 < len(piece) <= size for piece in pieces)
    if is_previous:
        assert {*accumulate(sizes[0] + sizes[1])} <= {*accumulate(map(len, pieces))}
    else:
        assert {*map(len, pieces[:-1])} <= {size}

    assembly = Assembly(sizes)
    assert all(map(assembly.add, pieces))
    for value, payload in zip(values, assembly.fill(message.fields)[3:], strict=True):
        assert decode(payload) == decode(bytes(payload)) == decode(encode(value))


def test_only_a_payload_with_a_long_list_is_one_segment_for_the_previous_release() -> None:
    message = LargeMessage((2, "srv", "put", encode([LONG] * 16, limit=MOST), encode({"a": LONG}, limit=MOST)))
    assert [*map(len, message.sizes())] == [33, 4]
    assert [*map(len, message.sizes(is_previous=True))] == [1, 4]


def test_the_elements_of_a_batch_are_not_copied_even_if_each_fits_a_record() -> None:
    packed = encode(([LONG] * 20 + [b"rest"],), limit=4 * MOST)
    assert isinstance(packed, Detached)
    assert decode(Segments(packed.segments))[0][19] is LONG


def test_a_long_list_of_mostly_short_elements_is_packed_in_one_step() -> None:
    packed = encode([LONG, *range(1_000)], limit=MOST)
    assert isinstance(packed, Detached)
    assert len(packed.segments) == 1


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
    assert LargeMessage((4, 1, Detached.of([b"x"] * (MAX_SEGMENTS + 1)))).sizes() == [[MAX_SEGMENTS + 1]]


@pytest.mark.parametrize(
    "segments",
    [
        pytest.param([b"\x92", b"\x01"], id="too few"),
        pytest.param([b"\xdd\xff\xff\xff\xff", b"\x01"], id="too few for a long list"),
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
    assert assembly.add(b"a")
    with pytest.raises(ProtocolError, match="do not fit"):
        assembly.fill([4, 1, b""])
    assert not assembly.add(b"bc")
    assert not assembly.add(b"c")
    with pytest.raises(ProtocolError, match="do not fit"):
        assembly.fill([2, "srv", "put", b"", b""])


@pytest.mark.parametrize("envelope", [[], [0, b""], [4, "one", b""], [14, [4, 1, b""]]])
def test_other_messages_cannot_come_in_pieces(envelope: list[Any]) -> None:
    with pytest.raises(ProtocolError):
        check_envelope(envelope)
