"""Flow control between nodes: senders learn which messages a full mailbox refused, or wait until it has room.

A sender asks once, behind its first casts and infos to a server, whether its mailbox blocks, and
goes on for 64 KiB; then it waits for the answer, some seconds at the most. If the mailbox does not
block, the sender goes on within its outbox. If it does, no more than two *windows* of messages
are under way to it from then on, each followed by a question that is answered when there is
room: so a flood stays with its sender. Windows are as large as what the server handles in about a tenth
of a second: messages of others wait behind them, and have deadlines. Refused messages are counted, and reported
to the sender once a turn (REFUSED); the next cast to it raises `MailboxFull`.

While the link is not open the outbox alone bounds what is sent.

Why not a credit for each message: each pair of node and server would need an account on both sides that
survives breaks and restarts exactly, and a credit that is lost stops a sender. Why not hold the connection: one
slow actor would stop all traffic between two nodes, probes of the failure detector included.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable
from math import inf
from typing import Protocol

from clusterkit.errors import MailboxFull
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Outcome, Question
from clusterkit.kernel.events import Refused
from clusterkit.kernel.router import Router
from clusterkit.kernel.telemetry import REFUSED
from clusterkit.transport.link import Link
from clusterkit.wire.messages import Code, pack_call, pack_refused, pack_reply
from clusterkit.wire.payload import PayloadError, decode, encode
from clusterkit.wire.session import Lane, Notice

ROOM = "clusterkit.room"  # the receiver of both questions
WINDOW = 128 << 10  # bytes between two questions to a mailbox that blocks, at the most
LEAST_WINDOW = 2 << 10  # to one that is slow
_FIRST = 16 << 10  # before the first question
_UNSURE = 64 << 10  # that go while the answer to it is awaited
_AGAIN = 7 * WINDOW  # before the second question, if it does not: the sender waits, and hears what was refused
_SELDOM = 32 * WINDOW  # from then on: another actor may have its name by now
MESSAGE_COST = 256  # bytes that a message counts beside its own
_MOST_OPEN = 2
_BACKLOG = 0.1  # seconds that a window may wait for room, beside its way there and back
_MOST_FLOWS = 4_096  # actors of one peer with a count
_MOST_REFUSED = 1_024
_NO, _YES = b"\xc2", b"\xc3"  # false and true, packed
_PATIENCE = 5.0  # seconds that senders wait to hear whether a mailbox blocks
_FOREVER = 1e9  # seconds: the question has no deadline of its own
_REPLY_LANE, _REQUEST_LANE = int(Lane.REPLY), int(Lane.REQUEST)


class Flow:
    """The casts and infos on their way to one actor of a peer."""

    __slots__ = ("_is_sure", "_pace", "_trip", "blocks", "cost", "is_held", "line", "open", "unsure_until", "window")

    def __init__(self) -> None:
        self.cost = 0  # bytes since the last question
        self.window = _FIRST  # bytes before the next one
        self.blocks: bool | None = None  # whether its mailbox does; None: that is not known
        self.open = 0  # windows on their way
        self.is_held = False  # senders have to wait
        self.unsure_until: float | None = None  # until then, if the first question is not answered
        self.line: list[asyncio.Future[None]] = []
        self._pace = _FIRST  # the window, if its mailbox blocks
        self._trip = inf  # seconds of the quickest answer
        self._is_sure = False  # it has said twice that its mailbox does not block

    def keep_pace(self, took: float) -> None:
        """Fit the window to a server whose answer took so many seconds."""
        self._trip = min(self._trip, took)
        waited = took - self._trip
        if waited > _BACKLOG:
            self._pace = max(LEAST_WINDOW, self._pace // 2)
        elif waited < _BACKLOG / 4:
            self._pace = min(WINDOW, self._pace * 2)

    def set_blocks(self, blocks: bool | None, *, is_sure: bool = False) -> None:
        """Note whether the mailbox blocks its senders; None if the question was lost."""
        self.blocks = blocks
        self.unsure_until = None
        self.window = _FIRST if blocks is None else self._pace if blocks else _SELDOM
        if blocks is False and not (is_sure or self._is_sure):
            self.blocks, self.window, self._is_sure = None, _AGAIN, True
        self.look_again()

    def look_again(self) -> None:
        """Wake all waiting senders, in their order, to check again."""
        self.is_held = bool(self.blocks) and self.open >= _MOST_OPEN
        line, self.line = self.line, []
        for waiter in line:
            if not waiter.done():
                waiter.set_result(None)


class Pushback:
    """Flow control of one node, as sender and as receiver."""

    def __init__(self, kernel: Router) -> None:
        self._kernel = kernel
        self._unreported: dict[Link, Counter[tuple[str | int, Code]]] = {}
        self.refused: dict[Link, OrderedDict[str | int, int]] = {}

    # -- the sender's side

    def new_flow(self, link: Link, to: str | int) -> Flow:
        """Begin to count the messages to one actor."""
        if len(link.flows) >= _MOST_FLOWS:
            link.flows.pop(next(iter(link.flows)))
        flow = link.flows[to] = Flow()
        return flow

    async def wait(self, link: Link, address: Address, handler: str, deadline: float) -> None:
        """Wait until the server has room for more, or the link is not open; raises `MailboxFull` at the deadline."""
        while link.open and (flow := link.flows.get(address.to)) is not None and flow.is_held:
            waiter = self._kernel.loop.create_future()
            flow.line.append(waiter)
            patience = deadline if flow.unsure_until is None else min(deadline, flow.unsure_until)
            try:
                async with asyncio.timeout_at(patience):
                    await waiter
            except TimeoutError:
                if patience < deadline:
                    flow.set_blocks(False, is_sure=True)  # until it says otherwise
                    return
                why = "has had no room for more" if flow.blocks else "has not said whether it has room"
                text = f"{address} {why} since two windows of messages to it"
                raise MailboxFull(text, node=link.peer, target=f"{address.to}.{handler}") from None

    def filled(self, link: Link, flow: Flow, address: Address) -> None:
        """Ask after a full window whether the mailbox blocks, or, if that is known, whether it has room."""
        flow.cost = 0
        if flow.blocks:
            flow.open += 1
            flow.is_held = flow.open >= _MOST_OPEN
            self._ask(link, flow, address, self._has_room)
        elif flow.blocks is None and flow.window == _UNSURE:
            flow.is_held = True
        else:
            if flow.blocks is None:
                flow.window = _UNSURE
                flow.unsure_until = self._kernel.loop.time() + _PATIENCE
            self._ask(link, flow, address, self._has_said)

    def _ask(self, link: Link, flow: Flow, address: Address, answered: Callable[[Flow, Outcome], None]) -> None:
        loop, asked = self._kernel.loop, self._kernel.loop.time()

        def came(outcome: Outcome) -> None:
            flow.keep_pace(loop.time() - asked)
            answered(flow, outcome)

        question = Question(loop, Address(address.node, ROOM), str(address.to), came)
        question.link = link
        question.number = self._kernel.new_number()
        question.body = pack_call(question.number, ROOM, "", _FOREVER, encode([address.to, bool(flow.blocks)]), None)
        link.waiting[question.number] = question
        link.send_always(question)

    @staticmethod
    def _has_said(flow: Flow, outcome: Outcome) -> None:
        flow.set_blocks(outcome[2] == _YES if outcome[1] else None)

    @staticmethod
    def _has_room(flow: Flow, outcome: Outcome) -> None:
        flow.open -= 1
        flow.set_blocks(outcome[2] == _YES if outcome[1] else None)

    def look_again(self, link: Link) -> None:
        """Wake all senders that wait for a peer: the link is not open any more."""
        for flow in link.flows.values():
            flow.look_again()

    def note_refused(self, link: Link, to: str | int, code: str, count: int) -> None:
        """Report messages of this node that the peer refused (REFUSED)."""
        kernel = self._kernel
        kernel.counters["refused_there"] += count
        kernel.events.notify(Refused(link.peer, to, code, count))
        kernel.telemetry.tell(REFUSED, {"count": count}, {"node": str(link.peer), "server": str(to), "reason": code})
        if code == Code.MAILBOX_FULL:
            refused = self.refused.setdefault(link, OrderedDict())
            refused[to] = refused.get(to, 0) + count
            if len(refused) > _MOST_REFUSED:
                refused.popitem(last=False)

    def check(self, link: Link, address: Address, handler: str) -> None:
        """Raise `MailboxFull` if earlier messages to this actor were refused, once for all of them."""
        refused = self.refused.get(link)
        if refused and (count := refused.pop(address.to, 0)):
            if not refused:
                del self.refused[link]
            lost = f"{count} message{'s' if count > 1 else ''} before this one"
            text = f"the mailbox of {address} was full: {lost} did not get in, and this one was not sent"
            raise MailboxFull(text, node=link.peer, target=f"{address.to}.{handler}")

    # -- the receiver's side

    def asked(self, link: Link, number: int, args: bytes) -> None:
        """Answer whether a mailbox blocks; the question for room is answered when there is room."""
        to, waits = _question_of(args)
        inbox, session = self._kernel.find(to), link.session

        def answer(*, blocks: bool) -> None:
            if link.session is session:  # else the sender does not wait any more
                link.send_always(Notice(pack_reply(number, _YES if blocks else _NO), _REPLY_LANE))

        if inbox is None or inbox.overflow != "block":
            answer(blocks=False)
        elif not waits or inbox.has_room:
            answer(blocks=True)
        else:
            inbox.when_room(lambda: answer(blocks=True))

    def refuse(self, link: Link, to: str | int, code: Code) -> None:
        """Count a refused message of the peer. REFUSED is sent at the end of this turn of the event loop."""
        if not self._unreported:
            self._kernel.loop.call_soon(self._report)
        self._unreported.setdefault(link, Counter())[to, code] += 1

    def _report(self) -> None:
        unreported, self._unreported = self._unreported, {}
        for link, counts in unreported.items():
            if link.parting:
                continue  # it gets a goodbye, and needs no more reports
            for (to, code), count in counts.items():
                link.send_always(Notice(pack_refused(to, code, count), _REQUEST_LANE))

    def forget(self, link: Link) -> None:
        """Forget the peer's session."""
        self.look_again(link)
        link.flows.clear()
        self.refused.pop(link, None)
        self._unreported.pop(link, None)


class FlowRouter(Router, Protocol):
    """A kernel with flow control, for the parts that report refused messages."""

    pushback: Pushback


def _question_of(args: bytes) -> tuple[str | int, bool]:
    """Return the actor that a question is about, "" if it is invalid, and whether it asks for room."""
    try:
        to, waits = decode(args)
    except (PayloadError, TypeError, ValueError):
        return "", False
    return (to if isinstance(to, str | int) else ""), waits is True
