"""The calls of a client to a table. A member that has opened the table routes each attempt."""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import CallError, NodeDown, NoQuorum, NoSuchServer
from clusterkit.hooks import Headers
from clusterkit.runtime import now
from clusterkit.services.shards.orders import RELAY, Order


class ClientRouter:
    """Implements `services.shards.orders.Router`. It prefers the connected member, and otherwise tries the others."""

    def __init__(self, kernel: Kernel, name: str, members: Callable[[], Awaitable[list[NodeId]]]) -> None:
        self._kernel = kernel
        self._name = name
        self._members = members
        self._member: NodeId | None = None  # the last one that has answered; None is the connected member

    async def send(self, handler: str, order: Order, headers: Headers, timeout: float) -> Any:
        """Send an order to the owner of its key or its first slot, and return the reply."""
        return await self._ask("send", (handler, *order), timeout, headers)

    async def group(self, slots: bytes, insists: bool, timeout: float) -> list[bytes]:
        """Split ``slots`` by their owners."""
        try:
            return cast("list[bytes]", await self._ask("group", (slots, insists), timeout))
        except CallError as error:
            error.executed = "no"  # this request changes no row
            raise

    async def holders(self, key: str, timeout: float) -> list[str]:
        """See `Shards.holders`."""
        return cast("list[str]", await self._ask("holders", (key,), timeout))

    async def _ask(self, method: str, arguments: tuple[Any, ...], timeout: float, headers: Headers = None) -> Any:
        deadline, member = now() + timeout, self._member
        others: list[NodeId | None] | None = None
        while (left := deadline - now()) > 0:
            try:
                message = self._name, left, *arguments
                reply = await self._kernel.call(Address(member, RELAY), method, message, {}, left, UNTYPED, headers)
            except (NoSuchServer, NodeDown) as error:
                if error.executed != "no":
                    raise
                reply = False
            if reply is not False:
                self._member = member
                return reply
            if not (others := [*await self._members(), None] if others is None else others):
                break
            member = others.pop()
        raise NoQuorum(f"no member that can be reached has the table: call node.shards(..., {self._name!r}) on one")
