"""Signed records, which carry everything after the handshake.

::

    record  = u32 len | payload[len] | tag[16]
    payload = one or more of  u32 mlen | kind u8 | body[mlen - 1]

The tag is a MAC over the whole record and its sequence number, which is not sent. Each direction of each connection has
its own key. So the tag is wrong if a record was lost, repeated, reordered, or reflected back to its sender.

Rules (docs/contributing/wire.md, "Records"): ``len`` is checked before more is read, and the tag before the payload is
parsed. Parts fill the payload exactly. After an error nothing more is read.

The tag is HMAC-SHA-256. Keyed BLAKE2b is faster for small records, but slower for large ones on processors with SHA
instructions.
"""

import hmac
from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct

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
_SMALL = 4 << 10  # bytes that are faster to copy than to pass to the MAC separately
_NOTHING = (1, 0)  # bounds of ``len`` after an error: every length is invalid

Part = tuple[int, bytes]

_read_length, _pack_length = Struct(">I").unpack_from, Struct(">I").pack
_read_heads = Struct(">5s8xIB").unpack_from  # the head of an ACK, and the length and kind of the part after it
_ACK_HEAD = _pack_length(9) + bytes((_ACK,))
_pack_signed_head = Struct(">QI").pack  # the number and the length of a record


class _Mac:
    """Computes the tags of one direction, one for each record in order."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")
        self._number = 0

    def next(self, payload: bytes | memoryview) -> bytes:
        """Return the tag of the next record, over its number, length and payload."""
        mac = self._keyed.copy()
        head = _pack_signed_head(self._number, size := len(payload))
        if size <= _SMALL:
            mac.update(head + payload)
        else:
            mac.update(head)
            mac.update(payload)
        self._number += 1
        return mac.digest()[:TAG_SIZE]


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

    def seal(self, parts: Iterable[bytes]) -> bytes:
        """Return the next record, made of the results of `part`, whole or cut anywhere."""
        payload = b"".join(parts)
        return b"".join((_pack_length(len(payload)), payload, self._mac.next(payload)))


class RecordReader:
    """Checks and opens the records of one direction of one link.

    ``limit`` is the maximum of ``len``. Bytes may arrive in chunks of any size.
    """

    def __init__(self, key: bytes, limit: int) -> None:
        self._mac = _Mac(key)
        self._bounds = _FIRST
        self._limit = limit
        self._chunks: list[bytes] = []
        self._have = 0
        self._need = 4
        self.inside_record = False
        """Whether only a part of a record has arrived."""

    def feed(self, data: bytes) -> Iterator[list[Part]]:
        """Yield the parts of each record that ``data`` completes.

        Raises `InvalidChecksum` for a wrong tag, and `ProtocolError` for an invalid length or structure; its ``proven``
        is True if the sender has the key. Records before the error have been yielded. After it, nothing more is read.
        """
        if self.inside_record:  # a long record is collected in chunks and joined once
            self._chunks.append(data)
            self._have += len(data)
            if self._have < self._need:
                return
            data = b"".join(self._chunks)
            self._chunks.clear()
            self.inside_record = False
        start, end = 0, len(data)
        while start < end:
            stop = start + 4
            if stop <= end:
                (length,) = _read_length(data, start)
                shortest, longest = self._bounds
                if not shortest <= length <= longest:
                    self._bounds = _NOTHING
                    raise ProtocolError(f"invalid record length: {length} bytes; allowed are {shortest} to {longest}")
                stop += length + TAG_SIZE
            if stop > end:
                self._chunks.append(data[start:])
                self._have, self._need, self.inside_record = end - start, stop - start, True
                return
            try:
                parts = self._open(data, start + 4, stop - TAG_SIZE)
            except ProtocolError:
                self._bounds = _NOTHING
                raise
            yield parts
            start = stop

    def _open(self, data: bytes, at: int, payload_end: int) -> list[Part]:
        """Check the record whose payload begins at ``at``, and return its parts."""
        expected = self._mac.next((data if len(data) <= _SMALL else memoryview(data))[at:payload_end])
        if not hmac.compare_digest(expected, data[payload_end : payload_end + TAG_SIZE]):
            raise InvalidChecksum("INVALID_CHECKSUM")
        head, length, kind = _read_heads(data, at)  # the tag follows, so these bytes exist
        if head == _ACK_HEAD and kind == _DATA and 0 < length == payload_end - at - 17 and self._bounds is not _FIRST:
            # An ACK and DATA, as in nearly every record. This shortcut makes a call 2 % faster.
            return [(_ACK, data[at + 5 : at + 13]), (_DATA, data[at + 18 : payload_end])]
        parts = _split(data, at, payload_end)
        if self._bounds is _FIRST:
            self._bounds = (MIN_LENGTH, self._limit)
            _check_first(parts)
        elif len(parts) > 1 or parts[0][0] != _DATA:
            _check_later(parts)
        return parts


def _split(data: bytes, at: int, payload_end: int) -> list[Part]:
    parts: list[Part] = []
    while at < payload_end:
        body = at + 5
        end = body - 1 + _read_length(data, at)[0]  # the tag follows, so these bytes exist
        if end < body or end > payload_end:
            raise ProtocolError("the parts do not fill their record exactly", proven=True)
        parts.append((data[body - 1], data[body:end]))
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
