"""The messages between members, each one msgpack array, inside a RING message of the kernel.

::

    HELLO      [0, name, boot, host, port, settled, change | nil, claim, about | nil, digests]
    HELLO_ACK  [1, full | nil]              accepted; with the state if the digests differ and the caller is not settled
    CLOSED     [2, fence, known]            your incarnation is over: removed up to fence, or known up to known
    ABSENT     [3, boot, removed]           this run was removed or superseded, and has not joined again
    INVITE     [4]                          you were inserted again: join through me
    NEWS       [5, origin, number, tree, wanted, changes, accusations, refusals]
    GOT        [6, number]                  acknowledges news with ``wanted``
    PROBE      [7, number, digests]         are you alive, and do we agree?
    PROBE_ACK  [8, number, digests]
    ASK        [9, number, target]          probe that member for me
    ASKED      [10, number, target, ok]     the result
    URGE       [11, target]                 probe that member too: another member suspects it
    PULL       [12, clock, digests]         our digests differ: send what I lack
    DELTA      [13, delta]
    FULL       [14, full]
    CLAIMS     [15, [[name, claim], ...], more]   my claims; with more, return higher ones
    PIECE      [16, index, count, bytes]    a part of a message that is too large for one record
    GOT_PIECE  [17, index]

``boot`` is the sender's incarnation. ``digests`` are two 64-bit numbers, one of the ring and one of the claims about
its members. See docs/contributing/wire.md, "Ring messages".
"""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any

from clusterkit.base.identity import NodeId, check_name, parse_host_port
from clusterkit.core.gossip.protocol.chunks import GotPiece, Piece
from clusterkit.core.gossip.protocol.fanout import TREES
from clusterkit.core.gossip.replication import packing
from clusterkit.core.gossip.replication.entry import Claim
from clusterkit.core.gossip.replication.frames import Clock, Delta, EntryChange, Full
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.errors import ConfigError, ProtocolError

_MAX_ITEMS = 65_536  # items in one list
Digests = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Hello:
    """Introduces a node: its entry, its claim about itself and about the receiver, and its digests."""

    node: NodeId
    settled: bool
    change: EntryChange | None
    claim: Claim
    about: Claim | None
    digests: Digests


@dataclass(frozen=True, slots=True)
class HelloAck:
    """Accepts a node; with the full state if the node needs it."""

    full: Full | None


@dataclass(frozen=True, slots=True)
class Closed:
    """Tells an incarnation that it is no longer a member: removed up to ``fence``, or superseded by ``known``."""

    fence: int
    known: int


@dataclass(frozen=True, slots=True)
class Absent:
    """The answer of a former member. It was either ``removed``, and may be invited again, or superseded."""

    incarnation: int
    removed: bool


@dataclass(frozen=True, slots=True)
class Invite:
    """Asks a removed node, which was inserted again, to join through the sender."""


@dataclass(frozen=True, slots=True)
class Accusation:
    """A claim about a member, made by ``by``: a suspicion, a verdict, or the member's claim to be alive."""

    name: str
    claim: Claim
    by: str


@dataclass(frozen=True, slots=True)
class Refusal:
    """The member ``by`` dialled this incarnation of the member ``name``, and nothing listens at its address."""

    name: str
    incarnation: int
    by: str


@dataclass(frozen=True, slots=True)
class News:
    """Changes for all members. ``tree`` is 0 if it comes directly from the origin; trees 1 and 2 are forwarded."""

    origin: str
    number: int
    tree: int
    wanted: bool
    changes: tuple[EntryChange, ...] = ()
    accusations: tuple[Accusation, ...] = ()
    refusals: tuple[Refusal, ...] = ()


@dataclass(frozen=True, slots=True)
class Got:
    """Acknowledges the `News` with this number, whose sender has set ``wanted``."""

    number: int


@dataclass(frozen=True, slots=True)
class Probe:
    """Asks for a sign of life, and compares digests. The answer is a `ProbeAck`."""

    number: int
    digests: Digests


@dataclass(frozen=True, slots=True)
class ProbeAck:
    """Answers a `Probe`."""

    number: int
    digests: Digests


@dataclass(frozen=True, slots=True)
class Ask:
    """Asks the receiver to probe ``target`` for the sender."""

    number: int
    target: str


@dataclass(frozen=True, slots=True)
class Asked:
    """Returns the result of an indirect probe."""

    number: int
    target: str
    ok: bool


@dataclass(frozen=True, slots=True)
class Urge:
    """Asks the receiver to probe ``target`` too, and judge for itself."""

    target: str


@dataclass(frozen=True, slots=True)
class Pull:
    """Asks for all events that the sender's ``clock`` does not cover."""

    clock: Clock
    digests: Digests


@dataclass(frozen=True, slots=True)
class Update:
    """Answers a `Pull` with a delta."""

    delta: Delta


@dataclass(frozen=True, slots=True)
class FullState:
    """Answers a `Pull` with the full state. The state file holds this message too."""

    full: Full


@dataclass(frozen=True, slots=True)
class Claims:
    """The sender's claims about all members. With ``more``, the receiver returns any higher claims that it has."""

    claims: tuple[tuple[str, Claim], ...]
    more: bool


RingMessage = (
    Hello
    | HelloAck
    | Closed
    | Absent
    | Invite
    | News
    | Got
    | Probe
    | ProbeAck
    | Ask
    | Asked
    | Urge
    | Pull
    | Update
    | FullState
    | Claims
    | Piece
    | GotPiece
)

# -- fields to plain values and back, by their declared types


