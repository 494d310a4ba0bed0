"""The fast path to the copies of other members, for operations and changes.

Both go to the name ``clusterkit.store.fast``, as to an actor::

    work    seconds, operations       ->  outcomes, as in `clusterkit.store.replication.server`
    append  holder, leader, changes   ->  what `clusterkit.store.replication.replicas.Replicas.append` returns

A function handles each call when it arrives. The mailbox and the task of an actor would cost more than the operations. All
other calls go to the actor of `clusterkit.store.replication.server`, and these too if a member of an earlier release has no fast path.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from clusterkit.core.identity import NodeId
from clusterkit.errors import ClusterError, NoSuchServer, StoreError
from clusterkit.kernel.address import Address
from clusterkit.kernel.kernel import Kernel
from clusterkit.kernel.request import Request
from clusterkit.kernel.waiter import Waiter
from clusterkit.store.protocol.records import pack_rows
from clusterkit.store.replication.leadership import Decision
from clusterkit.wire.messages import Code
from clusterkit.wire.payload import decode
from clusterkit.wire.signatures import UNTYPED

NAME = "clusterkit.store.fast"


class FastCopies(Protocol):
    """What the fast path needs of the copies of its node."""

    def begin_work(self, seconds: float, packed: bytes, answer: Callable[[Decision], object]) -> None:
        """Decide operations, and call ``answer`` with their outcomes or an error."""

    def take(self, holder: str, leader: str, packed: bytes) -> "tuple[list[int], asyncio.Future[None] | None]":
        """Take changes; return the partitions that refuse them, and what is done when they are on disk."""


class FastPath:
    """Sends and answers these calls, for one node."""

    def __init__(self, kernel: Kernel, answers: FastCopies) -> None:
        self._kernel = kernel
        self._answers = answers
        self._addresses: dict[str, Address] = {}
        self._without: dict[str, int] = {}  # members of earlier releases, with their incarnations
        self._is_closed = False
        self._methods: dict[str, Callable[..., None]] = {"work": self._work, "append": self._append}
        kernel.inbound.handlers[NAME] = self._handle

    def leads_to(self, name: str) -> bool:
        """Return whether a member may have a fast path."""
        link = self._kernel.links.get(name)
        return link is not None and self._without.get(name) != link.peer.incarnation

    async def call(self, name: str, method: str, seconds: float, *arguments: Any) -> Any:
        """Call a method of a member; raises `NoSuchServer` if it has no fast path, and other errors of calls."""
        if (address := self._addresses.get(name)) is None:
            address = self._addresses[name] = Address(NodeId(name, "?", 0), NAME)
        try:
            return await self._kernel.call(address, method, arguments, {}, seconds)
        except NoSuchServer:
            if (link := self._kernel.links.get(name)) is not None:
                self._without[name] = link.peer.incarnation
            raise

    def close(self) -> None:
        """Refuse all calls."""
        self._is_closed = True

    # -- calls of other members

    def _handle(self, request: Request, _: list[Waiter]) -> None:
        request.result = UNTYPED.result
        method = self._methods.get(request.handler)
        if self._is_closed:
            self._kernel.fail(request, Code.SERVER_DOWN, "the copies of this node are closed", maybe=False)
        elif method is None:
            self._kernel.fail(request, Code.NO_METHOD, f"{NAME} has no method {request.handler!r}", maybe=False)
        else:
            try:
                arguments, request.args = decode(request.args), None
                method(request, *arguments)
            except Exception as error:  # noqa: BLE001 - the caller's to handle
                self._kernel.fail(request, Code.RAISED, error, maybe=True)

    def _work(self, request: Request, seconds: float, packed: bytes) -> None:
        self._answers.begin_work(seconds, packed, partial(self._worked, request))

    def _worked(self, request: Request, answer: Decision) -> None:
        if isinstance(answer, StoreError):
            self._kernel.fail(request, Code.RAISED, answer, maybe=True)
        else:
            self._reply(request, pack_rows(*answer))

    def _append(self, request: Request, holder: str, leader: str, packed: bytes) -> None:
        refused, saved = self._answers.take(holder, leader, packed)
        if saved is None:
            self._reply(request, refused)
        else:
            saved.add_done_callback(partial(self._saved, request, refused))

    def _saved(self, request: Request, refused: list[int], saved: "asyncio.Future[None]") -> None:
        if saved.cancelled() or (error := saved.exception()) is None:
            self._reply(request, refused)
        else:
            self._kernel.fail(request, Code.RAISED, error, maybe=True)

    def _reply(self, request: Request, value: Any) -> None:
        try:
            self._kernel.reply(request, value)
        except ClusterError as error:  # it is too large
            self._kernel.fail(request, Code.RAISED, error, maybe=True)
