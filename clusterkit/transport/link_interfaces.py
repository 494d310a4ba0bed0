"""What a link needs of its surroundings: the `LinkOwner` that keeps all links, and the `LinkObserver` above it.

Both name links by a type variable, because `clusterkit.transport.link` imports them.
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
    """The layer above, which takes the messages of all links and learns what happens to the links."""

    def delivered(self, link: L_contra, messages: list[Any]) -> None:
        """Take messages that arrived, in order. Raises `ProtocolError` for a malformed one."""

    def opened(self, link: L_contra) -> None:
        """A connection opened, whoever dialled."""

    def closed(self, link: L_contra, why: str, lost: int) -> None:
        """The open connection ended, or a session without one; ``lost`` written messages are in doubt."""

    def session_ended(self, link: L_contra, written: list[Outgoing], queued: list[Outgoing], why: str) -> None:
        """The session ended: ``written`` messages are in doubt, ``queued`` ones were never sent."""

    def too_large(self, link: L_contra, messages: list[Outgoing]) -> None:
        """Queued messages exceed the peer's limit and were withdrawn."""

    def down(self, link: L_contra, why: str) -> None:
        """The peer cannot be reached."""

    def parted(self, link: L_contra, reason: Reason) -> None:
        """The peer said goodbye."""

    def unreached(self, link: L_contra, dialled: NodeId, error: OSError | ClusterError) -> None:
        """A dial failed, and the ring judges whether the peer is down."""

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
        """Open and prove a connection; raises `OSError` or `ClusterError`."""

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
