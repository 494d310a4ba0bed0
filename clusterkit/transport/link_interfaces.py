"""The interfaces that a link uses: the `LinkOwner` that keeps all links, and the `LinkObserver` in the layer above.

Both refer to links through a type variable, because `clusterkit.transport.link` imports this module.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from clusterkit.config import Config
from clusterkit.core.identity import NodeId
from clusterkit.errors import ClusterError, JoinError
from clusterkit.runtime import Tasks
from clusterkit.transport.base import Stream
from clusterkit.wire.channel import Health, Reason
from clusterkit.wire.handshake import Proven
from clusterkit.wire.proof import Party
from clusterkit.wire.session import Outgoing, Session

L_contra = TypeVar("L_contra", contravariant=True)


class LinkObserver(Protocol[L_contra]):
    """The layer above the links. It receives their messages and is notified of their state changes."""

    def delivered(self, link: L_contra, messages: list[Any]) -> None:
        """Handle received messages, in order. Raises `ProtocolError` for a malformed one."""

    def opened(self, link: L_contra) -> None:
        """A connection opened, whichever side dialled."""

    def closed(self, link: L_contra, why: str, lost: int) -> None:
        """The connection closed, or a session without one ended. ``lost`` messages may not have arrived."""

    def session_ended(self, link: L_contra, written: list[Outgoing], queued: list[Outgoing], why: str) -> None:
        """The session ended. ``written`` messages may or may not have arrived; ``queued`` ones were never sent."""

    def restarted(self, link: L_contra) -> None:
        """The peer has a new incarnation. Nothing has been written to it yet."""

    def too_large(self, link: L_contra, messages: list[Outgoing]) -> None:
        """Queued messages exceed the peer's limit and were withdrawn."""

    def down(self, link: L_contra, why: str) -> None:
        """The peer cannot be reached."""

    def parted(self, link: L_contra, reason: Reason) -> None:
        """The peer said goodbye."""

    def unreached(self, link: L_contra, dialled: NodeId, error: OSError | ClusterError) -> None:
        """A dial failed. The ring decides whether the peer is down."""

    def refused(self, link: L_contra, error: JoinError) -> None:
        """The peer refuses this node, and another dial will not help."""


class LinkOwner(Protocol[L_contra]):
    """The owner of all links of a node."""

    config: Config
    health: Health
    counters: Counter[str]
    tasks: Tasks
    me: Party

    @property
    def observer(self) -> LinkObserver[L_contra]:
        """The layer above."""

    async def dial(
        self, host: str, port: int, expected: str | None, challenged: Callable[[], None]
    ) -> tuple[Stream, Proven]:
        """Open and authenticate a connection. Raises `OSError` or `ClusterError`."""

    def new_session(self) -> Session:
        """Create a session with a number that was never used before."""

    def attached(self, link: L_contra) -> None:
        """The link has a connection, or no session to keep."""

    def detached(self, link: L_contra) -> None:
        """The link's session waits for the next connection."""

    def known_boot(self, name: str) -> int:
        """Return the greatest known incarnation of a node, 0 for none."""

    def accepts(self, cookie: bytes) -> bool:
        """Return whether a cookie is accepted now."""
