"""Two ends of a link built from the protocol state machines alone, so that a test can tamper with their traffic.

`meet` carries their messages and passes each through ``tamper``. An end takes bytes and returns bytes, so
`tests.integration.transport.security.hostile` can also run it over a socket.
"""

import hmac
import itertools
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from clusterkit.core.wire.admission import Here, judge
from clusterkit.core.wire.channel import Channel, Deliver, Health, Resumed
from clusterkit.core.wire.encryption import X25519Share
from clusterkit.core.wire.handshake import (
    Admit,
    Admitted,
    BytesReceived,
    Effect,
    Event,
    Failed,
    HandshakeTick,
    Initiator,
    Judge,
    Judged,
    PeerClosed,
    Proven,
    Rejected,
    Responder,
    WriteBytes,
)
from clusterkit.core.wire.outgoing import Lane, OutboxLimits, Outgoing
from clusterkit.core.wire.proof import Encryption, HandshakeStatus, Party, RecordKeys
from clusterkit.core.wire.session import Session

LIMIT = 1 << 20
STEPS = ("HELLO", "CHAL", "AUTH_I", "AUTH_R", "RESUME of I", "RESUME of R")
OPENING = 37
RESUME_SIZE = 53

Tamper = Callable[[int, bytes], bytes]


def _encryption(rng: Random) -> Encryption:
    share = X25519Share(rng.randbytes(32))
    return Encryption(lambda: share, is_required=True)


class End:
    """One end of a link: authenticates, opens the link, and records the delivered messages."""

    def __init__(self, me: Party, machine: Initiator | Responder) -> None:
        self.me = me
        self.delivered: list[Any] = []
        self.error: Exception | None = None
        self.status: HandshakeStatus | None = None
        """The verdict that this end gave, or was given."""
        self.peer: Party | None = None
        self.keys: RecordKeys | None = None
        self.session = Session(1, OutboxLimits())
        self._machine = machine
        self._channel: Channel | None = None

    @classmethod
    def dialling(
        cls, me: Party, cookie: bytes, rng: Random, *, expected: str | None = None, encrypts: bool = False
    ) -> "End":
        """The end that dials; ``cookie`` is a key of `prepare_cookies`."""
        nonce, encryption = rng.randbytes(32), _encryption(rng) if encrypts else None
        return cls(
            me,
            Initiator(
                me, cookie, nonce, expected=expected, known_incarnation=lambda name: 0, now=0.0, encryption=encryption
            ),
        )

    @classmethod
    def listening(cls, me: Party, cookie: bytes, rng: Random, *, encrypts: bool = False) -> "End":
        """The end that was dialled."""
        encryption = _encryption(rng) if encrypts else None
        return cls(me, Responder(me, [cookie], rng.randbytes(32), now=0.0, encryption=encryption))

    @property
    def open(self) -> bool:
        """Whether messages would be taken."""
        return self._channel is not None and self._channel.opened and self.error is None

    def begin(self) -> bytes:
        """The first bytes of the end that dials."""
        assert isinstance(self._machine, Initiator)
        return self._carry_out(self._machine.start())

    def queue(self, body: bytes) -> None:
        """Send a message of the kernel as soon as the link is open."""
        assert self.session.put(Outgoing(body, Lane.REQUEST))

    def records(self) -> bytes:
        """Return the bytes that are ready to be written."""
        return b"".join(self._records())

    def hear(self, data: bytes) -> bytes:
        """Process received bytes; return the bytes to send back."""
        out = b""
        while data and self.error is None and self._channel is None and self._machine.wants:
            piece, data = data[: self._machine.wants], data[self._machine.wants :]
            out += self._step(BytesReceived(piece))
        return out + self._read(data) if self._channel is not None else out

    def closed(self) -> None:
        """The other end closed."""
        self._step(PeerClosed())
        if self.error is None and self._channel is not None:
            self.error = ConnectionResetError()

    def expire(self) -> None:
        """The handshake's deadline passes."""
        if (deadline := self._machine.next_deadline) is not None:
            self._carry_out(self._machine.step(HandshakeTick(), deadline))

    def _step(self, event: Event) -> bytes:
        return self._carry_out(self._machine.step(event, 0.0))

    def _carry_out(self, effects: list[Effect]) -> bytes:
        out = b""
        for effect in effects:
            match effect:
                case WriteBytes(data=data):
                    out += data
                case Admit():
                    out += self._step(Admitted())
                case Judge(caller=caller):
                    self.status = judge(caller, Here(self.me, encryption=self._machine._encryption))
                    out += self._step(Judged(self.status, self.me.incarnation))
                case Proven(peer=peer, keys=keys):
                    self.peer, self.keys = peer, keys
                    out += self._prove(keys)
                case Rejected(status=status):
                    self.status = status
                case Failed(error=error):
                    self.error = error
        return out

    def _prove(self, keys: RecordKeys) -> bytes:
        dials = isinstance(self._machine, Initiator)
        self._channel = Channel(keys, initiator=dials, limit=LIMIT, health=Health(), expects_reply=lambda: False)
        if dials:
            self._channel.start(self.session)
        return self.records()

    def _records(self) -> Iterator[bytes]:
        assert self._channel is not None
        while (record := self._channel.next_record(0.0)) is not None:
            yield record

    def _read(self, data: bytes) -> bytes:
        assert self._channel is not None
        try:
            for effect in self._channel.receive(data, 0.0):
                if isinstance(effect, Resumed):
                    self._channel.open(self.session, effect.theirs)
                elif isinstance(effect, Deliver):
                    self.delivered += effect
        except ConnectionError as error:  # ProtocolError is one
            self.error = error
            return b""
        return self.records()


