"""What the parts of a kernel need of it: the way to mailboxes and links, and the reports of what happened."""

from asyncio import AbstractEventLoop
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from clusterkit.config import Config
from clusterkit.core.identity import NodeId
from clusterkit.errors import Executed
from clusterkit.kernel.address import Address
from clusterkit.kernel.events import NodeEvent
from clusterkit.kernel.listeners import Listeners
from clusterkit.kernel.mailbox import Inbox
from clusterkit.kernel.telemetry import Telemetry
from clusterkit.transport.link import Link


class Router(Protocol):
    """A `clusterkit.kernel.kernel.Kernel`, for the parts that it is built of."""

    id: NodeId
    loop: AbstractEventLoop
    counters: Counter[str]
    events: Listeners[NodeEvent]
    telemetry: Telemetry
    config: Config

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
