"""The interface between links and the network.

`clusterkit.core.transport.tcp` implements these protocols with asyncio, and the simulation implements them in memory.
"""

from collections.abc import Callable
from typing import Protocol, runtime_checkable


class Stream(Protocol):
    """A connection: ordered bytes in both directions, until one end closes.

    Rules:

    - Until `established` has returned, only `remote`, `abort` and `aclose` may be used.
    - Bytes written before `aclose` are sent before the end of the stream.
    - A lost connection appears as `OSError` (often `ConnectionError`) or as the end of the stream, never as wrong
      bytes.
    - `write` never blocks, and never raises for a lost connection.
    """

    @property
    def remote(self) -> str:
        """The host that the other end dials from or listens on."""

    @property
    def names(self) -> frozenset[str] | None:
        """The names in the other end's certificate, known after `established`; None if there is nothing to check."""

    @property
    def unsent(self) -> int:
        """The number of written bytes that the network has not taken yet."""

    async def established(self) -> None:
        """Wait until bytes can be sent. With TLS, that is when the TLS handshake is done.

        Await this once on an accepted stream; on a dialled stream it returns immediately. Raises `OSError`, including
        `ssl.SSLError`. The caller sets the timeout. Cancellation aborts the stream.
        """

    async def proven(self) -> None:
        """Allow the stream to buffer incoming bytes, because the other end has proven that it knows the cookie.

        Until then, an accepted stream reads no more than one handshake from the network, unless `read` asks for more.
        Raises `OSError` if the connection was lost in the meantime.
        """

    async def read(self, size: int) -> bytes:
        """Return at least one byte and at most ``size``; ``b""`` at the end of the stream."""

    def write(self, data: bytes) -> None:
        """Send bytes, in order."""

    async def drain(self) -> None:
        """Wait until few bytes are unsent; raises `OSError` if the connection is lost."""

    def abort(self) -> None:
        """Drop the connection and its unsent bytes immediately. May be called at any time, and more than once."""

    async def aclose(self) -> None:
        """Send the unsent bytes, then close; never raises for a lost connection.

        The caller sets the timeout; when cancelled, this aborts the stream.
        """


@runtime_checkable
class PouringStream(Stream, Protocol):
    """A stream that can pass bytes to a callback instead of a reading task, which saves one loop iteration."""

    async def pour(self, take: Callable[[bytes], object]) -> None:
        """Call ``take`` with each chunk of bytes as soon as it arrives, until the end of the stream.

        Errors from ``take`` propagate. Raises `OSError` if the connection is lost. Await this once, after `proven`.
        """

    def expect_long(self, is_long: bool) -> None:
        """Choose whether `pour` passes long chunks, which take fewer system calls but keep the loop busy for longer."""

    def pause(self) -> None:
        """Stop reading from the network during `pour`, until `resume`. Bytes already read may still be passed on."""

    def resume(self) -> None:
        """Resume reading from the network."""


class Listener(Protocol):
    """A bound address that accepts connections."""

    @property
    def port(self) -> int:
        """The bound port, even if port 0 was requested."""

    @property
    def pauses(self) -> int:
        """How often accepting has paused because descriptors or buffers had run out."""

    async def aclose(self) -> None:
        """Stop accepting. Accepted streams stay open."""


class Network(Protocol):
    """Opens and accepts streams."""

    async def connect(self, host: str, port: int) -> Stream:
        """Open a connection; raises `OSError` if it is refused. The caller sets the timeout."""

    async def listen(self, host: str, port: int, accepted: Callable[[Stream], None]) -> Listener:
        """Listen on an address, and call ``accepted`` with each connection; raises `OSError`."""
