"""Any chunking of any byte stream gives the same messages, or the same refusal."""

from collections.abc import Iterable
from dataclasses import replace

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.core.wire.admission import Here, judge
from clusterkit.core.wire.channel import Channel, Health, Resumed
from clusterkit.core.wire.handshake import (
    Admit,
    Admitted,
    BytesReceived,
    Effect,
    Failed,
    Initiator,
    Judge,
    Judged,
    PeerClosed,
    Responder,
    WriteBytes,
)
from clusterkit.core.wire.outgoing import Lane, OutboxLimits, Outgoing
from clusterkit.core.wire.proof import Party, RecordKeys, prepare_cookies
from clusterkit.core.wire.record import Kind, Part, part
from clusterkit.core.wire.session import Resume, Session
from clusterkit.errors import ClusterError, ProtocolError
from tests.support.encryption import both_modes

KEYS = RecordKeys(b"i" * 32, b"r" * 32)
[COOKIE_KEY] = prepare_cookies(bytes(32))
A, B = Party("node-a", 10, "prod"), Party("node-b", 20, "prod")
MOST = 1 << 16

later_parts = st.one_of(
    st.binary(max_size=60).map(lambda body: part(Kind.DATA, body)),
    st.sampled_from([Kind.ACK, Kind.PING, Kind.PONG]).map(lambda kind: part(kind, bytes(8))),
    st.just(part(Kind.GOODBYE, b"\x01")),
    st.binary(max_size=12),
)
cuts = st.lists(st.integers(1, 60), max_size=40)
damage = st.none() | st.tuples(st.integers(0, 2_000), st.integers(1, 255))


def chunked(data: bytes, sizes: Iterable[int]) -> Iterable[bytes]:
    for size in sizes:
        yield data[:size]
        data = data[size:]
    yield data


def damaged(data: bytes, how: tuple[int, int] | None) -> bytes:
    """One byte changed, anywhere, or none."""
    if how is None or not data:
        return data
    at, mask = how[0] % len(data), how[1]
    return data[:at] + bytes((data[at] ^ mask,)) + data[at + 1 :]


def read_records(mode, chunks: Iterable[bytes]) -> tuple[list[list[Part]], str]:
    reader, got = mode.reader(KEYS.by_initiator, MOST), list[list[Part]]()
    try:
        for chunk in chunks:
            for parts in reader.feed(chunk):
                got.append(parts)
    except ProtocolError as error:
        return got, repr(error)
    return got, "inside" if reader.inside_record else "between"


@both_modes
@given(st.lists(st.lists(later_parts, min_size=1, max_size=3), max_size=6), damage, cuts)
def test_records_are_independent_of_chunking(
    mode, later: list[list[bytes]], how: tuple[int, int] | None, sizes: list[int]
) -> None:
    writer = mode.writer(KEYS.by_initiator)
    stream = damaged(b"".join(map(writer.seal, [[part(Kind.RESUME, bytes(28))], *later])), how)
    assert read_records(mode, chunked(stream, sizes)) == read_records(mode, [stream])


def converse(machine: Initiator | Responder, stream: bytes, sizes: Iterable[int]) -> list[Effect]:
    """Feed a stream in pieces, never more than is wanted; answer what is asked; close at the end."""
    effects: list[Effect] = []
    for chunk in chunked(stream, sizes):
        rest = chunk
        while rest and machine.wants:
            piece, rest = rest[: machine.wants], rest[machine.wants :]
            for effect in machine.step(BytesReceived(piece), 0.0):
                effects += answered(machine, effect)
    effects += machine.step(PeerClosed(), 0.0)
    return effects


def answered(machine: Initiator | Responder, effect: Effect) -> list[Effect]:
    """An effect, and what follows from its answer."""
    match effect:
        case Admit():
            return [each for asked in machine.step(Admitted(), 0.0) for each in answered(machine, asked)]
        case Judge(caller=caller):
            return [effect, *machine.step(Judged(judge(caller, Here(B)), B.incarnation), 0.0)]
    return [effect]


