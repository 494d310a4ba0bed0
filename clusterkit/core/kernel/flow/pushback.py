"""The sending side of flow control: senders learn which messages a full mailbox refused, or wait until it has room.

After its first casts and info messages to an actor, a sender asks once whether the mailbox blocks. It may send another
64 KiB, and then waits for the reply, for a few seconds at most. If the mailbox does not block, only the outbox limits
the sender. If it does block, at most two *windows* of messages are in flight to it from then on. Each window is
followed by a request that is answered when there is room, so a flood waits at its sender. A window is sized to what the
actor handles in about a tenth of a second, because other senders' messages queue behind it and have deadlines.
Senders wait in line. A sender that has used half its time also asks for a *step*, which lets the first in line through.
A mailbox that is closing grants no room, so its windows stay in flight and the senders that wait get `ServerDown`.
If a supervisor is about to restart the actor, its successor answers the requests for room.

Refused messages are counted and reported to the sender once per loop iteration (REFUSED). The sender's next cast to
that actor then raises `MailboxFull`. A rejecting mailbox stops its senders first
(`clusterkit.core.kernel.flow.receiver`). While the link is not open, senders do not wait for a window, until they are
one outbox ahead of the mailbox. `clusterkit.core.kernel.admission` has the law that all of this serves.

Two alternatives were rejected. A credit per message would need an account for each pair of node and actor, kept exact
on both sides across disconnections and restarts, and a lost credit would stall a sender. Pausing the connection would
let one slow actor stop all traffic between two nodes, including the failure detector's probes.
"""

from collections import OrderedDict
from collections.abc import Callable

from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.admission import Load, may_queue_offline
from clusterkit.core.kernel.calls import Call, Outcome, Question
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.events import Refused
from clusterkit.core.kernel.flow.receiver import BYTES, ROOM, STEP, YES, parse_request
from clusterkit.core.kernel.flow.windows import MailboxKind, Windows
from clusterkit.core.kernel.mailbox import advice_for
from clusterkit.core.kernel.telemetry import REFUSED
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.senders import Room, Senders
from clusterkit.core.values.payload import encode
from clusterkit.core.wire.messages import Code, pack_call, pack_reply
from clusterkit.core.wire.outgoing import Lane, Notice, Outgoing
from clusterkit.errors import LinkFull, MailboxFull, ServerDown

MESSAGE_COST = 256  # bytes counted per message in addition to its size
_MAX_FLOWS = 4_096  # actors per peer whose flows are tracked
_MAX_REFUSED = 1_024
_FOREVER = 1e9  # seconds; the request has no deadline of its own


class RoomRequest(Question):
    """A request to `ROOM`. It stays unanswered while its peer is down, so a network split lets no sender get ahead."""

    __slots__ = ()


class Flow(Windows):
    """The windows to one remote actor, and the senders that wait for them."""

    __slots__ = ("_link", "denials", "denied", "has_exited", "is_stepping", "line", "unqueued")

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._link = link
        self.denied = 0  # windows in flight that were granted no room
        self.denials = 0  # all such answers so far
        self.is_stepping = False  # `STEP` is unanswered
        self.has_exited = False  # a message to its serial number was refused, so it is gone
        self.line = Senders[int]()  # the senders that wait for the actor, with the costs of their messages
        self.unqueued: set[Outgoing] = set()  # the casts that are past that line, and wait for the outbox

    def wake(self, before: MailboxKind) -> None:
        """Wake the waiting senders after the mailbox has answered. ``before`` is the flow's state before the answer."""
        if before is self.state is MailboxKind.BLOCKS and not self.unqueued:
            self.let_in(self.room)
        elif self.line:
            self.look_again()

    def let_in(self, room: int) -> None:
        """Let the first waiting senders through, until their messages have used up ``room`` bytes."""

        def fits(cost: int) -> bool:
            nonlocal room
            has_room = room > 0
            room -= cost
            return has_room

        self.line.let_in(fits)

    def look_again(self) -> None:
        """Wake all waiting casts in their order, so that each checks again whether it may be sent.

        This includes the casts that have left this flow's line and are waiting for room in the outbox.
        """
        if self.unqueued:
            self._link.recall(self.unqueued)
            self.unqueued.clear()
        self.line.turn_away()


