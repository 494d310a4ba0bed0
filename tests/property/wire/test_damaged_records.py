"""A record is cut, changed or shortened at every position. Only what precedes the damage is delivered."""

from dataclasses import replace
from random import Random

import msgpack
import pytest

from clusterkit.core.wire.channel import Channel, Deliver, Health, Resumed
from clusterkit.core.wire.outgoing import Lane, OutboxLimits, Outgoing
from clusterkit.core.wire.proof import RecordKeys
from clusterkit.core.wire.record import SHORT, Kind, part
from clusterkit.core.wire.session import Resume, Session
from clusterkit.errors import InvalidChecksum, ProtocolError
from tests.support.encryption import both_modes

pytestmark = both_modes

KEYS = RecordKeys(Random(1).randbytes(32), Random(2).randbytes(32))
LIMIT = 1 << 16
RESUME = part(Kind.RESUME, Resume(3, 0, 0, LIMIT).pack())
ACK = part(Kind.ACK, (1).to_bytes(8, "big"))
PING = part(Kind.PING, bytes(8))


def keys(mode):
    return replace(KEYS, is_encrypted=mode.is_encrypted)


def data(*messages):
    return part(Kind.DATA, msgpack.packb(messages))


def record(mode, number, payload):
    return mode.record(KEYS.by_initiator, number, payload)


PAYLOADS = {
    "usual": (ACK + data("first"), ["first"]),
    "usual, with two messages": (ACK + data("first", 2), ["first", 2]),
    "without an ACK": (data("first, and as long as a usual one"), ["first, and as long as a usual one"]),
    "with a PING in place of the ACK": (PING + data("first"), ["first"]),
    "with a PING after DATA": (ACK + data("first") + PING, ["first"]),
    "with a PING in place of DATA": (ACK + PING, []),
    "the longest usual one": (ACK + data(bytes(SHORT - 5)), [bytes(SHORT - 5)]),
    "long": (ACK + data(bytes(SHORT)), [bytes(SHORT)]),
}
LAST = ACK + data("last")
each_payload = pytest.mark.parametrize(("payload", "messages"), PAYLOADS.values(), ids=PAYLOADS)


class Receiver:
    """An open channel that has sent one message."""

    def __init__(self, mode, limit=LIMIT):
        self.channel = Channel(keys(mode), initiator=False, limit=limit, health=Health(), expects_reply=lambda: False)
        self.session, self.messages = Session(7, OutboxLimits()), []
        self.read(record(mode, 0, RESUME))
        self.session.put(Outgoing(msgpack.packb("asked"), Lane.REQUEST))
        while self.channel.next_record(0.0):
            pass

    def read(self, *chunks):
        for chunk in chunks:
            for effect in self.channel.receive(chunk, 1.0):
                if isinstance(effect, Resumed):
                    self.channel.open(self.session, effect.theirs)
                elif isinstance(effect, Deliver):
                    self.messages += effect


def positions(sealed):
    """Return all positions. A long record is padded with zeros, of which every 97th is taken."""
    return [at for at in range(len(sealed)) if at < 64 or at > len(sealed) - 64 or at % 97 == 0]


@each_payload
def test_a_record_may_be_cut_at_any_position(mode, payload, messages):
    sealed = record(mode, 1, payload)
    for at in positions(sealed):
        for chunks in (
            [sealed[:at], sealed[at:], record(mode, 2, LAST)],
            [sealed[:at], sealed[at:] + record(mode, 2, LAST)],
        ):
            receiver = Receiver(mode)
            receiver.read(*chunks)
            assert (receiver.messages, receiver.channel.held) == ([*messages, "last"], 0), at
            assert not receiver.channel.inside_record
            assert receiver.channel.wants_write == (PING in payload)  # the PONG


@each_payload
def test_nothing_is_delivered_after_a_change_at_any_position(mode, payload, messages):
    sealed = record(mode, 1, payload)
    for at in positions(sealed):
        for bits in (0x01, 0x80):
            receiver, changed = Receiver(mode), sealed[:at] + bytes([sealed[at] ^ bits]) + sealed[at + 1 :]
            with pytest.raises(ProtocolError) as raised:
                receiver.read(
                    changed, record(mode, 2, LAST), bytes(LIMIT)
                )  # a greater length only makes it wait for more
            assert at < 4 or type(raised.value) is InvalidChecksum
            for intact in (sealed, record(mode, 2, LAST)):
                with pytest.raises(ProtocolError):
                    receiver.read(intact, bytes(LIMIT))
            assert (receiver.messages, receiver.channel.held, receiver.channel.heard_at) == ([], 1, 1.0), (at, messages)


@each_payload
def test_a_record_that_ends_early_never_passes_with_the_next_one(mode, payload, messages):
    sealed = record(mode, 1, payload)
    for at in positions(sealed):
        receiver = Receiver(mode)
        with pytest.raises(ProtocolError):
            receiver.read(sealed[:at], record(mode, 1 if at else 2, ACK + data("other")), bytes(LIMIT))
        assert receiver.messages in ([], messages)  # the latter if the missing end of the tag happens to follow
        assert not receiver.messages or at >= len(sealed) - 3


def test_a_usual_record_is_refused_when_it_is_first_repeated_or_over_the_limit(mode):
    fresh = Channel(keys(mode), initiator=False, limit=LIMIT, health=Health(), expects_reply=lambda: False)
    with pytest.raises(ProtocolError):
        list(fresh.receive(record(mode, 0, ACK + data("x" * 13)), 0.0))  # as long as a RESUME
    receiver = Receiver(mode)
    with pytest.raises(InvalidChecksum):
        receiver.read(*[record(mode, 1, ACK + data("once"))] * 2)
    assert receiver.messages == ["once"]
    payload = ACK + data(bytes(200))
    Receiver(mode, len(payload)).read(record(mode, 1, payload))
    with pytest.raises(ProtocolError, match="length"):
        Receiver(mode, len(payload) - 1).read(record(mode, 1, payload))


@pytest.mark.parametrize("size", [0, 1, 55, 56, 64, SHORT - 1, SHORT, 70_000])
def test_both_ways_to_seal_give_the_bytes_of_the_format(mode, size):
    body, writer = Random(size).randbytes(size), mode.writer(KEYS.by_initiator)
    payload = ACK + part(Kind.DATA, body)
    assert writer.seal_usual(1, body) == record(mode, 0, payload)
    assert writer.seal([payload[:3], payload[3:]]) == record(mode, 1, payload)
