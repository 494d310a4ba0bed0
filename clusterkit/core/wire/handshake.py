"""The handshake: four messages in which both ends prove their names and that they know the cookie.

The messages are HELLO, CHAL, AUTH_I and AUTH_R; `clusterkit.core.wire.proof` defines their bytes and keys. The
initiator authenticates first, so an unauthenticated caller gets only 37 bytes that reveal nothing.

`Initiator` and `Responder` are state machines with the same interface. ``step(event, now)`` returns effects, ``wants``
is the number of bytes to read next, and ``next_deadline`` is the time for a `HandshakeTick`. After `Failed` or
`Rejected`, close the connection.

Until a MAC has been verified, only fixed-size fields and ``len`` are read. Comparisons take constant time, and every
accepted cookie is tried.

See docs/contributing/wire.md, "Handshake" and "State machines".
"""

import hmac
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from clusterkit.core.wire.admission import refusal, version_for
from clusterkit.core.wire.proof import (
    AUTH_LENGTHS,
    AUTH_LENGTHS_AFTER_OFFER,
    ENCRYPTED,
    OFFER,
    OPENING_SIZE,
    RELEASE_SIZE,
    Encryption,
    HandshakeStatus,
    Party,
    RecordKeys,
    Role,
    Share,
    check_opening,
    expand,
    opening,
    parse_proof,
    proof,
    release_in,
    sha256,
)
from clusterkit.errors import (
    AuthFailed,
    ClusterError,
    InvalidChecksum,
    JoinError,
    NameConflict,
    OldIncarnation,
    ProtocolError,
    WrongNode,
)

# -- events and effects -------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BytesReceived:
    """Bytes arrived, at most ``wants``."""

    data: bytes


@dataclass(frozen=True, slots=True)
class PeerClosed:
    """The peer closed the connection, or it was lost."""


@dataclass(frozen=True, slots=True)
class HandshakeTick:
    """The deadline may have passed."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """The proof may be checked now; the answer to `Admit`."""


@dataclass(frozen=True, slots=True)
class Judged:
    """The answer to `Judge`.

    ``incarnation`` goes into AUTH_R. It is our own or, with OLD_BOOT, the highest that is known of the caller's name.
    """

    status: HandshakeStatus
    incarnation: int
    stand_in: Party | None = None
    """The party that a refusal names instead of this node; see `clusterkit.core.wire.admission.refusal_of_old`."""


Event = BytesReceived | PeerClosed | HandshakeTick | Admitted | Judged


@dataclass(frozen=True, slots=True)
class WriteBytes:
    """Send these bytes."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Challenged:
    """The dialled peer answered. From now on, a connection from the same peer counts as a crossed dial."""


@dataclass(frozen=True, slots=True)
class Admit:
    """A complete proof arrived. Step with `Admitted` to verify it, once the sender's rate limit allows."""


@dataclass(frozen=True, slots=True)
class Judge:
    """The caller is authenticated. Decide with `clusterkit.core.wire.admission`, and step with `Judged`."""

    caller: Party


@dataclass(frozen=True, slots=True)
class Proven:
    """Both ends are authenticated, and records may follow. ``cookie`` is the key of the cookie that was used."""

    peer: Party
    keys: RecordKeys
    cookie: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Rejected:
    """An authenticated responder refused this node. ``status`` is never ACCEPT."""

    status: HandshakeStatus
    responder: Party


@dataclass(frozen=True, slots=True)
class Failed:
    """Close the connection, without sending anything more; ``error`` is the reason."""

    error: ClusterError


Effect = WriteBytes | Challenged | Admit | Judge | Proven | Rejected | Failed


# -- machines -----------------------------------------------------------------------


