"""The building blocks of the handshake: parties, keys, and the bytes of its four messages.

::

    HELLO   I->R  "CKT1" | 01 | nonce_i[32]
    CHAL    R->I  "CKT1" | 02 | nonce_r[32]
    AUTH_I  I->R  u16 len | 03 | version | role   | boot u64 | lp(ring) | lp(name) | mac[32]
    AUTH_R  R->I  u16 len | 04 | version | status | boot u64 | lp(ring) | lp(name) | mac[32]

A responder that encrypts ends its nonce with `OFFER`. An initiator takes the offer with the version `ENCRYPTED`, and
both proofs then have an X25519 share before their MAC.

An initiator begins its nonce with `MARK` and its release. The responder then ends the fields of its proof with its own
release, so a caller without the cookie does not learn it. A release is two bytes: its major and its minor number.

``boot`` is the sender's incarnation. Keys are derived from the cookie with HKDF (RFC 5869), and depend on both nonces
and all earlier messages. See docs/contributing/wire.md, "Handshake". `clusterkit.core.wire.handshake` defines the order
of the messages, and `clusterkit.core.wire.admission` the rules by which a listener accepts a caller.
"""

import hashlib
import hmac
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Protocol

from clusterkit.base.identity import NAME
from clusterkit.base.redaction import SecretBytes, hides_variables
from clusterkit.base.text import version_numbers
from clusterkit.core.wire.cookies import MIN_COOKIE, CookieKeys, forms
from clusterkit.errors import ConfigError, ProtocolError

VERSION = 1
ENCRYPTED = 2  # the version whose records are encrypted; nothing else differs
OFFER = b"CKT2AEAD"  # inside the nonce, so that a peer may ignore it, and both proofs cover it
MARK = b"CKTrel"  # inside the nonce too
RELEASE_SIZE = 2
SHARE_SIZE = 32
MAGIC = b"CKT1"
NONCE_SIZE = 32
OPENING_SIZE = 37
AUTH_LENGTHS = range(46, 174)
AUTH_LENGTHS_AFTER_OFFER = range(46, 174 + SHARE_SIZE)
MAX_COOKIES = 4
MAX_RING_WITH_DATABASE = 39  # characters: the identity of the database takes the rest of the ring field
_RING_AND_DATABASE = re.compile(r"(.+)\.(sqlite-[0-9a-f]{12}-[0-9a-f]{4}|postgresql-[0-9a-f]{12})")


class Role(IntEnum):
    """The role of the initiator: a node, which may become a member, or a client, which never does."""

    NODE = 1
    CLIENT = 2


class HandshakeStatus(IntEnum):
    """The responder's verdict. The refusals are listed in the order in which they are checked."""

    ACCEPT = 0
    VERSION = 1
    SELF = 2
    RING = 3
    OLD_BOOT = 4
    NAME_TAKEN = 5
    CROSSED = 6
    LEAVING = 7
    FULL = 8


@dataclass(frozen=True, slots=True)
class Party:
    """The identity that one side claims in its proof."""

    name: str
    incarnation: int
    ring: str = ""
    role: Role = Role.NODE
    version: int = VERSION
    database: str = ""
    """The identity of the node's database, if it has one. For SQLite it ends with the machine's identity.

    It is sent as a suffix of the ring id, so nodes with different databases see different rings.
    """
    share: bytes = field(default=b"", repr=False)
    """The public X25519 key for this connection, if it is to be encrypted."""
    release: str = ""
    """The major and the minor number of its version, as in "1.4". It is empty if the handshake does not carry them."""


@dataclass(frozen=True, slots=True)
class RecordKeys:
    """The keys of the two directions of one link. Its repr hides them."""

    by_initiator: bytes
    by_responder: bytes
    is_encrypted: bool = False

    def __repr__(self) -> str:
        return "RecordKeys(...)"


class Share(Protocol):
    """One side of the key exchange of one connection. Its implementation needs the package ``cryptography``."""

    public: bytes

    def keys(self, theirs: bytes, cookie_key: bytes, transcript: bytes) -> RecordKeys:
        """Return the secrets of both directions. Raises `ProtocolError` for an invalid share."""


@dataclass(frozen=True, slots=True)
class Encryption:
    """The setting of a side that encrypts."""

    new_share: Callable[[], Share]
    is_required: bool


# -- keys ---------------------------------------------------------------------------


@hides_variables
def prepare_cookies(cookies: str | bytes | Sequence[str | bytes]) -> tuple[bytes, ...]:
    """Validate cookies and return their HKDF keys. A node dials with the first cookie and accepts all of them.

    A byte-order mark and trailing whitespace are ignored (`clusterkit.core.wire.cookies`), so one cookie may have two
    keys. Raises `ConfigError` if there is no cookie, more than four, or one shorter than 16 bytes. The error message
    never contains the cookie.
    """
    several = [cookies] if isinstance(cookies, (str, bytes)) else cookies
    if not isinstance(several, Sequence):
        raise ConfigError(f"a cookie must be a str or bytes, not {type(cookies).__name__}")
    if not 1 <= len(several) <= MAX_COOKIES:
        raise ConfigError(f"got {len(several)} cookies; the minimum is 1, the maximum {MAX_COOKIES}")
    return CookieKeys.of([[_extract(form) for form in forms(_cookie_bytes(cookie))] for cookie in several])


