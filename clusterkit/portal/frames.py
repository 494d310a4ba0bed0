"""Frames: a type and a length (both u32, big-endian), followed by the message. This module is pure.

A frame that is too long is detected from its header, before its bytes are buffered. The frames after it can no longer
be told apart, so the connection has to be closed.
"""

from struct import Struct

from clusterkit.errors import ProtocolError

HEADER = Struct(">II")
MAX_LENGTH = 2 << 20
"""The largest message in bytes. It is twice the largest value, so that an oversized value gets its own error."""


def frame(number: int, message: bytes) -> bytes:
    r"""Return the frame for an encoded ``message`` of the type ``number``: the header, followed by the message.

    >>> frame(2, b"ada")
    b'\x00\x00\x00\x02\x00\x00\x00\x03ada'
    """
    return HEADER.pack(number, len(message)) + message


class Frames:
    r"""Splits a stream of bytes into frames. The bytes may arrive in pieces of any size.

    >>> frames = Frames()
    >>> frames.feed(frame(2, b"ada") + b"\0\0")
    >>> frames.take(), frames.take()
    ((2, b'ada'), None)
    """

    __slots__ = ("_at", "_data", "_maximum")

    def __init__(self, maximum: int = MAX_LENGTH) -> None:
        self._maximum = maximum
        self._data: bytes | bytearray = b""
        self._at = 0  # the offset in `_data` of the first byte that has not been taken

    def __len__(self) -> int:
        """Return the number of bytes that were fed and not yet taken."""
        return len(self._data) - self._at

    def whole(self, data: bytes) -> int:
        """Return the frame's type if ``data`` is exactly one frame and nothing is buffered, and otherwise -1.

        The caller may handle such a frame directly, without `feed` and `take`.
        """
        if self._at != len(self._data) or len(data) < HEADER.size:
            return -1
        number, length = HEADER.unpack_from(data)
        return number if length == len(data) - HEADER.size else -1

    def feed(self, data: bytes) -> None:
        """Add bytes."""
        if self._at == len(self._data):  # as usual: nothing waits, and nothing is copied
            self._data, self._at = data, 0
            return
        if isinstance(self._data, bytes):
            self._data = bytearray(self._data)
        del self._data[: self._at]
        self._at = 0
        self._data += data

    def take(self) -> tuple[int, bytes] | None:
        """Remove and return the type and message of the next frame, or None until it is complete.

        Raises `ProtocolError` if the frame is too long, and so do all later calls.
        """
        begin = self._at + HEADER.size
        if begin > len(self._data):
            self._release()
            return None
        number, length = HEADER.unpack_from(self._data, self._at)
        if length > self._maximum:
            raise ProtocolError(f"a frame of type {number:,} has {length:,} bytes; the maximum is {self._maximum:,}")
        end = begin + length
        if end > len(self._data):
            self._release()
            return None
        self._at = end
        message = bytes(self._data[begin:end])
        if end > 2 * len(self):
            self._release()
        return number, message

    def _release(self) -> None:
        """Drop the bytes of the frames already taken from the buffer, so that an idle connection does not keep them."""
        if self._at:
            self._data, self._at = self._data[self._at :], 0