class Pushback:
    """All that one node knows about the mailboxes that it sends to."""

    def __init__(self, endpoint: KernelEndpoint) -> None:
        self._endpoint = endpoint
        self.refused: dict[Link, OrderedDict[str | int, int]] = {}  # how many of our messages each actor refused
        self.full: set[tuple[Link, str | int]] = set()  # the rejecting mailboxes that have no room for casts
        self._overfull: dict[tuple[Link, str | int], float | None] = {}
        """The full mailboxes that are also beyond their bytes, each with the start of its peer's first outage."""

    def new_flow(self, link: Link, to: str | int) -> Flow:
        """Begin to count the messages to one actor."""
        if len(link.flows) >= _MAX_FLOWS:
            link.flows.pop(next(iter(link.flows)))
        flow = link.flows[to] = Flow(link)
        return flow

    async def send_when_room(
        self, link: Link, message: Outgoing, address: Address, handler: str, deadline: float
    ) -> None:
        """Queue a message once the actor's mailbox, and then the outbox, has room."""
        cost = len(message.body) + MESSAGE_COST
        is_queued = False

        # Wait for the mailbox, and then for the outbox. `Flow.look_again` may send the message back to the start.
        while not is_queued:
            has_turn = await self._wait(link, address, handler, cost, deadline)
            if self._is_overfull(link, address.to):
                raise self._no_room(link, address, handler)
            flow: Flow = link.flows.get(address.to) or self.new_flow(link, address.to)
            flow.unqueued.add(message)
            try:
                is_queued = await self._queue(link, message, address, handler, deadline)
            finally:
                flow.unqueued.discard(message)

        # Count the message in the current window. If the windows are used up and it had no grant, it is beyond them.
        flow = link.flows.get(address.to) or self.new_flow(link, address.to)  # the session may have ended
        if not flow.is_held:
            flow.cost += cost
            if flow.cost >= flow.window:
                self.filled(link, flow, address)
        elif not has_turn:
            flow.beyond = Load(flow.beyond.messages + 1, flow.beyond.size + len(message.body))

        # While the windows are used up, the casts that wait for the outbox must wait for the mailbox again.
        if flow.is_held and flow.unqueued and link.open:
            flow.look_again()

    async def wait_for_room(self, link: Link, call: Call, address: Address, handler: str, deadline: float) -> None:
        """Queue a call once the full outbox has room."""
        while not await self._queue(link, call, address, handler, deadline):
            if link.down:
                raise call.node_down(link.why, "no")
        link.waiting[call.number] = call

    async def _queue(self, link: Link, message: Outgoing, address: Address, handler: str, deadline: float) -> bool:
        """Wait for room in the outbox, queue ``message``, and return True. Raises `LinkFull` at the deadline.

        Return False if the message was not queued, and the sender must check again whether it may be sent.

        Casts and info messages do not wait for an unreachable peer. Calls do wait, because they fail, and free their
        room, when the ring declares the peer down.
        """
        is_hopeless = link.out_of_reach and not isinstance(message, Call)
        room = await link.send_when_room(message, 0.0 if is_hopeless else deadline)
        if room is Room.FULL:
            raise _full(link, address, handler)
        if room is Room.CHANGED:
            self._check_link(address, handler)
        return room is Room.TAKEN

    def _check_link(self, address: Address, handler: str) -> None:
        """Raise `NodeDown` if the link is closing, or the address belongs to an earlier incarnation."""
        assert address.node is not None
        self._endpoint.link_to(address, address.node, handler)

    async def _wait(self, link: Link, address: Address, handler: str, cost: int, deadline: float) -> bool:
        """Wait until a message may be sent. Raises a `CallError` at the deadline, or if the actor or its link ends.

        Returns True if the actor has granted room or a step to this message, and False if no grant was needed.
        """
        loop = self._endpoint.loop
        target = f"{address.to}.{handler}"
        step_at = (loop.time() + deadline) / 2  # not earlier, because steps slow the draining of a backlog

        while (flow := link.flows.get(address.to)) is not None and flow.is_held:
            # Without a connection no grant can come, so a limited number of casts may enter the outbox.
            outbox = self._endpoint.outbox
            is_down = link.out_of_reach
            if not link.open and may_queue_offline(flow.beyond, flow.confirmed, outbox, is_down=is_down):
                break
            if is_down:
                deadline = 0.0

            if flow.denied:  # another actor may have taken the name since
                flow.denied -= 1
                self._ask(link, flow, address, is_for_room=True)
            denials = flow.denials
            wake_at = min(deadline, flow.unsure_until)
            timer = loop.call_at(step_at, self._ask_step, link, flow, address)
            try:
                room = await flow.line.wait(cost, wake_at)
            finally:
                timer.cancel()

            if room is Room.TAKEN:
                return True
            if flow.denials != denials:
                text = f"{address} is stopping or has stopped, so this message was not sent"
                raise ServerDown(text, node=link.peer, target=target)
            if room is Room.CHANGED:
                self._check_link(address, handler)
            elif wake_at < deadline:  # the mailbox has not said in time whether it blocks
                flow.overdue()
                if flow.line:
                    flow.look_again()
            elif not link.open:
                text = f"node {link.peer.name} cannot be reached ({link.why}), and an outbox of casts is under way"
                raise LinkFull(f"{text}: {address}, {handler!r}", node=link.peer, target=target)
            else:
                blocks = flow.state is MailboxKind.BLOCKS
                why = "has had no room for more messages" if blocks else "has not reported whether it has room"
                text = f"{address} {why}, and two windows of messages are already in flight to it"
                raise MailboxFull(text, node=link.peer, target=target)
        return False

    def _ask_step(self, link: Link, flow: Flow, address: Address) -> None:
        """Ask the mailbox for a step, which is permission for the first waiting sender to send one message.

        The request is repeated while senders are waiting.
        """

        def came(outcome: Outcome) -> None:
            flow.is_stepping = False
            _, is_answer, _ = outcome
            if is_answer and not flow.denied:
                flow.let_in(0 if flow.unqueued else 1)  # nobody overtakes a cast that may be sent back to the line
                self._ask_step(link, flow, address)

        if flow.line and flow.state is MailboxKind.BLOCKS and not (flow.is_stepping or link.parting):
            flow.is_stepping = True
            self._request(link, address, came, is_for_room=True, kind=STEP)

    def filled(self, link: Link, flow: Flow, address: Address) -> None:
        """After a full window, ask whether the mailbox blocks. If it is known to block, ask for room instead."""
        if flow.filled(self._endpoint.loop.time()):
            self._ask(link, flow, address, is_for_room=flow.state is MailboxKind.BLOCKS)

    def _ask(self, link: Link, flow: Flow, address: Address, *, is_for_room: bool) -> None:
        loop = self._endpoint.loop
        asked_at = loop.time()
        beyond = flow.beyond

        def came(outcome: Outcome) -> None:
            _, is_answer, value = outcome
            if is_for_room and isinstance(value, ServerDown):
                flow.denied += 1
                flow.denials += 1
                flow.line.turn_away()
                return
            if is_for_room:
                flow.got_room(beyond)
            before = flow.state
            blocks = value == YES if is_answer else None
            flow.answered(blocks, loop.time() - asked_at)
            flow.wake(before)

        self._request(link, address, came, is_for_room=is_for_room)

    def _request(
        self, link: Link, address: Address, answered: Callable[[Outcome], object], *, is_for_room: bool, kind: str = ""
    ) -> None:
        """Ask whether an actor's mailbox blocks. With ``is_for_room``, the answer comes when it has room."""
        number = self._endpoint.new_number()
        body = pack_call(number, ROOM, kind, _FOREVER, encode([address.to, is_for_room]), None)
        request = RoomRequest(self._endpoint.loop, Address(address.node, ROOM), str(address.to), answered)
        request.send(link, number, body)

    def opened(self, link: Link) -> None:
        """Ask for room in each mailbox for which casts were queued while ``link`` was not open.

        Each request is sent after those casts.
        """
        for to, flow in link.flows.items():
            if flow.reconnected():
                self._ask(link, flow, Address(link.peer, to), is_for_room=True)

    def look_again(self, link: Link) -> None:
        """Wake all senders that wait for a peer: the link is not open any more, or the peer is down."""
        for flow in link.flows.values():
            flow.line.turn_away()

    def note_refused(self, link: Link, to: str | int, code: str, count: int) -> None:
        """Report messages of this node that the peer refused (REFUSED)."""
        endpoint = self._endpoint
        endpoint.counters["refused_there"] += count
        endpoint.events.notify(Refused(link.peer, to, code, count))
        endpoint.telemetry.tell(REFUSED, {"count": count}, {"node": str(link.peer), "server": str(to), "reason": code})
        if code in (Code.NO_SERVER, Code.SERVER_DOWN) and isinstance(to, int) and to in link.flows:
            link.flows[to].has_exited = True
        if code == Code.MAILBOX_FULL:
            refused = self.refused.setdefault(link, OrderedDict())
            refused[to] = refused.get(to, 0) + count
            if len(refused) > _MAX_REFUSED:
                refused.popitem(last=False)

    def note_full(self, link: Link, number: int, args: bytes, kind: str) -> None:
        """Handle `FULL`: send no casts to that actor until it has room."""
        to, _ = parse_request(args)
        link.send_always(Notice(pack_reply(number, encode(None)), Lane.REPLY))
        if link.parting:
            return
        if (link, to) not in self.full:
            self.full.add((link, to))
            self._request(link, Address(link.peer, to), lambda _: self._release(link, to), is_for_room=True)
        if kind == BYTES:
            self._overfull.setdefault((link, to), None)
            if to in link.flows:
                link.flows[to].look_again()

    def _release(self, link: Link, to: str | int) -> None:
        self.full.discard((link, to))
        self._overfull.pop((link, to), None)

    def _is_overfull(self, link: Link, to: str | int) -> bool:
        """Return whether casts must fail because a rejecting mailbox is beyond its bytes.

        During the first outage of the mailbox's node they do not fail, so that they can be queued for a restart.
        """
        if (link, to) not in self._overfull:
            return False
        if not link.out_of_reach:
            return True
        outage = self._overfull[link, to] = self._overfull[link, to] or link.heard_at
        return outage != link.heard_at

    def _no_room(self, link: Link, address: Address, handler: str) -> MailboxFull:
        """Count and return the error for a cast to a rejecting mailbox that has reported that it is full."""
        self._endpoint.counters["mailbox_full"] += 1
        text = f"the mailbox of {address} is full, so this message was not sent{advice_for(address.to)}"
        return MailboxFull(text, node=link.peer, target=f"{address.to}.{handler}")

    def check_refused(self, link: Link, address: Address, handler: str) -> None:
        """Raise `MailboxFull` once if earlier messages to this actor were refused."""
        refused = self.refused.get(link)
        if refused and (count := refused.pop(address.to, 0)):
            if not refused:
                del self.refused[link]
            lost = f"{count} message{'s' if count > 1 else ''} before this one"
            text = f"the mailbox of {address} was full: it refused {lost}, and this one was not sent"
            text += advice_for(address.to)
            raise MailboxFull(text, node=link.peer, target=f"{address.to}.{handler}")

    def check_room(self, link: Link, address: Address, handler: str) -> None:
        """Raise `MailboxFull` if an actor has no room. While the link is not open, only a lack of bytes counts."""
        if (link.open and (link, address.to) in self.full) or self._is_overfull(link, address.to):
            raise self._no_room(link, address, handler)

    def forget(self, link: Link) -> None:
        """Forget the peer's session."""
        self.look_again(link)
        link.flows.clear()
        self.refused.pop(link, None)
        for to in [to for other, to in self.full if other is link]:
            self._release(link, to)


def _full(link: Link, address: Address, handler: str) -> LinkFull:
    name, held = link.peer.name, f"{len(link.session)} messages, {link.session.size} bytes"
    text = f"the outbox to {name} stayed full ({held}): {address}, {handler!r}"
    if link.out_of_reach:
        text = (
            f"node {name} cannot be reached ({link.why}), and the outbox to it is full ({held}): {address}, {handler!r}"
        )
    return LinkFull(text, node=link.peer, target=f"{address.to}.{handler}")
