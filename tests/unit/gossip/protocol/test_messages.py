"""Ring messages survive packing and unpacking, and malformed messages raise a protocol error."""

from typing import Any

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.protocol.chunks import GotPiece, Piece
from clusterkit.core.gossip.protocol.messages import (
    Absent,
    Accusation,
    Ask,
    Asked,
    Claims,
    Closed,
    FullState,
    Got,
    Hello,
    HelloAck,
    Invite,
    News,
    Probe,
    ProbeAck,
    Pull,
    Refusal,
    RingMessage,
    Update,
    Urge,
    pack,
    unpack,
)
from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import Clock, Delta, DeltaItem, EntryChange, Full
from clusterkit.core.values.payload import encode
from clusterkit.errors import ProtocolError

WRITER = Writer("a", 7)
STAMP = WriteStamp(5, "a", 7)
ENTRY = MemberEntry(7, STAMP, "10.0.0.1", 7022, b"", STAMP, 1)
SIBLINGS = {Dot(WRITER, 1): ENTRY}
CLAIM = Claim(7, 1, Rank.SUSPECT, True)
CHANGE = EntryChange(Dot(WRITER, 1), "a", SIBLINGS, {WRITER: 1}, 3, 0, CLAIM)
CLOCK = Clock({WRITER: 3}, {"a": 7})
FULL = Full(CLOCK, {"a": SIBLINGS}, {"b": 3}, {WRITER: {"a": 1}}, {WRITER: 1}, {"a": CLAIM})
NODE = NodeId("a", "::1", 7022, 7)
TOP = (1 << 64) - 1

MESSAGES: list[RingMessage] = [
    Hello(NODE, True, CHANGE, CLAIM, CLAIM, (TOP, 0)),
    Hello(NODE, False, None, CLAIM, None, (0, 1)),
    HelloAck(FULL),
    HelloAck(None),
    Closed(7, 8),
    Absent(7, True),
    Invite(),
    News("a", TOP, 2, False, (CHANGE,), (Accusation("b", CLAIM, "a"),), (Refusal("b", 7, "a"),)),
    News("a", 1, 0, True),
    Got(9),
    Probe(1, (2, 3)),
    ProbeAck(1, (2, 3)),
    Ask(1, "b"),
    Asked(1, "b", False),
    Urge("b"),
    Pull(CLOCK, (2, 3)),
    Update(Delta(CLOCK, CLOCK, (DeltaItem("a", SIBLINGS, {WRITER: 1}, 3, None),))),
    FullState(FULL),
    Claims((("a", CLAIM), ("b", CLAIM)), True),
    Piece(1, 4, b"part"),
    GotPiece(1),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda each: type(each).__name__)
def test_message_survives_a_pack_and_unpack_round_trip(message: RingMessage) -> None:
    assert unpack(pack(message)) == message


HELLO = [0, "a", 7, "10.0.0.1", 7022, True, None, [7, 0, 0, True], None, [0, 0]]


def but(message: list[Any], *changed: tuple[int, Any]) -> list[Any]:
    """A message with other elements at some places."""
    other = list(message)
    for place, value in changed:
        other[place] = value
    return other


def test_hello_used_as_the_base_for_malformed_cases_is_valid() -> None:
    assert unpack(encode(HELLO)) == Hello(
        NodeId("a", "10.0.0.1", 7022, 7), True, None, Claim(7, 0, Rank.ALIVE, True), None, (0, 0)
    )


@pytest.mark.parametrize(
    "value",
    [
        None,
        7,
        "text",
        [],
        {"a": 1},
        [True],
        [99],
        [1.0, 1, [0, 0]],
        [7],
        [7, 1, [0, 0], 0],
        [7, -1, [0, 0]],
        [7, True, [0, 0]],
        [7, 1, [0]],
        [7, 1, 0],
        [7, 1, [0, "x"]],
        [3, 7, 1],
        [9, 1, "no name!"],
        [5, "a", 1, 3, False, [], [], []],
        [5, "a", 1, True, False, [], [], []],
        [5, "a", 1, 0, False, {}, [], []],
        [5, "a", 1, 0, False, [], [["b", None, "a"]], []],
        [5, "a", 1, 0, False, [], [["b"]], []],
        [15, [["a", [7, 0, 4, True]]], True],
        [13, None],
        [16, 0, 1, "text"],
        [14, None],
        but(HELLO, (1, "no name!")),
        but(HELLO, (1, 7)),
        but(HELLO, (2, 0)),
        but(HELLO, (3, "no host!")),
        but(HELLO, (3, 7)),
        but(HELLO, (3, "[::1]")),
        but(HELLO, (4, 0)),
        but(HELLO, (3, "h"), (4, True)),
        but(HELLO, (4, 70_000)),
        but(HELLO, (4, "7022")),
        but(HELLO, (5, 1)),
        but(HELLO, (7, None)),
        HELLO[:-1],
        [*HELLO, 0],
    ],
    ids=repr,
)
def test_malformed_message_is_rejected(value: Any) -> None:
    with pytest.raises(ProtocolError, match="invalid ring message"):
        unpack(encode(value))


def test_invalid_msgpack_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        unpack(b"\xc1")


def test_oversized_list_is_rejected() -> None:
    refusals = [["b", 7, "a"]] * 65_537
    packed = b"\x98\x05\xa1a\x01\x00\xc2\x90\x90\xdd" + len(refusals).to_bytes(4, "big")
    with pytest.raises(ProtocolError):
        unpack(packed + encode(refusals[0]) * len(refusals))
