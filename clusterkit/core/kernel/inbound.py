"""Delivers messages from other nodes to a mailbox, or to the call that waits for them.

Rules:

- A reply is accepted only from the peer that was called.
- A client can reach only the command server and the gateway.
- A malformed message closes the connection. An undecodable payload fails only its own call.
"""

import json
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import msgpack

from clusterkit.base.foreign_errors import add_note
from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import missing
from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.deadlocks import WAITERS, WAITING, DeadlockDetector
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.core.kernel.exceptions import as_inner_call, pack_text, unpack_exception
from clusterkit.core.kernel.flow.pushback import Pushback, RoomRequest
from clusterkit.core.kernel.flow.receiver import FULL, ROOM, FlowReceiver
from clusterkit.core.kernel.flow.untaken import UNTAKEN, Untaken
from clusterkit.core.kernel.large.receiver import PIECES, WIDE, LargeReceiver
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.monitors import Monitors
from clusterkit.core.kernel.request import CALL, CAST, INFO, LargeRequest, Request
from clusterkit.core.kernel.starting import RESTARTED, Starting
from clusterkit.core.kernel.telemetry import LINK_DOWN, LINK_UP
from clusterkit.core.kernel.turns import cycle_text
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import PayloadError, decode
from clusterkit.core.values.segments import PACKED
from clusterkit.core.wire.channel import Reason
from clusterkit.core.wire.messages import HEADERS, Code, Op, check, pack_error
from clusterkit.core.wire.outgoing import Fate, Lane, Notice, Outgoing
from clusterkit.core.wire.proof import Role
from clusterkit.errors import ClusterError, Executed, JoinError, MessageTooLarge, ProtocolError
from clusterkit.hooks import header_problem
from clusterkit.runtime import clock
from clusterkit.runtime.waiter import Waiter, resume

COMMAND_SERVER = "clusterkit.command"  # the only actor that a client can reach
GATEWAY = "clusterkit.gateway"  # one of the `Inbound.handlers`: it answers `clusterkit.connect`
_KERNEL_SERVICES = (ROOM, FULL, UNTAKEN, PIECES, WIDE)  # services that kernels offer to each other
_NODE, _CLIENT = Role.NODE, Role.CLIENT  # looking up an enum member costs 100 ns
_REPLY, _ERROR, _CANCEL = int(Op.REPLY), int(Op.ERROR), int(Op.CANCEL)
_Make = Callable[..., Request]


class RingObserver(Protocol):
    """The callbacks through which the ring learns about links and peers."""

    def link_needed(self, name: str) -> None:
        """A message is for a node without a link. The ring creates the link if that node is a member."""

    def link_opened(self, link: Link) -> None:
        """A link to a node opened."""

    def ring_message(self, link: Link, payload: bytes) -> None:
        """A membership message arrived. If it is unreadable, it becomes a dead letter."""

    def link_lost(self, link: Link) -> None:
        """A link to a node closed."""

    def unreached(self, dialled: NodeId, error: OSError | ClusterError) -> None:
        """Dialling a member failed."""

    def link_parted(self, link: Link, reason: Reason) -> None:
        """A node said goodbye."""

    def link_refused(self, link: Link, error: JoinError) -> None:
        """A node refused this node."""