def _cookie_bytes(cookie: str | bytes) -> bytes:
    if not isinstance(cookie, (str, bytes)):
        raise ConfigError(f"a cookie must be a str or bytes, not {type(cookie).__name__}")
    try:
        raw = cookie.encode() if isinstance(cookie, str) else cookie
    except UnicodeEncodeError:
        raise ConfigError("the cookie is a str that cannot be encoded as UTF-8") from None
    if len(raw) < MIN_COOKIE:
        raise ConfigError(
            f"the cookie is {len(raw)} bytes long; the minimum is {MIN_COOKIE}: `clusterkit keygen` makes one"
        )
    return raw


def _extract(cookie: bytes) -> bytes:
    return SecretBytes(hmac.digest(b"clusterkit/1 cookie", cookie, "sha256"))


def expand(key: bytes, label: bytes, transcript: bytes) -> tuple[bytes, bytes]:
    """Derive two keys of 32 bytes from a key, a label and a transcript hash (HKDF-Expand)."""
    info = label + b"\0" + transcript
    first = hmac.digest(key, info + b"\x01", "sha256")
    return first, hmac.digest(key, first + info + b"\x02", "sha256")


def sha256(*parts: bytes) -> bytes:
    """Hash the joined parts."""
    return hashlib.sha256(b"".join(parts)).digest()


# -- messages -----------------------------------------------------------------------


def opening(kind: int, nonce: bytes, release: str = "") -> bytes:
    """Return a HELLO (kind 1) or CHAL (kind 2). A ``release`` and its `MARK` replace the first bytes of the nonce."""
    if release:
        nonce = MARK + _pack_release(release) + nonce[len(MARK) + RELEASE_SIZE :]
    return MAGIC + bytes((kind,)) + nonce


def release_in(hello: bytes) -> str:
    """Return the release that a HELLO carries, or an empty string."""
    nonce = hello[-NONCE_SIZE:]
    if not nonce.startswith(MARK):
        return ""
    return _unpack_release(nonce.removeprefix(MARK)[:RELEASE_SIZE])


def _pack_release(release: str) -> bytes:
    return bytes(version_numbers(release))


def _unpack_release(data: bytes) -> str:
    return ".".join(map(str, data))


def check_opening(data: bytes, kind: int) -> None:
    """Raise `ProtocolError` unless the bytes are a HELLO (kind 1) or CHAL (kind 2)."""
    if not data.startswith(MAGIC + bytes((kind,))):
        raise ProtocolError("not a clusterkit handshake")


def proof(kind: int, party: Party, flag: int, sign: Callable[[bytes], bytes]) -> bytes:
    """Return an AUTH_I (kind 3, flag = role) or AUTH_R (kind 4, flag = status)."""
    ring = (f"{party.ring}.{party.database}" if party.ring and party.database else party.ring).encode()
    name = party.name.encode()
    fields = bytes((kind, party.version, flag)) + party.incarnation.to_bytes(8, "big")
    fields += bytes((len(ring),)) + ring + bytes((len(name),)) + name + party.share
    if kind == 4:
        fields += _pack_release(party.release)
    body = (len(fields) + 32).to_bytes(2, "big") + fields
    return body + sign(body)


def parse_proof(data: bytes, kind: int) -> tuple[Party, int]:
    """Return the party and the flag of a proof whose MAC was checked; raises `ProtocolError`."""
    body = data[2:-32]
    found, version, flag = body[:3]
    incarnation = int.from_bytes(body[3:11], "big")
    ring, rest = _length_prefixed(body[11:])
    name, share = _length_prefixed(rest)
    release = ""
    if kind == 4 and len(share) % SHARE_SIZE == RELEASE_SIZE:
        share, release = share[:-RELEASE_SIZE], _unpack_release(share[-RELEASE_SIZE:])
    if found != kind or (share and (version, len(share)) != (ENCRYPTED, SHARE_SIZE)) or not incarnation:
        raise ProtocolError("invalid fields in a proof", proven=True)
    if not NAME.fullmatch(name) or (ring and not NAME.fullmatch(ring)):
        raise ProtocolError("invalid name in a proof", proven=True)
    if (match := _RING_AND_DATABASE.fullmatch(ring)) is not None:
        return Party(name, incarnation, match[1], Role.NODE, version, match[2], share, release), flag
    return Party(name, incarnation, ring, Role.NODE, version, share=share, release=release), flag


def _length_prefixed(data: bytes) -> tuple[str, bytes]:
    if not data or len(data) <= data[0]:
        raise ProtocolError("truncated field in a proof", proven=True)
    end = 1 + data[0]
    return data[1:end].decode("latin-1"), data[end:]
