"""What one member tells another about its copies, as an actor named ``clusterkit.store``.

::

    ask    holder, method, arguments  ->  what this method of `clusterkit.store.replication.replicas` returns
    work   seconds, operations        ->  outcomes, both packed: see `clusterkit.store.protocol.operations`
    relay  member, method, seconds, arguments  ->  what that member returns, for one that cannot reach it
    claim  whether to insist, partitions  ->  the name of the member that leads each, or may; empty if none can
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from clusterkit.actors.gen_server import GenServer
from clusterkit.actors.handlers import call
from clusterkit.kernel.mailbox import Mailbox

SERVER = "clusterkit.store"


class ServedCopies(Protocol):
    """What the actor needs of the copies of its node."""

    async def answer(self, holder: str, method: str, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        """Call a method for another member."""

    async def work(self, seconds: float, packed: bytes) -> bytes:
        """Decide operations, and return their outcomes."""

    async def claim(self, parts: Sequence[int], *, insist: bool) -> list[str]:
        """Find out which members lead some partitions, or lead them."""

    async def relay(self, name: str, method: str, seconds: float, arguments: Sequence[Any]) -> Any:
        """Call a method of another member, for one that cannot reach it."""

    async def aclose(self) -> None:
        """Write what waits, and release the disk."""


class StoreServer(GenServer):
    """Answers for its node. It stops after the actors of the program, which may still write.

    ``begin`` opens the copies when the actor starts.
    """

    mailbox = Mailbox(65_536)

    def __init__(self, begin: Callable[[], Awaitable[ServedCopies]]) -> None:
        self._begin = begin

    async def init(self) -> None:
        """Open the copies."""
        self._answers = await self._begin()

    @call(concurrent=True)
    async def ask(self, holder: str, method: str, options: dict[str, Any], *arguments: Any) -> Any:
        """Call a method for another member; ``holder`` is the one that it means."""
        return await self._answers.answer(holder, method, arguments, options)

    @call(concurrent=True)
    async def work(self, seconds: float, packed: bytes) -> bytes:
        """Decide operations, and return their outcomes within some seconds."""
        return await self._answers.work(seconds, packed)

    @call(concurrent=True)
    async def claim(self, insist: bool, *parts: int) -> list[str]:
        """Return the members that lead some partitions, which may be this one from now on."""
        return await self._answers.claim(parts, insist=insist)

    @call(concurrent=True)
    async def relay(self, name: str, method: str, seconds: float, *arguments: Any) -> Any:
        """Call a method of another member, for one that cannot reach it."""
        return await self._answers.relay(name, method, seconds, arguments)

    async def terminate(self, reason: object) -> None:  # noqa: ARG002 - one end is as the other
        """Release the disk."""
        await self._answers.aclose()
