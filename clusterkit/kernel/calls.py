"""Calls that wait: each ends once, in a value, a typed error, or at its deadline.

A call to another node waits in the ``waiting`` of that node's link, under its
number, so that only the peer that was asked can answer it. All wait in one
`Deadlines`, under one timer.

An answer goes into the session that asked, never into the one that is open by then: its caller
has got `NodeDown`, and in a new run of the peer the number may mean another call.
"""

import asyncio
from asyncio import AbstractEventLoop
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Generic, TypeVar, cast

from clusterkit.core.identity import NodeId
from clusterkit.errors import (
    CallCycle,
    CallError,
    CallTimeout,
    ClusterError,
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

T = TypeVar("T")
Outcome = tuple[bool, bool, Any]

_REQUEST_LANE, _NEW = int(Lane.REQUEST), int(Fate.NEW)
_TICK = 0.01  # seconds; a timeout may come this much late
_FEW_SLOTS = 64  # before the first search for empty ones
_NEVER = float("inf")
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


class Deadlines(Generic[T]):
    """Things with a deadline, found when it has passed, at most one ``tick`` late (seconds).

    Most calls end long before their deadline, so a timer object for each would be waste. Deadlines in the same tick share
    a slot: adding and discarding cost one dict operation each, and a small heap gives the next slot.

    >>> deadlines = Deadlines[str](tick=0.01)
    >>> slot = deadlines.add("a", 1.0)
    >>> deadlines.due(0.99), deadlines.due(1.02)
    ([], ['a'])
    """

    def __init__(self, tick: float, opened: Callable[[], object] = lambda: None) -> None:
        self._opened = opened  # called with each new slot
        self._per_second = 1.0 / tick
        self._slots: dict[int, dict[T, None]] = {}
        self._order: list[int] = []
        self._sweep_at = _FEW_SLOTS

    def add(self, thing: T, deadline: float) -> dict[T, None]:
        """Add a thing; return its slot, from which ``pop(thing, None)`` discards it."""
        number = int(deadline * self._per_second) + 1
        slot = self._slots.get(number)
        if slot is None:
            if len(self._slots) >= self._sweep_at:
                self._drop_empty()
            slot = self._slots[number] = {}
            heappush(self._order, number)
            self._opened()
        slot[thing] = None
        return slot

    def _drop_empty(self) -> None:
        """Free the slots whose things were discarded: with a long timeout they would pile up until it is over."""
        self._slots = {number: slot for number, slot in self._slots.items() if slot}
        self._order = sorted(self._slots)
        self._sweep_at = 2 * len(self._slots) + _FEW_SLOTS

    @property
    def next_at(self) -> float | None:
        """When to look for due things next; None when there can be none."""
        return self._order[0] / self._per_second if self._order else None

    def due(self, now: float) -> list[T]:
        """Take out everything whose deadline has passed, in the order of ticks."""
        things: list[T] = []
        while self._order and self._order[0] / self._per_second <= now:
            things.extend(self._slots.pop(heappop(self._order)))
        return things


class Waiting:
    """The deadlines of all calls of one node."""

    def __init__(self, me: NodeId, loop: AbstractEventLoop) -> None:
        self._me = me
        self._loop = loop
        self._deadlines = Deadlines[Call](_TICK, self._arm)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = _NEVER
        self.add = self._deadlines.add
        """End a call at its deadline, if nothing ends it sooner: it discards itself from the slot that this returns."""

    def _arm(self) -> None:
        at = self._deadlines.next_at
        if self._timer is not None:
            if at == self._timer_at:
                return
            self._timer.cancel()
            self._timer = None
        self._timer_at = _NEVER if at is None else at
        if at is not None:
            self._timer = self._loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        for call in self._deadlines.due(self._loop.time()):
            if not call.is_done:
                call.fail(self._expired(call))
        self._arm()

    def _expired(self, call: Call) -> CallTimeout:
        return CallTimeout(
            f"no answer in time from {call.address} to {call.handler!r}",
            node=call.link.peer if call.link is not None else self._me,
            target=call.target,
            executed="no" if call.withdraw() else "maybe",
        )

    def close(self, error: ClusterError) -> None:
        """End all calls with an error."""
        for call in self._deadlines.due(_NEVER):
            call.fail(error)
        self._arm()