class _Handshake:
    """Common to both machines: reading messages of exact sizes, and the deadline."""

    def __init__(self, now: float, timeout: float) -> None:
        self.next_deadline: float | None = now + timeout  # None once the handshake has ended, in any way
        self._buffer = b""  # the part of the next message that has arrived
        self._size = OPENING_SIZE  # the bytes to collect: 2 until a proof's length is known, 0 if none are expected
        self._lengths = AUTH_LENGTHS  # of the peer's proof

    @property
    def wants(self) -> int:
        """The number of bytes to read next; 0 for none."""
        return self._size - len(self._buffer) if self.next_deadline is not None else 0

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle one event and return its effects. After the handshake has ended, return an empty list."""
        if self.next_deadline is None:
            return []
        try:
            return self._step(event, now)
        except ProtocolError as error:
            return self._fail(error)

    def _step(self, event: Event, now: float) -> list[Effect]:
        match event:
            case BytesReceived(data=data):
                return self._collect(data)
            case PeerClosed():
                return self._fail(self._closed())
            case HandshakeTick() if self.next_deadline is not None and now >= self.next_deadline:
                return self._fail(ProtocolError("the handshake took too long"))
        return []

    def _collect(self, data: bytes) -> list[Effect]:
        if not self._size or len(data) > self._size - len(self._buffer):
            raise ProtocolError("more bytes than the handshake expects")
        self._buffer += data
        if len(self._buffer) < self._size:
            return []
        if self._size == 2:  # the length of a proof
            length = int.from_bytes(self._buffer, "big")
            if length not in self._lengths:
                raise ProtocolError(f"invalid proof length: {length} bytes")
            self._size += length
            return []
        message, self._buffer = self._buffer, b""
        return self._take(message)

    def _take(self, message: bytes) -> list[Effect]:
        raise AssertionError(message)  # pragma: no cover - both machines have their own

    def _closed(self) -> ClusterError:
        return ProtocolError("closed during the handshake")

    def _fail(self, error: ClusterError) -> list[Effect]:
        self.next_deadline = None
        return [Failed(error)]


class Initiator(_Handshake):
    """The side that dials. It sends HELLO and its proof, and then verifies the peer's proof.

    ``expected`` is the dialled name, or None for a seed. ``known_incarnation`` returns the greatest known incarnation
    of a name, or 0. ``nonce`` is 32 fresh random bytes, and ``key`` is one of the keys from `prepare_cookies`.
    """

    def __init__(
        self,
        me: Party,
        key: bytes,
        nonce: bytes,
        *,
        expected: str | None,
        known_incarnation: Callable[[str], int],
        now: float,
        timeout: float = 10.0,
        encryption: Encryption | None = None,
    ) -> None:
        super().__init__(now, timeout)
        self.me = me  # as in our proof: CHAL decides its version and its share
        self._encryption = encryption
        self._share: Share | None = None
        self._key = key
        self._expected = expected
        self._known_incarnation = known_incarnation
        self._hello = opening(1, nonce, me.release)
        self._t1 = b""  # the hash of HELLO and CHAL, from which the keys of both proofs derive
        self._auth_i = b""  # our proof; empty while it waits for CHAL, and set while it waits for AUTH_R
        self._auth_key_r = b""  # the key with which the responder must sign AUTH_R

    def start(self) -> list[Effect]:
        """Return the effects for a new connection."""
        return [WriteBytes(self._hello)]

    def _take(self, message: bytes) -> list[Effect]:
        return self._answer_challenge(message) if not self._auth_i else self._check_responder(message)

    def _answer_challenge(self, chal: bytes) -> list[Effect]:
        check_opening(chal, 2)
        self._t1 = sha256(self._hello, chal)
        key_i, self._auth_key_r = expand(self._key, b"clusterkit/1 auth", self._t1)
        if self._encryption is not None:
            self._choose_version(self._encryption, is_offered=chal.endswith(OFFER))
        if self.me.release:
            self._lengths = range(self._lengths.start, self._lengths.stop + RELEASE_SIZE)
        self._auth_i = proof(3, self.me, self.me.role, lambda body: hmac.digest(key_i, body, "sha256"))
        self._size = 2
        return [Challenged(), WriteBytes(self._auth_i)]

    def _choose_version(self, encryption: Encryption, *, is_offered: bool) -> None:
        if encryption.is_required:  # even without an offer, because only a signed refusal can be believed
            self.me = replace(self.me, version=ENCRYPTED)
        if is_offered:
            self._share = encryption.new_share()
            self._lengths = AUTH_LENGTHS_AFTER_OFFER
            self.me = replace(self.me, version=ENCRYPTED, share=self._share.public)

    def _check_responder(self, auth_r: bytes) -> list[Effect]:
        expected = hmac.digest(self._auth_key_r, self._auth_i + auth_r[:-32], "sha256")
        if not hmac.compare_digest(expected, auth_r[-32:]):
            return self._fail(AuthFailed("the other node failed authentication: it has a different cookie"))

        # The answer is authentic, so a refusal can be believed. An acceptance may still come from the wrong node.
        responder, flag = parse_proof(auth_r, 4)
        if flag != HandshakeStatus.ACCEPT:
            if flag not in HandshakeStatus.__members__.values():
                raise ProtocolError(f"unknown refusal status {flag}", proven=True)
            self.next_deadline = None
            return [Rejected(HandshakeStatus(flag), responder)]
        if (error := self._not_as_expected(responder)) is not None:
            return self._fail(error)

        self.next_deadline = None
        t2 = sha256(self._t1, self._auth_i, auth_r)
        if self._share is None and self._encryption is not None and self._encryption.is_required:
            raise ProtocolError("accepted without an offer to encrypt", proven=True)
        return [_proven(responder, self._share, self._key, t2)]

    def _not_as_expected(self, responder: Party) -> JoinError | None:
        me = self.me
        if responder.version != me.version:
            return refusal(HandshakeStatus.VERSION, responder, me)
        accepts_any_ring = me.role is not Role.NODE and not me.ring
        if not accepts_any_ring and (responder.ring, responder.database) != (me.ring, me.database):
            return refusal(HandshakeStatus.RING, responder, me)
        if self._expected is not None and responder.name != self._expected:
            return WrongNode(f"dialled {self._expected!r}, but {responder.name!r} answered")
        if me.role is Role.NODE and responder.name == me.name:
            return NameConflict(f"another node is named {me.name!r}")
        if responder.incarnation < self._known_incarnation(responder.name):
            return OldIncarnation(f"an earlier incarnation of {responder.name!r} answered")
        return None

    def _closed(self) -> ClusterError:
        if self._auth_i:
            return AuthFailed(
                "the other node closed the connection after our proof: it uses another cookie, or is overloaded"
                " or stopping"
            )
        return super()._closed()


class Responder(_Handshake):
    """The side that listens. `Admit` asks whether to check a proof, `Judge` whether to accept the caller.

    It waits in turn for HELLO, which sets ``_t1``, for AUTH_I, which sets ``_auth_i``, for `Admitted`, which sets
    ``_caller``, and for `Judged`, which ends the handshake.
    """

    def __init__(
        self,
        me: Party,
        keys: Sequence[bytes],
        nonce: bytes,
        *,
        now: float,
        timeout: float = 5.0,
        whole: float = 10.0,
        encryption: Encryption | None = None,
    ) -> None:
        super().__init__(now, timeout)
        if encryption is not None:
            nonce = nonce[: -len(OFFER)] + OFFER
            self._lengths = AUTH_LENGTHS_AFTER_OFFER
        self._encryption = encryption
        self._me = me
        self._keys = keys
        self._chal = opening(2, nonce)
        self._whole = now + whole  # the deadline that applies once the caller is authenticated
        self._t1 = b""  # the hash of HELLO and CHAL
        self._release = ""  # the caller's, from HELLO
        self._auth_i = b""  # the caller's proof, which is unverified until `_caller` is set
        self._caller: Party | None = None
        self._key = b""  # the key of the cookie that the proof matched
        self._auth_key_r = b""  # the key with which AUTH_R is signed

    def _step(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, Admitted) and self._auth_i and self._caller is None:
            self._caller = self._check_caller(self._auth_i)
            return [Judge(self._caller)]
        if isinstance(event, Judged) and self._caller is not None:
            return self._answer(self._caller, event)
        return super()._step(event, now)

    def _take(self, message: bytes) -> list[Effect]:
        if not self._t1:
            check_opening(message, 1)
            self._t1 = sha256(message, self._chal)
            self._release = release_in(message)
            self._size = 2
            return [WriteBytes(self._chal)]
        self._auth_i = message
        self._size = 0
        return [Admit()]

    def _check_caller(self, auth_i: bytes) -> Party:
        for key in self._keys:  # no early exit: the time must not reveal which key matched
            key_i, key_r = expand(key, b"clusterkit/1 auth", self._t1)
            if hmac.compare_digest(hmac.digest(key_i, auth_i[:-32], "sha256"), auth_i[-32:]):
                self._key, self._auth_key_r = key, key_r
        if not self._key:
            raise InvalidChecksum("INVALID_CHECKSUM")
        caller, role = parse_proof(auth_i, 3)
        if role not in (Role.NODE, Role.CLIENT):
            raise ProtocolError(f"invalid role {role} in a proof", proven=True)
        self.next_deadline = self._whole
        return replace(caller, role=Role(role), release=self._release)

    def _answer(self, caller: Party, verdict: Judged) -> list[Effect]:
        """Write AUTH_R, and end the handshake. A refusal is signed like an acceptance."""
        key, key_r = self._key, self._auth_key_r
        database = self._me.database if caller.role is Role.NODE else ""  # a client sees the plain ring id
        version = version_for(caller, self._me, self._encryption)
        share = None
        if self._encryption is not None and version == ENCRYPTED and verdict.status is HandshakeStatus.ACCEPT:
            share = self._encryption.new_share()  # only now, so that a caller without the cookie causes no such work

        public = share.public if share else b""
        release = self._me.release if caller.release else ""  # any other caller would not expect these bytes
        me = verdict.stand_in or Party(
            self._me.name, verdict.incarnation, self._me.ring, Role.NODE, version, database, public, release
        )
        auth_r = proof(4, me, verdict.status, lambda body: hmac.digest(key_r, self._auth_i + body, "sha256"))
        self.next_deadline = None
        if verdict.status is not HandshakeStatus.ACCEPT:
            return [WriteBytes(auth_r), Failed(refusal(verdict.status, me, caller))]
        t2 = sha256(self._t1, self._auth_i, auth_r)
        return [WriteBytes(auth_r), _proven(caller, share, key, t2)]


def _proven(peer: Party, share: Share | None, key: bytes, t2: bytes) -> Proven:
    if share is not None:
        return Proven(peer, share.keys(peer.share, key, t2), key)
    return Proven(peer, RecordKeys(*expand(key, b"clusterkit/1 records", t2)), key)
