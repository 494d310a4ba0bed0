"""The messages of a table, and the interface through which a handle sends them."""

from typing import Any, NamedTuple, Protocol

from clusterkit.core.values.wide import MAX_WIDTH, Wide
from clusterkit.hooks import Headers

RELAY = "clusterkit.shards"
"""The actor that routes the calls of clients, and the metadata key that lists a member's running shards."""
PREFIX = f"{RELAY}."
"""With a table's name: the address of its shard, while that takes the table's calls."""
SHARE = 0.95
"""Of the caller's time, the part that a member uses. The rest lets an error reach the caller with its ``executed``."""


class Order(NamedTuple):
    """One attempt at a call, as the arguments of a message that bears the handler's name.

    The reply is None if the member has refused it, and has changed no row. Otherwise the reply is the packed result
    for an order with a ``key``, and a `Scanned` for an order with ``slots``.
    """

    args: bytes
    kwargs: bytes
    insists: bool = False
    """Whether the sender has just looked for the owner, so that a member which believes in another must serve it."""
    key: str = ""
    is_scan: bool = False
    """Whether it is part of `Shards.call_all`. With a ``key``, it repeats the handler for a row that was refused."""
    slots: bytes = b""
    after: str = ""


class Scanned(NamedTuple):
    """The handler has run on the rows of ``slots`` up to the key ``last``, or up to their end if that is empty."""

    slots: bytes
    last: str
    result: bytes
    has_written: bool
    refused: list[str]
    """The rows that were changed elsewhere meanwhile, so that the handler must run on them again."""


class Router(Protocol):
    """The way to the owners of one table. An error with ``executed="no"`` means that no row has changed."""

    async def send(self, handler: str, order: Order, headers: Headers, timeout: float) -> Any:
        """Send an order to the owner of its key or its first slot, and return the reply."""

    async def group(self, slots: bytes, insists: bool, timeout: float) -> list[bytes]:
        """Split ``slots`` by their owners. With ``insists``, look for the owners again first."""

    async def holders(self, key: str, timeout: float) -> list[str]:
        """See `Shards.holders`."""


def widened(packed: bytes) -> bytes:
    """Return a payload that has travelled as bytes in the form in which `decode` accepts its wide containers."""
    return Wide(packed) if len(packed) > MAX_WIDTH else packed
