"""Signed records, which carry everything after the handshake.

::

    record  = u32 len | payload[len] | tag[16]
    payload = one or more of  u32 mlen | kind u8 | body[mlen - 1]

The tag is a MAC over the whole record and its sequence number, which is not sent. Each direction of each connection has
its own key. So the tag is wrong if a record was lost, repeated, reordered, or reflected back to its sender.

Rules (docs/wire.md, "Records"): ``len`` is checked before more is read, and the tag before the payload is parsed. Parts
fill the payload exactly. After an error nothing more is read.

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
_DATA = int(Kind.DATA)

_NOTHING = (1, 0)  # bounds of ``len`` after an error: every length is invalid

Part = tuple[int, bytes]

_read_length, _pack_length, _pack_number = Struct(">I").unpack_from, Struct(">I").pack, Struct(">Q").pack


class _Mac:
    """Computes the tags of one direction, one for each record in order."""

    def __init__(self, key: bytes) -> None:
        self._keyed = hmac.new(key, digestmod="sha256")
        self._number = 0

    def next(self, length: bytes, payload: bytes | memoryview) -> bytes:
        """Return the tag of the next record, over its number, length and payload."""
        mac = self._keyed.copy()
        mac.update(_pack_number(self._number) + length)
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
        length = _pack_length(len(payload))
        return b"".join((length, payload, self._mac.next(length, payload)))


class RecordReader:
    """Checks and opens the records of one direction of one link.

    ``limit`` is the maximum of ``len``. Bytes may arrive in chunks of any size.
    """

    def __init__(self, key: bytes, limit: int) -> None:
        self._mac = _Mac(key)
        self._bounds = (FIRST_LENGTH, FIRST_LENGTH)
        self._limit = limit
        self._chunks: list[bytes] = []
        self._have = 0
        self._need = 4

    @property
    def inside_record(self) -> bool:
        """Whether only a part of a record has arrived."""
        return bool(self._chunks)

    def feed(self, data: bytes) -> Iterator[list[Part]]:
        """Yield the parts of each record that ``data`` completes.

        Raises `InvalidChecksum` for a wrong tag, and `ProtocolError` for an invalid length or structure; its ``proven``
        is True if the sender has the key. Records before the error have been yielded. After it, nothing more is read.
        """
        if self._chunks:  # a long record is collected in chunks and joined once
            self._chunks.append(data)
            self._have += len(data)
            if self._have < self._need:
                return
            data = b"".join(self._chunks)
            self._chunks.clear()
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
                self._have, self._need = end - start, stop - start
                return
            try:
                parts = self._open(data, start, stop)
            except ProtocolError:
                self._bounds = _NOTHING
                raise
            yield parts
            start = stop

    def _open(self, data: bytes, start: int, stop: int) -> list[Part]:
        payload_end = stop - TAG_SIZE
        expected = self._mac.next(data[start : start + 4], memoryview(data)[start + 4 : payload_end])
        if not hmac.compare_digest(expected, data[payload_end:stop]):
            raise InvalidChecksum("INVALID_CHECKSUM")
        parts: list[Part] = []
        at = start + 4
        while at < payload_end:
            body = at + 5
            end = body - 1 + _read_length(data, at)[0]  # the tag follows, so these bytes exist
            if end < body or end > payload_end:
                raise ProtocolError("the parts do not fill their record exactly", proven=True)
            parts.append((data[body - 1], data[body:end]))
            at = end
        if self._bounds[0] == FIRST_LENGTH:
            self._bounds = (MIN_LENGTH, self._limit)
            _check_first(parts)
        elif len(parts) > 1 or parts[0][0] != _DATA:
            _check_later(parts)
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
