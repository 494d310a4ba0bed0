"""Signed records, which carry everything after the handshake.

::

    record  = u32 len | payload[len] | tag[16]
    payload = one or more of  u32 mlen | kind u8 | body[mlen - 1]

The tag is a MAC over the whole record and its sequence number, which is not sent. Each direction of each connection has
its own key. So the tag is wrong if a record was lost, repeated, reordered, or reflected back to its sender.

Rules (docs/contributing/wire.md, "Records"): ``len`` is checked before more is read, and the tag before the payload is
parsed. Parts fill the payload exactly. After an error nothing more is read.

A *usual* record is short, and has an ACK, then DATA, and nothing else. A lone call and its reply travel in such
records, so `seal_usual` and `read` handle them in one step. Their bytes and checks are those of any record.

The tag is HMAC-SHA-256. Keyed BLAKE2b is faster for small records, but slower for large ones on processors with SHA
instructions. `clusterkit.core.wire.encryption` has the subclasses for encrypted records.
"""

import hmac
from collections.abc import Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from struct import Struct
from typing import Any

from clusterkit.errors import InvalidChecksum, ProtocolError

TAG_SIZE = 16
FIRST_LENGTH = 33  # the first record of each side is one RESUME
MIN_LENGTH = 5


class Kind(IntEnum):
    """The kind of a part."""

    RESUME = 1
    DATA = 2
    ACK = 3
    PING = 4
    PONG = 5
    GOODBYE = 6


_BODY_SIZE = {Kind.RESUME: 28, Kind.ACK: 8, Kind.PING: 8, Kind.PONG: 8, Kind.GOODBYE: 1}
_GOODBYE = int(Kind.GOODBYE)
_DATA, _ACK = int(Kind.DATA), int(Kind.ACK)

_FIRST = (FIRST_LENGTH, FIRST_LENGTH)  # bounds of ``len`` for the first record
SHORT = 4 << 10  # a record with fewer bytes is faster to copy than to pass as a view
_NOTHING = (1, 0)  # bounds of ``len`` after an error: every length is invalid

Part = tuple[int, bytes]
Usual = tuple[int, bytes]
"""The number of the ACK, and the body of DATA."""

_read_length, _pack_length = Struct(">I").unpack_from, Struct(">I").pack
_pack_number = Struct(">Q").pack
_USUAL_HEAD = Struct(">I5sQIB")  # ``len``; the head and the number of the ACK; ``mlen`` and the kind of DATA
_read_usual, _pack_usual = _USUAL_HEAD.unpack_from, _USUAL_HEAD.pack
_ACK_HEAD = _pack_length(9) + bytes((_ACK,))
_USUAL_OVERHEAD = _USUAL_HEAD.size + TAG_SIZE  # bytes of a usual record besides the body of DATA
_USUAL_PARTS = _USUAL_HEAD.size - 4  # bytes of its payload besides that body
_USUAL_BODY = slice(_USUAL_HEAD.size, -TAG_SIZE)


class _Mac:
    """Computes the tags of one direction, one for each record in order.

    This is HMAC (RFC 2104) with both keyed blocks hashed once. The objects of `hmac` take nearly twice as long.
    """

    def __init__(self, key: bytes) -> None:
        assert len(key) <= 64  # one block; the keys of a connection have 32 bytes
        block = key.ljust(64, b"\0")
        self._inner = sha256(bytes(byte ^ 0x36 for byte in block))
        self._outer = sha256(bytes(byte ^ 0x5C for byte in block))
        self._number = 0

    def next(self, signed: bytes | memoryview) -> bytes:
        """Return the tag of the next record, over its number and ``signed``, which is its length and payload."""
        inner, outer = self._inner.copy(), self._outer.copy()
        inner.update(_pack_number(self._number))
        inner.update(signed)
        outer.update(inner.digest())
        self._number += 1
        return outer.digest()[:TAG_SIZE]


def part(kind: int, body: bytes) -> bytes:
    """Return one part of a payload.

    >>> part(Kind.GOODBYE, bytes([2])).hex()
    '000000020602'
    """
    return (len(body) + 1).to_bytes(4, "big") + bytes((kind,)) + body


class RecordWriter:
    """Signs the records of one direction of one link."""

    def __init__(self, key: bytes) -> None:
        self._mac = _Mac(key)

    def seal(self, parts: Sequence[bytes]) -> bytes:
        """Return the next record, whose payload is the given byte strings joined.

        A string need not be a whole `part`: the head of a DATA part and each of its messages may come separately.
        """
        signed = b"".join((_pack_length(sum(map(len, parts))), *parts))
        return signed + self._mac.next(signed)

    def seal_usual(self, acked: int, body: bytes) -> bytes:
        """Like `seal`, for the usual record: an ACK part with the number ``acked``, and a DATA part with ``body``."""
        size = len(body)
        signed = _pack_usual(size + _USUAL_PARTS, _ACK_HEAD, acked, size + 1, _DATA) + body
        return signed + self._mac.next(signed)


