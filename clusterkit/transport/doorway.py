"""An accepted connection that is not authenticated yet.

asyncio's stream reads up to 256 KiB ahead of its reader, so unauthenticated clients could exhaust the memory. A
`Doorway` reads only as many bytes from the network as `read` asks for.
"""

import asyncio
import socket
from typing import cast

from clusterkit.transport.inflow import Inflow

_UNASKED = 64  # bytes that a loop may deliver before the first `read`; they are kept for it


class Doorway(asyncio.BufferedProtocol):
    """The asyncio protocol of such a connection, until `enter` turns it into a stream."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.lost: asyncio.Future[None] = loop.create_future()
        self._came = bytearray()
        self._buffer = bytearray(_UNASKED)
        self._ended = False
        self._reader: asyncio.Future[None] | None = None

    @classmethod
    async def of(cls, accepted: socket.socket) -> "Doorway":
        """Register an accepted socket with the loop; raises `OSError`."""
        _, doorway = await asyncio.get_running_loop().connect_accepted_socket(cls, accepted)
        return doorway

    # -- called by the loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Pause reading until `read` is called."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's has the methods, but not the base class
        self.transport.pause_reading()

    def get_buffer(self, sizehint: int) -> bytearray:  # noqa: ARG002 - `read` sets the size
        """Return the buffer for the requested bytes."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Keep the bytes that arrived."""
        self._came += self._buffer[:nbytes]
        self._wake()

    def eof_received(self) -> None:
        """Wake the reader at the end of the stream; the loop closes the connection."""
        self._ended = True
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - `read` returns the end
        """Wake the reader and `lost`."""
        self._ended = True
        if not self.lost.done():
            self.lost.set_result(None)
        self._wake()

    def _wake(self) -> None:
        if not self.transport.is_closing():
            self.transport.pause_reading()
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    # -- called by the stream

    async def read(self, size: int) -> bytes:
        """Return at least one byte and at most ``size``; ``b""`` at the end, or if the connection is lost."""
        if not self._came and not self._ended:
            self._buffer = bytearray(size)
            self._reader = asyncio.get_running_loop().create_future()
            self.transport.resume_reading()
            try:
                await self._reader
            finally:
                self._reader = None
                if not self.transport.is_closing():
                    self.transport.pause_reading()
        data = bytes(self._came[:size])
        del self._came[:size]
        return data

    def enter(self) -> tuple[Inflow, asyncio.StreamWriter]:
        """Return asyncio's read-ahead streams for the connection. Raises `ConnectionError` if it was lost."""
        if self.lost.done() or self.transport.is_closing():
            raise ConnectionAbortedError("lost before it was used")
        inflow = Inflow()
        self.transport.set_protocol(inflow)
        inflow.connection_made(self.transport)
        if self._came:
            inflow.data_received(bytes(self._came))
        self.transport.resume_reading()
        return inflow, inflow.writer(self.transport)
