"""asyncio streams for an authenticated TCP connection that can also pass bytes to a callback as they arrive.

A reading task gets its bytes one loop iteration later. asyncio also allocates 256 KiB before each read, which takes
longer than all the rest of a small message. `Inflow.pour` avoids both costs.
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

_ALL = 1 << 30  # bytes: more than a stream reads ahead
_BUFFER = 124 << 10  # bytes of one read: room for a piece of a large message


class Inflow(asyncio.StreamReaderProtocol):
    """The protocol of the connection. Its ``reader`` gets all bytes until `pour`."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.reader = asyncio.StreamReader(loop=loop)
        super().__init__(self.reader, loop=loop)
        self._to: asyncio.Transport

    @classmethod
    async def connect(cls, address: str, port: int, **options: Any) -> "tuple[Inflow, asyncio.StreamWriter]":
        """Connect as `asyncio.open_connection` does."""
        transport, inflow = await asyncio.get_running_loop().create_connection(cls, address, port, **options)
        return inflow, inflow.writer(transport)

    def writer(self, transport: asyncio.Transport) -> asyncio.StreamWriter:
        """Return the stream that writes to the connection."""
        self._to = transport
        return asyncio.StreamWriter(transport, self, self.reader, asyncio.get_running_loop())

    async def pour(self, take: Callable[[bytes], object]) -> None:
        """Call ``take`` with each chunk of bytes as it arrives, until the end of the stream.

        Errors from ``take`` propagate. Raises `OSError` if the connection is lost.
        """
        if data := await self.reader.read(_ALL):  # the first bytes, and all that came with them
            take(data)
        if self.reader.at_eof():
            return
        if (error := self.reader.exception()) is not None:
            raise error
        pouring = _Pouring(self, take)
        self._to.set_protocol(pouring)
        try:
            await pouring.end
        finally:
            pouring.finish(None)
            self._to.set_protocol(self)


class _Pouring(asyncio.BufferedProtocol):
    """The protocol that is installed during `Inflow.pour`. It forwards write flow control to the streams."""

    def __init__(self, streams: Inflow, take: Callable[[bytes], object]) -> None:
        self.end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._streams = streams
        self._take = take
        self._buffer = _buffers.of_thread

    def finish(self, error: BaseException | None) -> None:
        """Stop passing on bytes, and complete `pour`."""
        if not self.end.done():
            self.end.set_result(None) if error is None else self.end.set_exception(error)

    # -- called by the loop

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - it is large enough
        """Return room for the next bytes."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Pass bytes on."""
        if self.end.done():
            return
        try:
            self._take(bytes(self._buffer[:nbytes]))
        except Exception as error:  # noqa: BLE001 - `pour` raises it
            self.finish(error)

    def eof_received(self) -> bool:
        """Complete `pour`. The connection stays open for writing."""
        self._streams.eof_received()
        self.finish(None)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Complete `pour`, and wake everything that waits on the streams."""
        self._streams.connection_lost(exc)
        self.finish(exc)

    def pause_writing(self) -> None:
        """Let `drain` wait."""
        self._streams.pause_writing()

    def resume_writing(self) -> None:
        """Let `drain` return."""
        self._streams.resume_writing()


class _Buffers(threading.local):
    """One buffer per thread. A loop fills and consumes it before it turns to the next connection."""

    def __init__(self) -> None:
        self.of_thread = memoryview(bytearray(_BUFFER))


_buffers = _Buffers()