def _u64(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 1 << 64:
        raise ValueError(f"expected a 64-bit number, not {value!r}")
    return value


def _bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise TypeError(f"expected bytes, not {value!r:.40}")
    return value


def _flag(value: Any) -> bool:
    if type(value) is not bool:
        raise TypeError(f"expected true or false, not {value!r}")
    return value


def _tree(value: Any) -> int:
    if type(value) is not int or not 0 <= value < TREES:
        raise ValueError(f"unknown tree {value!r}")
    return value


def _digests(value: Any) -> Digests:
    ring, claims = value
    return _u64(ring), _u64(claims)


def _many(read: Callable[[Any], Any]) -> Callable[[Any], tuple[Any, ...]]:
    def read_all(values: Any) -> tuple[Any, ...]:
        if type(values) is not list or len(values) > _MAX_ITEMS:
            raise TypeError("expected a list of at most 65536 items")
        return tuple(read(value) for value in values)

    return read_all


def _or_none(convert: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: None if value is None else convert(value)


def _claim(value: Any) -> Claim:
    if (claim := packing.unpack_claim(value)) is None:
        raise TypeError("a claim is missing")
    return claim


def _named_claim(value: Any) -> tuple[str, Claim]:
    name, claim = value
    return check_name(name), _claim(claim)


def _accusation(value: Any) -> Accusation:
    name, claim, by = value
    return Accusation(check_name(name), _claim(claim), check_name(by))


def _refusal(value: Any) -> Refusal:
    name, incarnation, by = value
    return Refusal(check_name(name), _u64(incarnation), check_name(by))


def _same(value: Any) -> Any:
    return value


def _each(pack: Callable[[Any], Any]) -> Callable[[Any], list[Any]]:
    return lambda values: [pack(value) for value in values]


_Field = tuple[Callable[[Any], Any], Callable[[Any], Any]]
_NUMBER: _Field = (_same, _u64)
_FLAG: _Field = (_same, _flag)
_NAME: _Field = (_same, check_name)
_DIGESTS: _Field = (list, _digests)
_CLOCK: _Field = (packing.pack_clock, packing.unpack_clock)
_CHANGE: _Field = (_or_none(packing.pack_change), _or_none(packing.unpack_change))
_FULL: _Field = (_or_none(packing.pack_full), _or_none(packing.unpack_full))

_SHAPES: dict[int, tuple[type, tuple[_Field, ...]]] = {
    1: (HelloAck, (_FULL,)),
    2: (Closed, (_NUMBER, _NUMBER)),
    3: (Absent, (_NUMBER, _FLAG)),
    4: (Invite, ()),
    5: (
        News,
        (
            _NAME,
            _NUMBER,
            (_same, _tree),
            _FLAG,
            (_each(packing.pack_change), _many(packing.unpack_change)),
            (_each(lambda item: [item.name, packing.pack_claim(item.claim), item.by]), _many(_accusation)),
            (_each(lambda item: [item.name, item.incarnation, item.by]), _many(_refusal)),
        ),
    ),
    6: (Got, (_NUMBER,)),
    7: (Probe, (_NUMBER, _DIGESTS)),
    8: (ProbeAck, (_NUMBER, _DIGESTS)),
    9: (Ask, (_NUMBER, _NAME)),
    10: (Asked, (_NUMBER, _NAME, _FLAG)),
    11: (Urge, (_NAME,)),
    12: (Pull, (_CLOCK, _DIGESTS)),
    13: (Update, ((packing.pack_delta, packing.unpack_delta),)),
    14: (FullState, ((packing.pack_full, packing.unpack_full),)),
    16: (Piece, (_NUMBER, _NUMBER, (_same, _bytes))),
    17: (GotPiece, (_NUMBER,)),
    15: (Claims, ((_each(lambda pair: [pair[0], packing.pack_claim(pair[1])]), _many(_named_claim)), _FLAG)),
}
_KINDS = {kind: number for number, (kind, _) in _SHAPES.items()}
_NAMES = {kind: [field.name for field in fields(kind)] for kind in _KINDS}


def pack(message: RingMessage) -> bytes:
    """Pack a message.

    >>> unpack(pack(Probe(7, (1, 2))))
    Probe(number=7, digests=(1, 2))
    """
    if isinstance(message, Hello):
        return encode([0, *_pack_hello(message)])
    number = _KINDS[type(message)]
    values = [getattr(message, name) for name in _NAMES[type(message)]]
    return encode([number, *(put(value) for (put, _), value in zip(_SHAPES[number][1], values, strict=True))])


def unpack(payload: bytes) -> RingMessage:
    """Unpack a message; raises `ProtocolError` if it is malformed."""
    try:
        number, *values = decode(payload)
        if type(number) is not int:
            raise TypeError(f"unknown message {number!r}")
        if number == 0:
            return _unpack_hello(values)
        kind, shape = _SHAPES[number]
        message: RingMessage = kind(*(read(value) for (_, read), value in zip(shape, values, strict=True)))
    except (PayloadError, ConfigError, ValueError, TypeError, KeyError) as error:
        raise ProtocolError(f"invalid ring message: {error!r}", proven=True) from None
    return message


def _pack_hello(hello: Hello) -> list[Any]:
    node = hello.node
    return [
        node.name,
        node.incarnation,
        node.host,
        node.port,
        hello.settled,
        _CHANGE[0](hello.change),
        packing.pack_claim(hello.claim),
        packing.pack_claim(hello.about),
        list(hello.digests),
    ]


def _unpack_hello(values: list[Any]) -> Hello:
    name, incarnation, host, port, settled, change, claim, about, digests = values
    node = NodeId(check_name(name), host, port, _u64(incarnation))
    if type(port) is not int or parse_host_port(node.address) != (host, port) or not incarnation or not port:
        raise ValueError(f"invalid address of a node: {host!r}, {port!r}")
    return Hello(
        node, _flag(settled), _CHANGE[1](change), _claim(claim), packing.unpack_claim(about), _digests(digests)
    )
