"""Wide payloads: arguments and results between members that hold a container of more than `MAX_WIDTH` elements.

One byte of msgpack can become an object of 72 bytes, so the size of a message says little about the memory that it
takes. A wide payload is therefore limited to `MAX_ITEMS` elements and entries in all its containers together. It is
always sent in pieces, because the announcement of the pieces shows whether the receiver accepts such a payload.
"""

from collections.abc import Callable, Sized
from contextvars import ContextVar
from typing import Any, TypeVar

import msgpack

from clusterkit.errors import UnsupportedPayload

MAX_WIDTH = 65_536
MAX_ITEMS = 10_000_000
_WRAPPER = 2  # the elements of the array inside an extension, which do not count
REFUSES_WIDE: ContextVar[bool] = ContextVar("clusterkit_refuses_wide", default=False)
"""Whether the value being packed cannot be wide. Codecs then leave a wide container unconverted, to be refused."""

S = TypeVar("S", bound=Sized)


class Wide(bytes):
    """A wide payload. Only bytes of this type are decoded with the limits for wide payloads."""

    refusal: UnsupportedPayload
    """At the sender: the error for a receiver that does not accept wide payloads."""


class WideReader:
    """Unpacks one wide payload, and the content of its extensions, within `MAX_ITEMS` elements.

    ``extension`` makes the object for an extension from its code, its data and `unpack`.

    >>> len(WideReader(lambda *_: None).unpack(msgpack.packb([0] * 70_000)))
    70000
    """

    def __init__(self, extension: Callable[[int, bytes, Callable[[bytes], Any]], Any]) -> None:
        self._extension = extension
        self._left = MAX_ITEMS

    def unpack(self, data: bytes) -> Any:
        """Return the value. Raises `ValueError` or an error of msgpack."""
        limit = min(len(data), self._left)
        if limit > MAX_WIDTH:
            _check_complete(data)
        return msgpack.unpackb(
            data,
            timestamp=3,
            ext_hook=self._open_extension,
            list_hook=self._count,
            object_hook=self._count,
            max_array_len=limit,
            max_map_len=limit,
        )

    def _open_extension(self, code: int, data: bytes) -> Any:
        self._left += _WRAPPER
        return self._extension(code, data, self.unpack)

    def _count(self, container: S) -> S:
        self._left -= len(container)
        if self._left < 0:
            raise ValueError(f"more than {MAX_ITEMS:,} elements in all")
        return container


def _check_complete(data: bytes) -> None:
    """Raise unless all announced elements are there, because msgpack allocates a list as soon as it reads its head."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(data)
    unpacker.skip()