def untouched(step: int, data: bytes) -> bytes:
    """Pass a message on unchanged."""
    return data


def meet(dialling: End, listening: End, tamper: Tamper = untouched) -> list[bytes]:
    """Exchange the messages of both ends through ``tamper`` until neither has more; return the messages."""
    said: list[bytes] = []
    data = dialling.begin()
    for step in itertools.count():
        if not data:
            break
        said.append(data)
        data = (dialling if step % 2 else listening).hear(tamper(step, data))
    for one, other in ((dialling, listening), (listening, dialling)):
        if one.error is not None:
            other.closed()
        one.expire()
    return said


def flipped(data: bytes, bit: int) -> bytes:
    """The bytes with one bit changed.

    >>> flipped(bytes(2), 9).hex()
    '0002'
    """
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def bits_of_the_handshake(said: list[bytes]) -> list[tuple[int, int]]:
    """Each bit of the six messages that open a link: its step and its place."""
    sizes = [min(len(data), RESUME_SIZE) if step > 3 else len(data) for step, data in enumerate(said[:6])]
    return [(step, bit) for step, size in enumerate(sizes) for bit in range(8 * size)]


# -- records --------------------------------------------------------------------------


def split(stream: bytes) -> list[bytes]:
    """Cut a stream of whole records."""
    records: list[bytes] = []
    while stream:
        size = 4 + int.from_bytes(stream[:4], "big") + 16
        records.append(stream[:size])
        stream = stream[size:]
    return records


def tag(key: bytes, number: int, signed: bytes) -> bytes:
    """Compute a record's tag from the specification, independently of the code under test."""
    return hmac.digest(key, number.to_bytes(8, "big") + signed, "sha256")[:16]


def mutated(rng: Random, true: list[bytes], back: list[bytes], others: list[bytes]) -> tuple[str, bytes, int]:
    """Spoil a stream of records: what was done, the bytes, and how many records before it are as they were.

    ``back`` are records of the other direction, ``others`` those of another link.
    """
    while True:
        name = rng.choice(sorted(MUTATIONS))
        place = rng.randrange(len(true))
        changed = MUTATIONS[name](rng, list(true), place, back, others)
        if changed != true[: len(changed)]:
            break
    good = next((n for n, (was, now) in enumerate(zip(true, changed, strict=False)) if was != now), len(true))
    return name, b"".join(changed), good


Records = list[bytes]
Mutation = Callable[[Random, Records, int, Records, Records], Records]


def _flip(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    for _ in range(rng.choice((1, 1, 1, 2, 8))):
        true[place] = flipped(true[place], rng.randrange(8 * len(true[place])))
    return true


def _length(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    was = int.from_bytes(true[place][:4], "big")
    lie = rng.choice((0, 1, 4, was - 1, was + 1, 33, LIMIT, LIMIT + 1, 1 << 31, (1 << 32) - 1, rng.randrange(2 * was)))
    true[place] = lie.to_bytes(4, "big") + true[place][4:]
    return true


def _swap(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    other = rng.randrange(len(true))
    true[place], true[other] = true[other], true[place]
    return true


def _repeat(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    true.insert(rng.randrange(place, len(true)) + 1, true[place])
    return true


def _drop(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    del true[place]
    return true


def _turn_back(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    true[place] = rng.choice(back)
    return true


def _other_link(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    true[place] = others[place % len(others)]
    return true


def _other_tag(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    true[place] = true[place][:-16] + rng.choice((others[place % len(others)][-16:], rng.choice(true)[-16:], bytes(16)))
    return true


def _cut(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    at = rng.randrange(len(true[place]))
    true[place] = true[place][:at] + true[place][at + rng.randrange(1, 9) :]
    return true


def _insert(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    at = rng.randrange(len(true[place]))
    true[place] = true[place][:at] + rng.randbytes(rng.randrange(1, 40)) + true[place][at:]
    return true


def _noise(rng: Random, true: Records, place: int, back: Records, others: Records) -> Records:
    true[place] = rng.randbytes(len(true[place]))
    return true


MUTATIONS: dict[str, Mutation] = {
    "bits flipped": _flip,
    "a length that lies": _length,
    "two swapped": _swap,
    "one repeated": _repeat,
    "one dropped": _drop,
    "one of the other direction": _turn_back,
    "one of another link": _other_link,
    "the tag of another": _other_tag,
    "bytes cut out": _cut,
    "bytes inserted": _insert,
    "noise": _noise,
}
