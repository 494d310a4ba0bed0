"""Large messages: their payloads are sent in pieces, and the rest of the message follows as an envelope. No I/O.

The envelope is the message with an empty bin in place of each payload. Because it is small, it is queued, ordered,
withdrawn and reported like any other message. No handler can run before it is written.

A receiver assembles one message per peer at a time, and reserves memory for a segment when its first piece arrives
(docs/contributing/wire.md, "Large messages").
"""

from collections.abc import Callable, Iterator, Sequence
from io import BytesIO
from itertools import islice
from typing import Any

from clusterkit.errors import ProtocolError
from clusterkit.values.segments import Detached, Segments
from clusterkit.values.wide import Wide
from clusterkit.wire.messages import Op, check, pack, pack_large

MAX_SEGMENTS = 1_024  # of one payload; a payload with more is announced as a single segment
_MAY_BE_LARGE = (Op.CALL, Op.CAST, Op.INFO, Op.REPLY)


class LargeMessage:
    """A message to be sent in pieces. ``fields`` are the elements of its array.

    >>> message = LargeMessage((3, "log", Detached.of([b"abc", b"de"])))
    >>> message.fields, message.sizes, [bytes(piece) for piece in message.pieces(2)]
    ([3, 'log', b''], [[3, 2]], [b'ab', b'c', b'de'])
    """

    def __init__(self, fields: Sequence[Any]) -> None:
        payloads = [field for field in fields if isinstance(field, bytes)]
        self._payloads = [payload.segments if isinstance(payload, Detached) else [payload] for payload in payloads]
        self.fields = [b"" if isinstance(field, bytes) else field for field in fields]  # the elements of the envelope
        sizes = [list(map(len, segments)) for segments in self._payloads]
        self.sizes = [lengths if len(lengths) <= MAX_SEGMENTS else [sum(lengths)] for lengths in sizes]
        """For each payload, the bytes of its segments."""
        self.size = len(pack(self.fields)) + sum(sum(lengths) + _longer_head(sum(lengths)) for lengths in sizes)
        """The bytes of the message if it were packed whole."""
        self.unpacked = sum(payload.unpacked for payload in payloads if isinstance(payload, Detached))
        """The minimum size of the payloads that were far too large to pack; 0 for none. `size` includes it."""
        self.size += self.unpacked
        self.refusal = next((first.refusal for first, *_ in self._payloads if type(first) is Wide), None)
        """If a payload is wide (`clusterkit.values.wide`): the error to raise if the receiver refuses such payloads."""

    def pieces(self, size: int) -> Iterator[memoryview]:
        """Yield the payloads in order, in pieces of at most ``size`` bytes."""
        for segments in self._payloads:
            for segment in segments:
                for start in range(0, len(segment), size):
                    yield memoryview(segment)[start : start + size]

    def envelope(self) -> bytes:
        """Pack the LARGE that follows the last piece."""
        return pack_large(self.fields)


def _longer_head(size: int) -> int:
    """Return how many more bytes msgpack needs for the header of a bin of this size than for an empty bin."""
    return 0 if size < 1 << 8 else 1 if size < 1 << 16 else 3


class Assembly:
    """Collects the payloads of one large message. ``reserve`` allocates the buffer for a segment of a given length.

    >>> assembly = Assembly([[3]])
    >>> assembly.add(b"ab"), assembly.add(b"c"), assembly.fill([3, "log", b""])
    (True, True, [3, 'log', b'abc'])
    """

    def __init__(
        self,
        sizes: Sequence[Sequence[int]],
        reserve: Callable[[int], BytesIO] = lambda _: BytesIO(),
        *,
        is_wide: bool = False,
    ) -> None:
        self._is_wide = is_wide
        self._reserve = reserve
        self._counts = list(map(len, sizes))  # the number of segments of each payload
        self._sizes = [size for payload in sizes for size in payload]  # the bytes of all segments, in order
        self._segments: list[bytes] = []  # the complete segments; the next is in `_growing`
        self._growing = BytesIO()  # unlike a bytearray, this yields its bytes without a copy

    @property
    def is_complete(self) -> bool:
        """Whether all announced bytes have arrived."""
        return len(self._segments) == len(self._sizes)

    def add(self, piece: bytes) -> bool:
        """Append the next piece. Return False if it reaches beyond its segment, or if all segments are complete."""
        if self.is_complete:
            return False
        missing = self._sizes[len(self._segments)] - self._growing.tell()  # bytes of the current segment
        if len(piece) > missing:
            return False

        if not self._growing.tell():
            self._growing = self._reserve(missing)
        self._growing.write(piece)
        if len(piece) == missing:
            self._segments.append(self._growing.getvalue())
            self._growing = BytesIO()
        return True

    def fill(self, envelope: list[Any]) -> list[Any]:
        """Return the whole message; raises `ProtocolError` if the payloads do not fit the envelope."""
        if not self.is_complete or envelope.count(b"") != len(self._counts):
            raise ProtocolError("the pieces do not fit their message", proven=True)
        rest = iter(self._segments)
        payloads = (self._payload(list(islice(rest, count))) for count in self._counts)
        return [next(payloads) if field == b"" else field for field in envelope]

    def _payload(self, segments: list[bytes]) -> bytes | Segments:
        if self._is_wide:
            return Wide(b"".join(segments))
        return segments[0] if len(segments) == 1 else Segments(segments)


def check_envelope(envelope: list[Any]) -> None:
    """Raise `ProtocolError` unless this is a call, cast, info or reply."""
    check(envelope)
    if envelope[0] not in _MAY_BE_LARGE:
        raise ProtocolError(f"a message with op {envelope[0]} cannot come in pieces", proven=True)
