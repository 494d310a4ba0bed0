"""The interface between links and the network: three protocols and their rules.

`clusterkit.transport.tcp` implements them over asyncio streams, the simulation in memory. No layer above the transport
uses them.
"""

from collections.abc import Callable
from typing import Protocol, runtime_checkable


class Stream(Protocol):
    """A connection: bytes in both directions, in order, until one end closes.

    Rules:

    - Before `established` has returned, only `remote`, `abort` and `aclose` may be used.
    - Bytes that were written before `aclose` are sent before the end of the stream.
    - A lost connection shows as `OSError` (often `ConnectionError`) or as the end of the stream, never as wrong bytes.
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
        """Wait until bytes can be sent, over TLS until its handshake is done.

        Await it once on an accepted stream; on a dialled one it returns at once. Raises `OSError` (`ssl.SSLError` is
        one). The caller sets the timeout; when cancelled, this aborts the stream.
        """

    async def proven(self) -> None:
        """Allow the stream to buffer incoming bytes, because the other end has proven the cookie.

        Until then an accepted stream takes only the bytes from the network that `read` asks for. Raises `OSError` if the
        connection was lost in the meantime.
        """

    async def read(self, size: int) -> bytes:
        """Return at least one byte and at most ``size``; ``b""`` at the end of the stream."""

    def write(self, data: bytes) -> None:
        """Send bytes, in order."""

    async def drain(self) -> None:
        """Wait until few bytes are unsent; raises `OSError` if the connection is lost."""

    def abort(self) -> None:
        """Drop the connection at once, with its unsent bytes. May be called at any time, and twice."""

    async def aclose(self) -> None:
        """Send the unsent bytes, then close; never raises for a lost connection.

        The caller sets the timeout; when cancelled, this aborts the stream.
        """


@runtime_checkable
class PouringStream(Stream, Protocol):
    """A stream that can pass on bytes without a task that reads them, which saves an iteration of the loop."""

    async def pour(self, take: Callable[[bytes], object]) -> None:
        """Call ``take`` with all bytes in the moment in which they arrive, until the end of the stream.

        Raises what ``take`` raises, and `OSError` if the connection is lost. Await it once, after `Stream.proven`.
        """

    def pause(self) -> None:
        """Take no more bytes from the network during `pour`, until `resume`. Those that have arrived may still come."""

    def resume(self) -> None:
        """Take bytes from the network again."""


class Listener(Protocol):
    """A bound address that accepts connections."""

    @property
    def port(self) -> int:
        """The bound port, also if port 0 was requested."""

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
