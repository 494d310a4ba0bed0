"""The kernel as its own parts see it. They cannot import `Kernel`, because it imports them."""

from asyncio import AbstractEventLoop
from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol

from clusterkit.config import Config
from clusterkit.core.identity import NodeId
from clusterkit.errors import Executed
from clusterkit.kernel.address import Address
from clusterkit.kernel.events import NodeEvent
from clusterkit.kernel.listeners import Listeners
from clusterkit.kernel.mailbox import Inbox
from clusterkit.kernel.request import Request
from clusterkit.kernel.telemetry import Telemetry
from clusterkit.transport.link import Link
from clusterkit.transport.links import Links
from clusterkit.wire.messages import Code


class Router(Protocol):
    """The attributes and methods of `clusterkit.kernel.kernel.Kernel` that its parts use."""

    id: NodeId
    loop: AbstractEventLoop
    counters: Counter[str]
    events: Listeners[NodeEvent]
    telemetry: Telemetry
    config: Config
    links: Links

    max_message: int
    """The bytes of the largest message that this node sends or accepts, in pieces or whole."""

    find: Callable[[str | int], Inbox | None]
    """Return the mailbox of a name or serial number on this node."""

    new_number: Callable[[], int]
    """Return a number for a call or a monitor that was never used before."""

    def link_to(self, address: Address, node: NodeId, handler: str) -> Link:
        """Return the link for messages to an address. Raises `NodeDown`."""

    def dead(self, node: NodeId, target: str, reason: str, executed: Executed, code: str) -> None:
        """Report a dead letter."""

    async def call(
        self, address: Address, handler: str, args: tuple[Any, ...], kwargs: dict[str, Any], timeout: float
    ) -> Any:
        """Call an actor, or a service of another kernel."""

    def reply(self, request: Request, value: Any) -> None:
        """Answer a call."""

    def fail(self, request: Request, code: Code, error: BaseException | str, *, maybe: bool) -> None:
        """Fail a call."""
