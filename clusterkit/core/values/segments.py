"""Packs and unpacks a value without copying the long `bytes` in it, because a copy would block the event loop.

Joined together, the segments are the value in msgpack. Each segment is a whole value, the header of a container or a
bin, or the content of that bin (a *bin* is msgpack's type for bytes). Only containers near the top are searched: narrow
ones, and long lists whose first half holds long `bytes` in each element. That finds arguments, results, array data and
batches, and costs other messages little. A `bytearray` is copied, because it may change while it is being sent.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Self

from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.wide import Wide

MESSAGE_EXT = 1
TYPED_EXT = 2
NARROW = 15  # elements of a container whose head is one byte
LONG = 16 << 10  # bytes above which a bin in a large message is worth a segment
_DEEP = 5  # levels that are searched: enough for an array in a dataclass among the arguments
_MAP, _ARRAY, _BIN_32, _EXT_32, _ARRAY_32 = 0x80, 0x90, 0xC6, 0xC9, 0xDD
_SEARCHED = frozenset({bytes, list, tuple, dict, Tagged})


def holds_long(value: Any, limit: int, depth: int = _DEEP) -> bool:
    """Return whether `segments_of` finds `bytes` of more than ``limit`` in a value."""
    kind = type(value)
    if kind is bytes:
        return len(value) > limit
    if kind not in _SEARCHED or not depth:
        return False
    if kind is Tagged:
        return holds_long(value.value, limit, depth - 1)
    if len(value) <= NARROW:
        for item in value.values() if kind is dict else value:
            if type(item) in _SEARCHED and holds_long(item, limit, depth - 1):
                return True
    elif kind is not dict and type(value[0]) in _SEARCHED:
        return all(holds_long(item, limit, depth - 1) for item in islice(value, len(value) // 2))
    return False


def segments_of(value: Any, limit: int, pack: Callable[[Any], bytes]) -> list[bytes]:
    """Return a value as segments; ``pack`` packs the parts without long `bytes`."""
    if not holds_long(value, limit):
        return [pack(value)]
    if type(value) is bytes:
        return [_head(_BIN_32, len(value)), value]
    if type(value) is Tagged:
        content = segments_of([value.tag, value.value, *([] if value.unset is None else [value.unset])], limit, pack)
        return [_head(_EXT_32, sum(map(len, content))) + bytes((TYPED_EXT,)), *content]
    kind, parts = (_MAP, chain(*value.items())) if type(value) is dict else (_ARRAY, value)
    head = bytes((kind | len(value),)) if len(value) <= NARROW else _head(_ARRAY_32, len(value))
    return [head, *(segment for part in parts for segment in segments_of(part, limit, pack))]


def _head(kind: int, size: int) -> bytes:
    return bytes((kind,)) + size.to_bytes(4, "big")


def is_long_list_head(segment: bytes) -> bool:
    """Return whether a segment has the form of the header of a list of more than `NARROW` elements."""
    return len(segment) == 5 and segment[0] == _ARRAY_32


class Detached(bytes):
    """The empty bin that stands for a payload too long for one message. The payload is its ``segments``, joined."""

    segments: Sequence[bytes]
    unpacked = 0
    """For a payload that was far too large to be packed: a lower bound of its size. Otherwise 0."""

    @classmethod
    def of(cls, segments: Sequence[bytes]) -> Self:
        """Make the placeholder of a payload."""
        detached = cls()
        detached.segments = segments
        return detached

    @classmethod
    def too_large(cls, size: int) -> Self:
        """Make the placeholder of a payload that has at least this size, and that the sender is going to refuse."""
        detached = cls.of([b""])
        detached.unpacked = size
        return detached


class Segments:
    """A payload that arrived in segments. `clusterkit.core.values.payload.decode` takes it in place of its `bytes`.

    >>> payload = Segments([b"ab", b"c"])
    >>> len(payload), bytes(payload)
    (3, b'abc')
    """

    def __init__(self, segments: Sequence[bytes]) -> None:
        self._segments = segments

    def __len__(self) -> int:
        return sum(map(len, self._segments))

    def __bytes__(self) -> bytes:
        return b"".join(self._segments)

    def read(self, unpack: Callable[[bytes], Any], typed: Callable[[Any], Any]) -> Any:
        """Return the value. ``unpack`` reads whole values, and ``typed`` wraps the content of a typed value.

        Raises `ValueError`. Errors from the two functions propagate.
        """
        rest = iter(self._segments)
        value = _read(rest, unpack, typed)
        if next(rest, None) is not None:
            raise ValueError("there are segments after the value")
        return value


def _read(rest: Iterator[bytes], unpack: Callable[[bytes], Any], typed: Callable[[Any], Any]) -> Any:
    if not (segment := next(rest, b"")):
        raise ValueError("the segments end inside of the value")
    first, size = segment[0], len(segment)
    if size == 1 and first & 0xF0 == _ARRAY:
        return [_read(rest, unpack, typed) for _ in range(first & 0x0F)]
    if is_long_list_head(segment):
        return [_read(rest, unpack, typed) for _ in range(int.from_bytes(segment[1:]))]
    if size == 1 and first & 0xF0 == _MAP:
        return {_read(rest, unpack, typed): _read(rest, unpack, typed) for _ in range(first & 0x0F)}
    if size == 6 and first == _EXT_32 and segment[5] == TYPED_EXT:
        return typed(_read(rest, unpack, typed))
    if size == 5 and first == _BIN_32:
        if _head(_BIN_32, len(content := next(rest, b""))) != segment:
            raise ValueError("a segment does not have the length of its bin")
        return content
    return unpack(segment)


PACKED = (bytes, Segments, Wide)
"""The types of a payload that has arrived and is not unpacked yet."""
