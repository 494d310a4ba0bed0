"""Calls that wait: each ends once, in a value, a typed error, or at its deadline.

A call to another node waits in the ``waiting`` of that node's link, under its
number, so that only the peer that was asked can answer it. All wait in one
`Deadlines`, under one timer.

An answer goes into the session that asked, never into the one that is open by then: its caller
has got `NodeDown`, and in a new run of the peer the number may mean another call.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Any, cast

from clusterkit.core.identity import NodeId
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
from clusterkit.kernel.address import Address
from clusterkit.kernel.mailbox import Inbox
from clusterkit.kernel.request import Request
from clusterkit.kernel.waiter import Waiter
from clusterkit.transport.link import Link
from clusterkit.wire.messages import Code, pack_cancel
from clusterkit.wire.session import Fate, Lane, Notice, Outgoing

Outcome = tuple[bool, bool, Any]

_REQUEST_LANE, _NEW = int(Lane.REQUEST), int(Fate.NEW)
_NO_SLOT: dict[Any, None] = {}  # of a call without a deadline yet
_REFUSALS: dict[str, type[CallError]] = {
    Code.NO_SERVER: NoSuchServer,
    Code.NO_METHOD: NoSuchMethod,
    Code.SERVER_DOWN: ServerDown,
    Code.MAILBOX_FULL: MailboxFull,
    Code.FORBIDDEN: NoSuchServer,
}


class Call(Outgoing, Waiter):
    """One call: the message to the other node, and what its caller awaits.

    ``outcome`` is ``(packed, ok, value or error)`` when it ``is_done``. A call on this node is never put into a session.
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
    # Set where they mean something, for this is made for each call. To another node:
    number: int
    # And on this node:
    inbox: Inbox | None  # the mailbox that took its request
    request: Request
    started: bool  # its handler has begun

    def __init__(
        self, loop: AbstractEventLoop, address: Address, handler: str, chain: tuple[str, ...] | None = None
    ) -> None:
        self._loop = loop
        self.is_done = False
        self._step = None
        self.address = address
        self.handler = handler
        self.chain = chain
        self.link: Link | None = None
        self.slot = _NO_SLOT
        self.lane = _REQUEST_LANE
        self.by_name = not address.pinned
        self.fate = _NEW

    @property
    def target(self) -> str:
        """Server and handler, for errors."""
        return f"{self.address.to}.{self.handler}"

    def finish(self, outcome: Outcome) -> None:
        """End the call, unless it has ended."""
        self.slot.pop(self, None)
        if not self.is_done:
            self.outcome = outcome
            self.wake()

    def fail(self, error: BaseException) -> None:
        """End the call with an error."""
        self.finish((False, False, error))

    def refusal(self, code: str, text: str, node: NodeId, *, maybe: bool) -> Exception:
        """Make the error for a code of the other side."""
        if code == Code.BAD_ARGUMENTS:
            error = TypeError(text)
            vars(error)["executed"] = "maybe" if maybe else "no"  # as `CallError` says it
            return error
        if code == Code.CYCLE:
            return CallCycle(text, node=node, target=self.target, chain=self.chain or ())
        if code == Code.LEAVING:
            return NodeDown(text, node=node, target=self.target, reason="leaving")
        kind = _REFUSALS.get(code, ServerDown)
        return kind(text, node=node, target=self.target, executed="maybe" if maybe else "no")

    def node_down(self, why: str, executed: Executed) -> NodeDown:
        """Make the error for a node that is gone."""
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
            self.fail(CallTimeout(text, node=node, target=self.target, executed="no" if self.withdraw() else "maybe"))

    def withdraw(self) -> bool:
        """Take the request back. True if no handler can have run."""
        if self.link is None:
            if self.inbox is not None and not self.started:
                self.inbox.remove(self.request)
            return not self.started
        self.link.waiting.pop(self.number, None)
        return self.fate == _NEW or self.link.withdraw(self)

    def give_up(self) -> None:
        """Take the request back because its caller gave up, also from the other node or a cancellable handler."""
        self.slot.pop(self, None)
        self.is_done = True
        if self.withdraw():
            return
        if self.link is not None:
            self.link.send_always(Notice(pack_cancel(self.number, self.address.to), _REQUEST_LANE))
        elif self.inbox is not None and self.inbox.holder is not None:
            self.inbox.holder.give_up(None, 0, self)

    def lose(self, why: str, *, never_sent: bool) -> None:
        """End the call because its node is gone."""
        if self.link is not None:
            self.link.waiting.pop(self.number, None)
        self.fail(self.node_down(why, "no" if never_sent else "maybe"))


class Question(Call):
    """A question of the runtime to a peer; ``answered`` is called with its outcome.

    It is not reported as lost when the session ends.
    """

    __slots__ = ()
    is_notice = True

    def __init__(
        self, loop: AbstractEventLoop, address: Address, handler: str, answered: Callable[[Outcome], object]
    ) -> None:
        super().__init__(loop, address, handler)
        # Not ``self``: a reference cycle would keep the body until the next garbage collection.
        self.add_done_callback(lambda done: answered(cast("Question", done).outcome))