def shown(effects: list[Effect]) -> list[str]:
    """Effects as they compare: an error by its type and text."""
    return [repr(effect.error) if isinstance(effect, Failed) else repr(effect) for effect in effects]


def initiator() -> Initiator:
    return Initiator(A, COOKIE_KEY, b"\x11" * 32, expected=None, known_incarnation=lambda name: 0, now=0.0)


def responder() -> Responder:
    return Responder(B, [COOKIE_KEY], b"\x22" * 32, now=0.0)


def written(effects: Iterable[Effect]) -> bytes:
    return b"".join(effect.data for effect in effects if isinstance(effect, WriteBytes))


def transcript() -> tuple[bytes, bytes]:
    """Return all bytes that an initiator and a responder exchange."""
    one, other = initiator(), responder()
    hello = written(one.start())
    chal = written(other.step(BytesReceived(hello), 0.0))
    auth_i = written(one.step(BytesReceived(chal), 0.0))
    answer = written(converse(responder(), hello + auth_i, []))
    return hello + auth_i, answer


SAID_BY_INITIATOR, SAID_BY_RESPONDER = transcript()


@given(damage, cuts, st.binary(max_size=5))
def test_the_responder_handshake_is_independent_of_chunking(
    how: tuple[int, int] | None, sizes: list[int], more: bytes
) -> None:
    stream = damaged(SAID_BY_INITIATOR, how) + more
    assert shown(converse(responder(), stream, sizes)) == shown(converse(responder(), stream, []))


@given(damage, cuts, st.binary(max_size=5))
def test_the_initiator_handshake_is_independent_of_chunking(
    how: tuple[int, int] | None, sizes: list[int], more: bytes
) -> None:
    stream = damaged(SAID_BY_RESPONDER, how) + more
    assert shown(converse(initiator(), stream, sizes)) == shown(converse(initiator(), stream, []))


def run_channel(mode, chunks: Iterable[bytes]) -> tuple[list[object], str, int, int]:
    """What a responder's channel makes of a stream."""
    session = Session(7, OutboxLimits())
    assert session.put(Outgoing(b"\xc0", Lane.REQUEST))
    keys = replace(KEYS, is_encrypted=mode.is_encrypted)
    channel = Channel(keys, initiator=False, limit=MOST, health=Health(), expects_reply=lambda: False)
    effects: list[object] = []
    why = ""
    try:
        for chunk in chunks:
            for effect in channel.receive(chunk, 0.0):
                effects.append(effect)
                if isinstance(effect, Resumed):
                    channel.open(session, effect.theirs)
                    channel.next_record(0.0)
                    channel.next_record(0.0)  # one message is written now
    except ClusterError as error:
        why = repr(error)
    return effects, why, session.received, session.acked


channel_parts = st.one_of(
    st.lists(st.integers() | st.text(max_size=9), min_size=1, max_size=5).map(
        lambda messages: part(Kind.DATA, msgpack.packb([str(each) for each in messages]))
    ),
    st.integers(0, 2).map(lambda number: part(Kind.ACK, number.to_bytes(8, "big"))),
    st.just(part(Kind.PING, bytes(8))),
    st.just(part(Kind.PONG, bytes(8))),
    st.integers(0, 4).map(lambda reason: part(Kind.GOODBYE, bytes((reason,)))),
)


@both_modes
@given(st.lists(channel_parts, max_size=8), damage, cuts)
def test_a_channel_is_independent_of_chunking(
    mode, later: list[bytes], how: tuple[int, int] | None, sizes: list[int]
) -> None:
    writer = mode.writer(KEYS.by_initiator)
    first = part(Kind.RESUME, Resume(3, 0, 0, MOST).pack())
    stream = damaged(b"".join(writer.seal([each]) for each in [first, *later]), how)
    assert run_channel(mode, chunked(stream, sizes)) == run_channel(mode, [stream])