class RecordReader:
    """Checks and opens the records of one direction of one link.

    ``limit`` is the maximum of ``len``. Bytes may arrive in chunks of any size.
    """

    def __init__(self, key: bytes, limit: int) -> None:
        self._set_key(key)
        self._later = (MIN_LENGTH, limit)
        self._bounds = _FIRST  # of the next ``len``; `_later` after the RESUME, and `_NOTHING` after an error
        self._usual_below = min(SHORT, limit - _USUAL_PARTS)  # bytes of the body of a usual record
        self._chunks: list[bytes | memoryview] = []  # the beginning of a record, while `inside_record`
        self._have = 0  # bytes in those chunks
        self._need = 4  # bytes of the whole record, or 4 while its length is unknown
        self.inside_record = False
        """Whether only a part of a record has arrived."""

    def _set_key(self, key: bytes) -> None:
        self._mac = _Mac(key)

    def read(self, data: bytes) -> Usual | Iterator[list[Part]]:
        """Like `feed`, with a fast path if ``data`` is exactly one usual record: an ACK part and a DATA part.

        The fast path checks the record, and returns the acknowledged number and the DATA body as a tuple.
        """
        size = len(data) - _USUAL_OVERHEAD
        if not 0 <= size < self._usual_below or self._bounds is not self._later or self.inside_record:
            return self.feed(data)
        length, ack_head, acked, data_length, kind = _read_usual(data)
        if length != size + _USUAL_PARTS or ack_head != _ACK_HEAD or data_length != size + 1 or kind != _DATA:
            return self.feed(data)
        self._check_tag(data[:-TAG_SIZE], data[-TAG_SIZE:])
        return acked, data[_USUAL_BODY]

    def feed(self, data: bytes) -> Iterator[list[Part]]:
        """Yield the parts of each record that ``data`` completes.

        Raises `InvalidChecksum` for a wrong tag, and `ProtocolError` for an invalid length or structure; its ``proven``
        is True if the sender has the key. Records before the error have been yielded. After it, nothing more is read.
        """
        start, end = 0, len(data)
        while self.inside_record and start < end:  # a long record is collected in chunks and joined once
            stop = start + self._need - self._have
            chunk = data if not start and stop >= end else memoryview(data)[start:stop]
            self._chunks.append(chunk)
            self._have += len(chunk)
            start += len(chunk)
            if self._have == self._need:
                chunks, self._chunks, self.inside_record = self._chunks, [], False
                yield from self.feed(b"".join(chunks))

        while start < end:
            # Find the end of the next record, or of its length field if even that is incomplete.
            stop = start + 4
            if stop <= end:
                (length,) = _read_length(data, start)
                shortest, longest = self._bounds
                if not shortest <= length <= longest:
                    self._bounds = _NOTHING
                    raise ProtocolError(f"invalid record length: {length} bytes; allowed are {shortest} to {longest}")
                stop += length + TAG_SIZE

            # Keep an incomplete record for the next call.
            if stop > end:
                self._chunks.append(memoryview(data)[start:])
                self._have = end - start
                self._need = stop - start
                self.inside_record = True
                return

            yield self._open(data, start + 4, stop - TAG_SIZE)
            start = stop

    def _check_tag(self, signed: bytes | memoryview, tag: bytes) -> None:
        """Check the tag of the next record. Nothing is delivered without passing here."""
        if not hmac.compare_digest(self._mac.next(signed), tag):
            raise self._wrong_tag()

    def _wrong_tag(self) -> InvalidChecksum:
        self._bounds = _NOTHING
        return InvalidChecksum("INVALID_CHECKSUM")

    def _open(self, data: bytes, at: int, payload_end: int) -> list[Part]:
        """Check the record whose payload begins at ``at``, and return its parts."""
        whole = data if len(data) < SHORT else memoryview(data)
        self._check_tag(whole[at - 4 : payload_end], data[payload_end : payload_end + TAG_SIZE])
        return self._parts(data, at, payload_end)

    def _parts(self, data: bytes, at: int, payload_end: int) -> list[Part]:
        """Split an authenticated payload, and check its structure."""
        try:
            parts = _split(data, at, payload_end)
            if self._bounds is _FIRST:
                self._bounds = self._later
                _check_first(parts)
            elif len(parts) > 1 or parts[0][0] != _DATA:
                _check_later(parts)
        except ProtocolError:
            self._bounds = _NOTHING
            raise
        return parts


def _split(data: bytes, at: int, payload_end: int) -> list[Part]:
    parts: list[Part] = []
    while at < payload_end:
        body = at + 5
        end = body - 1 + _read_length(data, at)[0] if body <= payload_end else 0
        if end < body or end > payload_end:
            raise ProtocolError("the parts do not fill their record exactly", proven=True)
        kind = data[body - 1]
        whole: Any = memoryview(data) if end - body >= SHORT and kind == _DATA else data  # msgpack reads a view too
        parts.append((kind, whole[body:end]))
        at = end
    return parts


def _check_first(parts: list[Part]) -> None:
    if [(kind, len(body)) for kind, body in parts] != [(Kind.RESUME, 28)]:
        raise ProtocolError("the first record is not a single RESUME", proven=True)


def _check_later(parts: list[Part]) -> None:
    data_seen = False
    for place, (kind, body) in enumerate(parts):
        if kind == _DATA:
            if data_seen:
                raise ProtocolError("two DATA parts in one record", proven=True)
            data_seen = True
        elif kind == Kind.RESUME:
            raise ProtocolError("RESUME after the first record", proven=True)
        elif _BODY_SIZE.get(kind) != len(body):  # type: ignore[call-overload]  # it may be any byte
            raise ProtocolError(f"invalid part: kind {kind} with {len(body)} bytes", proven=True)
        elif kind == _GOODBYE and place != len(parts) - 1:
            raise ProtocolError("GOODBYE is not the last part", proven=True)