class Inbound:
    """The receiving side of a kernel. The links call it with each batch of messages, and when their state changes.

    A reply always goes to its call, if that call still waits. The handling of a call, cast or info from another node
    depends on the state of this node:

    - *Starting* (see ``starting``; it may recur): a message to a program's actor that has not started waits a while.
    - *Running*: a message is refused if its actor is missing or stopping. Otherwise the mailbox's policy decides.
    - *Leaving* (``links.leaving``, which is final): calls are refused, except those to the kernel's own services and to
      ``served_while_leaving``. Casts and infos still enter the mailboxes that are open.
    """

    def __init__(self, endpoint: KernelEndpoint, monitors: Monitors, deadlocks: DeadlockDetector) -> None:
        self.ring: RingObserver | None = None  # the driver of the current run; without one, ring messages are dropped
        self.starting = Starting(endpoint, self._put_waited)  # holds messages for actors that have not started yet
        self.pushback = Pushback(endpoint)  # slows this node's senders down, and tells them of refused casts
        self._flow = FlowReceiver(endpoint, self.starting)  # tells other nodes when a mailbox is full, or has room
        self.untaken = Untaken(endpoint)  # reports the casts and infos that were refused
        self.large = LargeReceiver(endpoint, self.starting)  # assembles the messages that arrive in pieces
        self.handlers: dict[str | int, Callable[[Request, list[Waiter]], object]] = {
            WAITERS: deadlocks.asked,
            WAITING: partial(deadlocks.asked, about=WAITING),
        }
        """Functions that handle remote calls to a name that has no actor.

        Such a function appends the waiters that it wakes to the list. They resume after the whole batch of messages has
        been delivered, and before the replies are written.
        """
        self.served_while_leaving: set[str] = set()
        """The names that other nodes may still call while the actors drain."""
        self.client_lost: Callable[[Link], object] = lambda _: None
        """Called when the connection or the session of a client has ended."""
        self._endpoint = endpoint
        self._monitors = monitors
        self._deadlocks = deadlocks
        self._now = clock()
        self._cancels: dict[str | int, set[int]] = {}  # cancelled call numbers by actor; empty between batches

    # -- messages

    def delivered(self, link: Link, messages: list[Any]) -> None:
        """Deliver a batch of messages, then resume the callers and actors that waited for them.

        Raises `ProtocolError` at the first malformed message.
        """
        woken: list[Waiter] = []
        try:
            self._deliver(link, messages, woken)
            if self._cancels:
                self._cancel(link)
        except BaseException:
            self._cancels.clear()
            for waiter in woken:
                waiter.resume_later()
            raise
        if woken:
            resume(self._endpoint.loop, woken)

    def _deliver(self, link: Link, messages: list[Any], woken: list[Waiter]) -> None:  # noqa: PLR0912 - a hot path
        """Deliver each message, and add the tasks that it wakes to ``woken``.

        `check` validates any message, but is too slow for the three common ones: REPLY, CALL and CAST. Those are
        unpacked on trust, and their types are tested by hand. If anything is wrong, `check` is called after all, to
        raise the `ProtocolError`. If `check` finds nothing, the original error is raised.
        """
        waiting = link.waiting
        now = self._now()
        rest = iter(messages)  # an iterator, because headers consume the message that follows them
        for message in rest:
            try:
                op = message[0]
                if type(op) is not int:
                    check(message)
                if op == _REPLY:
                    _, number, payload = message
                    if type(payload) not in PACKED or type(number) is not int:
                        check(message)
                    call = waiting.pop(number, None)
                    if call is None:  # the call is over, for example because it has timed out or was cancelled
                        self._endpoint.counters["late_replies"] += 1
                    else:
                        call.slot.pop(call, None)
                        if not call.is_done:  # `Call.finish`, inlined, except that the caller resumes after the batch
                            call.is_done = True
                            call.outcome = (True, True, payload)
                            woken.append(call)
                elif op == CALL:
                    self._call(link, message, now, woken)
                elif op == CAST:
                    self._cast(link, message, woken)
                else:
                    check(message)
                    # Headers travel as a CANCEL, directly before their message.
                    if op == _CANCEL and str(message[2]).startswith(HEADERS):
                        self._with_headers(link, message[2], next(rest, None), now, woken)
                    else:
                        self._other(link, message, now, woken)
            except TypeError, ValueError, IndexError, KeyError:
                check(message)
                raise

    def _with_headers(self, link: Link, text: str, message: Any, now: float, woken: list[Waiter]) -> None:
        """Deliver the message that follows headers. Invalid headers are left out."""
        check(message)
        headers = None
        with suppress(ValueError, RecursionError):
            headers = json.loads(text.removeprefix(HEADERS))
        make = partial(_request_with, {} if header_problem(headers) else headers)
        if message[0] == CALL:
            self._call(link, message, now, woken, partial(make, Request))
        elif message[0] == CAST:
            self._cast(link, message, woken, partial(make, Request))
        elif message[0] == Op.LARGE and link.role is _NODE:
            self._large(link, message[1], now, woken, partial(make, LargeRequest))
        else:
            raise ProtocolError("headers must be followed by a call or a cast", proven=True)

    def _call(self, link: Link, message: list[Any], now: float, woken: list[Waiter], make: _Make = Request) -> None:
        """Put a CALL into its actor's mailbox, or refuse it. Raises `TypeError` or `ValueError` if it is malformed."""
        endpoint = self._endpoint

        # The last two fields are optional.
        kwargs: Any = None
        chain: Any = None
        if len(message) == 6:
            _, number, to, handler, ttl, args = message
        elif len(message) == 7:
            _, number, to, handler, ttl, args, kwargs = message
            if kwargs is None:
                raise TypeError(message)
        else:
            _, number, to, handler, ttl, args, kwargs, chain = message
            chain = _read_chain(chain)
        if not (
            type(number) is int
            and type(ttl) is int
            and type(handler) is str
            and type(args) in PACKED
            and (type(to) is str or type(to) is int)
            and (kwargs is None or type(kwargs) in PACKED)
        ):
            raise TypeError(message)

        deadline = now + ttl / 1000
        request = make(CALL, handler, args, kwargs, link.peer, deadline, chain, link)
        request.number = number
        request.session = link.session  # the reply may be sent only in this session
        request.to = to

        # Only four kinds of call need a closer look: to a name without an actor, from a handler (and so perhaps in a
        # deadlock), to a node that is stopping, and from a client.
        inbox = endpoint.find(to)
        if inbox is None or chain is not None or endpoint.links.leaving or link.role is _CLIENT:
            if (refusal := self._refusal(link, to, request, inbox)) is not None:
                self._keep_or_fail(link, to, request, *refusal)
                return
            if inbox is None:
                args = request.args = bytes(args)  # only actors accept segmented payloads
                if (handle := self.handlers.get(to)) is not None:
                    handle(request, woken)
                else:
                    self._asked(to, link, number, handler, args)
                return

        # An idle actor resumes when the whole batch is delivered, so that it handles all its messages in one step.
        if not inbox.arrival.is_done:
            inbox.arrival.is_done = True  # so `put` does not wake it later
            woken.append(inbox.arrival)
        if not (inbox.put(request) or self._put_call_of_burst(link, to, inbox, request, woken)):
            code = Code.SERVER_DOWN if inbox.closing else Code.MAILBOX_FULL
            endpoint.fail(request, code, inbox.refusal_text, maybe=False)

    def _put_call_of_burst(self, link: Link, to: str | int, inbox: Inbox, call: Request, woken: list[Waiter]) -> bool:
        """Try to put a call into a full inbox, whose actor may only have had no chance to run yet."""
        if inbox.overflow == "reject" and (inbox.arrival in woken or inbox.skip_line):
            resume(self._endpoint.loop, woken)
            woken.clear()
            if inbox.skip_line:
                inbox.skip_line()
            if not inbox.arrival.is_done:  # it is idle again, and resumes as in `_call`
                inbox.arrival.is_done = True
                woken.append(inbox.arrival)
        is_taken = inbox.put(call) or (inbox.holder is not None and inbox.holder.is_loading and inbox.put_anyway(call))
        return is_taken or self._put_over_limit(link, to, inbox, call)

    def _keep_or_fail(self, link: Link, to: str | int, request: Request, code: Code, text: str) -> None:
        """Refuse a call, unless it may wait for its actor to start."""
        is_kept = code is Code.NO_SERVER and self.starting.keep(link, to, request)
        if not is_kept:
            self._endpoint.fail(request, code, text, maybe=False)

    def _asked(self, to: str | int, link: Link, number: int, handler: str, args: bytes) -> None:
        """Answer a request from the peer's kernel."""
        if to == ROOM:
            self._flow.asked(link, number, args, handler)
        elif to == FULL:
            self.pushback.note_full(link, number, args, handler)
        elif to in (PIECES, WIDE):
            self.large.asked(link, number, handler, args, is_wide=to == WIDE)
        else:
            self.untaken.asked(link, number)

    def _refusal(self, link: Link, to: str | int, request: Request, inbox: Inbox | None) -> tuple[Code, str] | None:
        """Return the error code and the message with which a call must be refused, or None if the call is allowed."""
        endpoint = self._endpoint
        if link.role is _CLIENT:
            if to != COMMAND_SERVER and not (to == GATEWAY and to in self.handlers):
                return Code.FORBIDDEN, f"a client can reach only {COMMAND_SERVER} and {GATEWAY}, not {to!r}"
        elif to in _KERNEL_SERVICES:
            return None
        elif endpoint.links.leaving and to not in self.served_while_leaving:
            return Code.LEAVING, f"node {endpoint.id.name} is stopping"
        if inbox is None:
            return None if to in self.handlers else (Code.NO_SERVER, missing(to, endpoint.id.name))
        if request.chain is not None and self._deadlocks.is_cycle(inbox, request.handler, request.chain):
            return Code.CYCLE, cycle_text(inbox, request.chain)
        return None

    def _put_over_limit(self, link: Link, to: str | int, inbox: Inbox, request: Request) -> bool:
        """Try to put a request into a full inbox. Returns False if it must be refused."""
        is_call = request.kind == CALL
        # What the peer queued while this node restarted arrives in one burst, and may exceed the limit.
        if not is_call and self.starting.use_backlog(link) and inbox.put_anyway(request):
            return True

        # A rejecting mailbox takes further casts only from a node that can be told to stop sending.
        may_exceed = is_call or inbox.overflow != "reject" or self._flow.stop_sender(link, to, inbox)
        if may_exceed and inbox.put_excess(request, self._endpoint.outbox):
            return True

        if not inbox.closing:
            self._endpoint.mailbox_full(inbox, request)
        return False

    def _other(self, link: Link, message: list[Any], now: float, woken: list[Waiter]) -> None:
        """Deliver a checked message other than a REPLY, a CALL or a CAST. From a client, only INFO and ERROR count."""
        op = message[0]
        if op == INFO:
            self._put(link, message[1], Request(INFO, "info", message[2], None, link.peer, link=link))
        elif op == _ERROR:
            self._error(link, message)
        elif link.role is not _NODE:
            return
        elif op == Op.LARGE:
            self._large(link, message[1], now, woken, LargeRequest)
        elif op == Op.DISCARD:
            self.large.discard(link)
        else:
            self._from_member(link, op, message[1:])

    def _large(self, link: Link, envelope: list[Any], now: float, woken: list[Waiter], make: _Make) -> None:
        """Deliver a message whose payloads came in pieces."""
        message = self.large.complete(link, envelope)
        if message is None:
            self._without_pieces(link, envelope)
        elif message[0] == CALL:
            self._call(link, message, now, woken, make)
        elif message[0] == CAST:
            self._cast(link, message, woken, make)
        elif message[0] == INFO:
            self._put(link, message[1], LargeRequest(INFO, "info", message[2], None, link.peer, link=link))
        else:
            self._deliver(link, [message], woken)

    def _without_pieces(self, link: Link, envelope: list[Any]) -> None:
        """Refuse an envelope that was still queued at the sender when this node ended the session."""
        why = f"the pieces of a large message from {link.peer.name} were lost with their session"
        if envelope[0] == CALL:
            link.send_always(Notice(pack_error(envelope[1], Code.SERVER_DOWN, pack_text(why), maybe=False), Lane.REPLY))
        else:
            self._lose(self._endpoint.id, [_target_of(envelope)], why, "no", "session_ended")

    def _from_member(self, link: Link, op: int, fields: list[Any]) -> None:
        """Handle a message that only nodes may send: membership, cancellations, refusals, monitors and links."""
        monitors, pushback = self._monitors, self.pushback
        match op:
            case Op.RING if self.ring is not None:
                self.ring.ring_message(link, fields[0])
            case Op.CANCEL if fields[1] == RESTARTED:
                self.starting.restarted(link, fields[0])
            case Op.CANCEL:
                # Collect the numbers, so that `_cancel` searches each mailbox only once for the whole batch.
                self._cancels.setdefault(fields[1], set()).add(fields[0])
            case Op.REFUSED:
                pushback.note_refused(link, *fields)
                self.untaken.note_refused(link, *fields)
            case Op.MONITOR | Op.LINK:
                monitors.asked(link, *fields)
            case Op.DEMONITOR:
                monitors.dropped(link, *fields)
            case Op.DOWN:
                monitors.down(link, *fields)
            case Op.EXIT:
                monitors.exit(link, *fields)
            case Op.LINKED:
                monitors.linked(link, *fields)

    def _cancel(self, link: Link) -> None:
        """Remove calls whose callers gave up, or cancel their handlers if these are cancellable."""
        cancels, self._cancels = self._cancels, {}
        for to, numbers in cancels.items():
            if (inbox := self._endpoint.find(to)) is None:
                self.starting.cancel(link, to, numbers)
                continue
            for request in inbox.numbered(link, numbers):
                if inbox.remove(request):
                    numbers.discard(request.number)
                    self._endpoint.counters["cancelled"] += 1
            for number in numbers:
                if inbox.holder is not None:
                    inbox.holder.give_up(link, number, None)

    def _cast(self, link: Link, message: list[Any], woken: list[Waiter], make: _Make = Request) -> None:
        """Deliver a CAST in the way that `_put` describes. Raises as `_call` does if it is malformed."""
        if len(message) == 4:
            _, to, handler, args = message
            kwargs = None
        else:
            _, to, handler, args, kwargs = message
            if type(kwargs) not in PACKED:
                raise TypeError(message)
        if not (type(handler) is str and type(args) in PACKED and (type(to) is str or type(to) is int)):
            raise TypeError(message)

        request = make(CAST, handler, args, kwargs, link.peer, None, None, link)
        inbox = self._endpoint.find(to)
        if inbox is None or link.role is not _NODE:
            self._put(link, to, request)
            return

        # As in `_call`, an idle actor resumes when the whole batch is delivered.
        if not inbox.arrival.is_done:
            inbox.arrival.is_done = True
            woken.append(inbox.arrival)
        if not (inbox.put(request) or self._put_over_limit(link, to, inbox, request)):
            self._refuse(link, to, request, inbox)

    def _put(self, link: Link, to: str | int, request: Request) -> None:
        """Put a cast or an info into its actor's mailbox, or refuse it if the actor is missing or cannot take it.

        While this node is starting, a message for a missing actor may wait in `starting` until the actor has started.
        """
        inbox = self._endpoint.find(to) if link.role is _NODE else None
        if inbox is None:
            is_taken = self.starting.keep(link, to, request)
        else:
            is_taken = inbox.put(request) or self._put_over_limit(link, to, inbox, request)
        if not is_taken:
            self._refuse(link, to, request, inbox)

    def _put_waited(self, link: Link, to: str | int, request: Request) -> None:
        """Deliver a message that has waited for its actor to start, even into a full mailbox.

        The message is refused if the actor is missing or the mailbox still cannot accept it.
        """
        endpoint, inbox = self._endpoint, self._endpoint.find(to)
        if request.kind == CALL and (refusal := self._refusal(link, to, request, inbox)) is not None:
            endpoint.fail(request, *refusal, maybe=False)
        elif inbox is None:
            self._refuse(link, to, request, None)
        elif not (inbox.put(request) or inbox.put_anyway(request) or self._put_over_limit(link, to, inbox, request)):
            if request.kind == CALL:
                endpoint.fail(request, Code.MAILBOX_FULL, inbox.refusal_text, maybe=False)
            else:
                self._refuse(link, to, request, inbox)

    def _refuse(self, link: Link, to: str | int, request: Request, inbox: Inbox | None) -> None:
        """Refuse a cast or an info."""
        endpoint = self._endpoint
        if inbox is None:
            is_stopping = endpoint.links.leaving  # its actors have exited, so this is not the sender's mistake
            what = f"node {endpoint.id.name} is stopping" if is_stopping else f"no server {to!r}"
            reason = f"{what}, for a message from {link.peer.name}"
            code = Code.SERVER_DOWN if is_stopping else Code.NO_SERVER
        else:
            reason = f"{inbox.full_text}, for a message from {link.peer.name}"
            code = Code.SERVER_DOWN if inbox.closing else Code.MAILBOX_FULL
        self.untaken.refuse(request, to, f"{to}.{request.handler}", code, reason)

    def _error(self, link: Link, message: list[Any]) -> None:
        """Fail the call that an ERROR answers, with the handler's exception or with the receiver's refusal."""
        _, number, code, maybe, payload = message
        call: Call | None = link.waiting.pop(number, None)
        if call is None:
            self._endpoint.counters["late_replies"] += 1
        elif code == Code.RAISED:
            error = as_inner_call(unpack_exception(payload))
            add_note(error, f"raised by {call.target} on {link.peer}" + _called_by(call))
            call.fail(error)
        else:
            call.fail(call.refusal(code, _text(payload, code), link.peer, maybe=maybe))

    # -- peers

    def opened(self, link: Link) -> None:
        """Report that a link opened."""
        self._endpoint.events.notify(LinkUp(link.peer))
        self._endpoint.telemetry.tell(LINK_UP, {}, {"peer": str(link.peer)})
        self.pushback.opened(link)
        if self.ring is not None and link.role is _NODE:
            self.starting.link_opened(link)
            self.ring.link_opened(link)

    def closed(self, link: Link, why: str, lost: int) -> None:
        """Report that a connection closed or a session ended."""
        self._endpoint.events.notify(LinkDown(link.peer, why, lost))
        self._endpoint.telemetry.tell(LINK_DOWN, {"lost": lost}, {"peer": str(link.peer), "why": why})
        self.pushback.look_again(link)
        if self.ring is not None and link.role is _NODE and not link.open:
            self.ring.link_lost(link)
        elif link.role is _CLIENT:
            self.client_lost(link)

    def session_ended(self, link: Link, written: list[Outgoing], queued: list[Outgoing], why: str) -> None:
        """Fail the calls of a session, and report its other messages as dead letters."""
        never_sent = {id(message) for message in queued}
        for call in list(link.waiting.values()):
            if id(call) in never_sent:
                call.lose(why, never_sent=True)
            elif call.fate != Fate.QUEUED:
                call.lose(why, never_sent=False)
        self.pushback.forget(link)
        self.untaken.forget(link)
        self.large.discard(link)
        self._monitors.forget(link)
        self._report(link, written, why, "maybe", "session_ended")
        self._report(link, queued, why, "no", "session_ended")

    def restarted(self, link: Link) -> None:
        """Ask a peer's new incarnation to keep casts until it has started its actors."""
        if link.role is _NODE and self._endpoint.links.me.role is _NODE:
            self.starting.announce_restart(link)

    def too_large(self, link: Link, messages: list[Outgoing]) -> None:
        """Fail the messages that exceed the peer's size limit, and were queued before the peer announced it."""
        for message in messages:
            if isinstance(message, Call):
                link.waiting.pop(message.number, None)
                text = f"a message of {len(message.body)} bytes to {message.address}: the maximum is {link.max_body}"
                message.fail(MessageTooLarge(text, node=link.peer, target=message.target))
        self._report(link, messages, f"over the peer's limit of {link.max_body} bytes", "no", "too_large")

    def down(self, link: Link, why: str) -> None:
        """Fail the calls that wait for a peer that is down. A `RoomRequest` stays, like the casts ahead of it."""
        for call in list(link.waiting.values()):
            if not isinstance(call, RoomRequest):
                call.lose(why, never_sent=call.withdraw())
        self.pushback.look_again(link)
        self._monitors.unreachable(link)
        self.large.unreachable(link)

    def parted(self, link: Link, reason: Reason) -> None:
        """Notify the ring that a node said goodbye."""
        if self.ring is not None and link.role is _NODE:
            self.ring.link_parted(link, reason)

    def unreached(self, link: Link, dialled: NodeId, error: OSError | ClusterError) -> None:  # noqa: ARG002
        """Notify the ring that a dial failed."""
        if self.ring is not None:
            self.ring.unreached(dialled, error)

    def refused(self, link: Link, error: JoinError) -> None:
        """Notify the ring that a node refused this one."""
        if self.ring is not None:
            self.ring.link_refused(link, error)

    def _report(self, link: Link, messages: list[Outgoing], why: str, executed: Executed, code: str) -> None:
        targets = [
            _target_of(msgpack.unpackb(message.body))
            for message in messages
            if not (isinstance(message, Call) or message.is_notice or message.lane == Lane.CONTROL)
        ]
        self._lose(link.peer, targets, why, executed, code)

    def _lose(self, node: NodeId, targets: list[str], why: str, executed: Executed, code: str) -> None:
        """Report lost messages as dead letters, and log them. A lost reply is not logged: its caller gets an error."""
        for target in targets:
            self._endpoint.dead(node, target, why, executed, code)
        reason = f"the link ended ({why})" if code == "session_ended" else why
        if executed == "maybe":
            reason += " without an acknowledgement, so delivery is uncertain"
        for target, count in Counter(targets).items():
            if target != "reply":
                self._endpoint.losses.add(node.name, target, f"{code} {executed}", reason, count)


def _request_with(headers: Any, kind: type[Request], *fields: Any) -> Request:
    request = kind(*fields)
    request.headers = headers
    return request


def _text(payload: bytes, code: str) -> str:
    try:
        return str(decode(payload))
    except PayloadError:
        return code


def _target_of(fields: list[Any]) -> str:
    """Return the target of a message by reading its elements, so that the sender need not record it."""
    if fields[0] == Op.LARGE:
        fields = fields[1]
    if fields[0] in (_REPLY, _ERROR):
        return "reply"
    return f"{fields[1]}.{fields[2] if fields[0] == CAST else 'info'}"


def _read_chain(chain: Any) -> tuple[str, ...]:
    if type(chain) is not list or not all(type(turn) is str for turn in chain):
        raise ProtocolError("the chain of a call must be a list of strings", proven=True)
    return tuple(chain)


def _called_by(call: Call) -> str:
    return f", called by {' -> '.join(call.chain)}" if call.chain else ""
