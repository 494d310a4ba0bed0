"""Pending calls. Each finishes exactly once: with a value, a typed error or a timeout.

A remote call is stored under its number in the ``waiting`` dict of the link, so only the peer that was called can
answer it. The timeouts of all calls share one `Deadlines`.

A reply is sent only in the session that carried the request, never in a later one. By then the caller has got
`NodeDown`, and a restarted peer may have reused the number for another call.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Any, cast

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address, OneWayAddress
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.request import Request
from clusterkit.core.transport.link import Link
from clusterkit.core.wire.messages import Code, pack_cancel
from clusterkit.core.wire.outgoing import Fate, Lane, Notice, Outgoing
from clusterkit.errors import (
    CallCycle,
    CallError,
    CallTimeout,
    Executed,
    MailboxFull,
    NodeDown,
    NoSuchMethod,
    NoSuchServer,
    ServerDown,
)
from clusterkit.runtime.waiter import Waiter

Outcome = tuple[bool, bool, Any]
"""How a call has ended: ``(is_packed, is_ok, value)``. It is a plain tuple, because every reply makes one.

If ``is_ok`` is false, ``value`` is the exception to raise. If ``is_packed`` is true, it is the bytes of the result.
"""

_REQUEST_LANE, _NEW = int(Lane.REQUEST), int(Fate.NEW)
_NO_SLOT: dict[Any, None] = {}  # the slot of a call that has no deadline yet
GONE = (NoSuchServer, ServerDown, NodeDown)  # the actor or its node has stopped
_REFUSALS: dict[str, type[CallError]] = {
    Code.NO_SERVER: NoSuchServer,
    Code.NO_METHOD: NoSuchMethod,
    Code.SERVER_DOWN: ServerDown,
    Code.MAILBOX_FULL: MailboxFull,
    Code.FORBIDDEN: NoSuchServer,
}


class Call(Outgoing, Waiter):
    """One call. It is both the outgoing message and the object that the caller awaits.

    Once ``is_done``, ``outcome`` is its `Outcome`. A local call is never put into a session.
    """

    __slots__ = (
        "_asyncio_future_blocking",
        "_context",
        "_loop",
        "_step",
        "address",
        "chain",
        "handler",
        "inbox",
        "is_done",
        "link",
        "number",
        "outcome",
        "request",
        "slot",
        "started",
    )

    outcome: Outcome
    # To keep calls cheap, these are set only where they apply. For a remote call:
    number: int
    # For a local call:
    inbox: Inbox | None  # the mailbox that accepted the request
    request: Request
    started: bool  # whether the handler has started

    def __init__(
        self, loop: AbstractEventLoop, address: Address, handler: str, chain: tuple[str, ...] | None = None
    ) -> None:
        self._loop = loop
        self.is_done = False
        self._step = None
        self.address = address
        self.handler = handler
        self.chain = chain
        self.link: Link | None = None  # the link to the callee; None for a local call
        self.slot = _NO_SLOT  # its slot in `Deadlines`, from which it is removed when it finishes
        self.lane = _REQUEST_LANE
        self.by_name = not address.pinned  # a later incarnation of the peer may get it, if it was never written
        self.fate = _NEW

    @property
    def target(self) -> str:
        """The actor and handler, for error messages."""
        return f"{self.address.to}.{self.handler}"

    @property
    def receiver(self) -> str | int:
        """The name or serial number of the actor that is called."""
        return self.address.to

    @property
    def is_barrier(self) -> bool:
        """Whether the program has continued without waiting for this call, so that no later request may overtake it."""
        return type(self.address) is OneWayAddress

    def finish(self, outcome: Outcome) -> None:
        """Complete the call, unless it is already complete."""
        self.slot.pop(self, None)
        if not self.is_done:
            self.outcome = outcome
            self.wake()

    def fail(self, error: BaseException) -> None:
        """Complete the call with an error."""
        self.finish((False, False, error))

    def end_with(self, value: Any) -> None:
        """Complete a call that its actor's node has removed unanswered, with a result of the caller's own."""
        if self.link is not None:
            self.link.waiting.pop(self.number, None)
        self.request = None  # type: ignore[assignment]  # `Kernel.call` deletes it after a result that is not packed
        self.finish((False, True, value))

    def refusal(self, code: str, text: str, node: NodeId, *, maybe: bool) -> Exception:
        """Return the exception for an error code from the receiver."""
        if code == Code.BAD_ARGUMENTS:
            error = TypeError(text)
            vars(error)["executed"] = "maybe" if maybe else "no"  # the same attribute as on `CallError`
            return error
        if code == Code.CYCLE:
            return CallCycle(text, node=node, target=self.target, chain=self.chain or ())
        if code == Code.LEAVING:
            return NodeDown(text, node=node, target=self.target, reason="leaving")
        kind = _REFUSALS.get(code, ServerDown)
        return kind(text, node=node, target=self.target, executed="maybe" if maybe else "no")

    def node_down(self, why: str, executed: Executed) -> NodeDown:
        """Return the exception for a node that is down."""
        node = self.link.peer if self.link is not None else self.address.node
        return NodeDown(
            f"node {node.name if node else '?'} is down ({why}): {self.address}, {self.handler!r}",
            node=node,
            target=self.target,
            executed=executed,
            reason=why,
        )

    def expire(self, me: NodeId) -> None:
        """Fail the call with `CallTimeout`, unless it has finished. ``me`` is the caller's node."""
        if not self.is_done:
            node = self.link.peer if self.link is not None else me
            text = f"no answer in time from {self.address} to {self.handler!r}"
            is_withdrawn = self.withdraw()
            self.fail(CallTimeout(text, node=node, target=self.target, executed="no" if is_withdrawn else "maybe"))

    def withdraw(self) -> bool:
        """Take the request back. Returns True if no handler can have run."""
        if self.link is None:
            if self.inbox is not None and not self.started:
                self.inbox.remove(self.request)
            return not self.started
        self.link.waiting.pop(self.number, None)
        return self.fate == _NEW or self.link.withdraw(self)

    def give_up(self, counters: dict[str, int]) -> None:
        """Withdraw the request because its caller gave up, even from a remote mailbox or a cancellable handler."""
        self.slot.pop(self, None)
        self.is_done = True
        if self.link is None and self.inbox is not None and not self.started:
            is_removed = self.inbox.remove(self.request)
            if is_removed:
                counters["cancelled"] += 1  # as a peer does for a call in one of its mailboxes
        if self.withdraw():
            return
        # The request has left this node, or its handler has started. Only the receiver can end it now.
        if self.link is not None:
            self.link.send_always(Notice(pack_cancel(self.number, self.address.to), _REQUEST_LANE))
        elif self.inbox is not None and self.inbox.holder is not None:
            self.inbox.holder.give_up(None, 0, self)

    def lose(self, why: str, *, never_sent: bool) -> None:
        """Fail the call because its node is down."""
        if self.link is not None:
            self.link.waiting.pop(self.number, None)
        self.fail(self.node_down(why, "no" if never_sent else "maybe"))


class Question(Call):
    """An internal request from the runtime to a peer. ``answered`` is called with its outcome.

    It is not reported as a dead letter when the session ends.
    """

    __slots__ = ()
    is_notice = True

    def __init__(
        self, loop: AbstractEventLoop, address: Address, handler: str, answered: Callable[[Outcome], object]
    ) -> None:
        super().__init__(loop, address, handler)
        # Not ``self``: a reference cycle would keep the body until the next garbage collection.
        self.add_done_callback(lambda done: answered(cast("Question", done).outcome))

    def send(self, link: Link, number: int, body: bytes) -> None:
        """Queue the packed call with this number, even if the outbox is full."""
        self.link = link
        self.number = number
        self.body = body
        link.waiting[number] = self
        link.send_always(self)
