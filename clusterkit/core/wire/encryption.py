"""Encrypted records (wire version 2): X25519 and AES-256-GCM, from the package ``cryptography``.

::

    record = u32 len | AES-256-GCM(key, nonce = u96 n, payload, associated data = u32 len)

A record has the same size, parts and rules as a signed one. The keys depend on the cookie, on a fresh X25519 exchange
and on the whole handshake, as in TLS 1.3 with ``psk_dhe_ke`` (RFC 8446, 7.1). See docs/contributing/wire.md.

**A nonce must never be used twice with one key.** A key therefore belongs to one direction of one connection, and only
its `_Cipher` counts. A resumed session encrypts its messages again, with the keys of its new connection.

Import this module only for a connection that is encrypted.
"""

import hmac
from collections.abc import Iterator, Sequence
from struct import Struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from clusterkit.base.redaction import hides_variables
from clusterkit.core.wire.proof import RecordKeys, expand
from clusterkit.core.wire.record import TAG_SIZE, Kind, Part, RecordReader, RecordWriter, Usual
from clusterkit.errors import ProtocolError

RECORDS_PER_KEY = 1_024  # of at most 2**26 bytes each; RFC 8446, 5.5 allows 2**24.5 records of 2**14 bytes
_NONCES = [number.to_bytes(12, "big") for number in range(RECORDS_PER_KEY)]
_DATA, _ACK = int(Kind.DATA), int(Kind.ACK)
_pack_length = Struct(">I").pack
_USUAL_HEAD = Struct(">IBQIB")  # ``mlen``, kind and number of the ACK; ``mlen`` and kind of DATA
_pack_usual, _read_usual, _USUAL_PARTS = _USUAL_HEAD.pack, _USUAL_HEAD.unpack_from, _USUAL_HEAD.size
_USUAL_OVERHEAD = 4 + _USUAL_PARTS + TAG_SIZE


class X25519Share:
    """One side of the key exchange of one connection, made of 32 fresh random bytes."""

    @hides_variables
    def __init__(self, random: bytes) -> None:
        self._private = X25519PrivateKey.from_private_bytes(random)
        self.public = self._private.public_key().public_bytes_raw()

    @hides_variables
    def keys(self, theirs: bytes, cookie_key: bytes, transcript: bytes) -> RecordKeys:
        """Return the secrets of both directions. Raises `ProtocolError` for an invalid share."""
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(theirs))  # it refuses a result of zero
        except ValueError:
            raise ProtocolError("invalid key share in a proof", proven=True) from None
        salt, _ = expand(cookie_key, b"clusterkit/2 derived", b"")
        secrets = expand(hmac.digest(salt, shared, "sha256"), b"clusterkit/2 records", transcript)
        return RecordKeys(*secrets, is_encrypted=True)


class _Cipher:
    """The key and the unused nonces of one direction. Both ends count the records, so no message changes the key."""

    key: AESGCM

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.nonces: Iterator[bytes] = iter(())  # a nonce is taken before its use, so a failure cannot repeat it

    @hides_variables
    def next_key(self) -> bytes:
        """Replace the key when its nonces are used up, and take the first nonce of the new one."""
        key, self._secret = expand(self._secret, b"clusterkit/2 key", b"")
        self.key = AESGCM(key)
        self.nonces = iter(_NONCES)  # only now, so that an interruption cannot leave them to the former key
        return next(self.nonces)


class EncryptedWriter(RecordWriter):
    """Encrypts the records of one direction of one connection."""

    def __init__(self, key: bytes) -> None:
        self._cipher = _Cipher(key)

    def seal(self, parts: Sequence[bytes]) -> bytes:
        """Return the next record."""
        return self._encrypt(b"".join(parts))

    def seal_usual(self, acked: int, body: bytes) -> bytes:
        """Like `seal`, for the usual record: an ACK part with the number ``acked``, and a DATA part with ``body``."""
        return self._encrypt(_pack_usual(9, _ACK, acked, len(body) + 1, _DATA) + body)

    def _encrypt(self, payload: bytes) -> bytes:
        cipher, length = self._cipher, _pack_length(len(payload))
        nonce = next(cipher.nonces, None) or cipher.next_key()
        return length + cipher.key.encrypt(nonce, payload, length)


class EncryptedReader(RecordReader):
    """Checks and decrypts the records of one direction of one connection."""

    def _set_key(self, key: bytes) -> None:
        self._cipher = _Cipher(key)

    def read(self, data: bytes) -> Usual | Iterator[list[Part]]:
        """Like `RecordReader.read`. A short record must be decrypted to see whether it has the usual form."""
        size = len(data) - _USUAL_OVERHEAD
        if not 0 <= size < self._usual_below or self._bounds is not self._later or self.inside_record:
            return self.feed(data)
        length = data[:4]
        if length != _pack_length(size + _USUAL_PARTS):
            return self.feed(data)
        payload = self._decrypt(length, data[4:])
        ack_length, first_kind, acked, data_length, kind = _read_usual(payload)
        if ack_length != 9 or first_kind != _ACK or data_length != size + 1 or kind != _DATA:
            return iter([self._parts(payload, 0, len(payload))])
        return acked, payload[_USUAL_PARTS:]

    def _open(self, data: bytes, at: int, payload_end: int) -> list[Part]:
        payload = self._decrypt(data[at - 4 : at], memoryview(data)[at : payload_end + TAG_SIZE])
        return self._parts(payload, 0, len(payload))

    def _decrypt(self, length: bytes, sealed: bytes | memoryview) -> bytes:
        """Check and decrypt the next record. Nothing is delivered without passing here."""
        cipher = self._cipher
        nonce = next(cipher.nonces, None) or cipher.next_key()
        try:
            return cipher.key.decrypt(nonce, sealed, length)
        except InvalidTag:
            raise self._wrong_tag() from None
