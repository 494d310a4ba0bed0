"""The kernel routes messages to a local mailbox, or over a link to another node.

Senders use the same methods for both. Local payloads are passed by reference, so the sender must not change them
afterwards. Remote payloads are packed here and unpacked by the receiving actor.

Rules:

- Every call finishes with a value, a typed error or a timeout.
- A reply is sent only in the session that carried the request.
- A message that cannot be delivered is reported as a dead letter.

`clusterkit.kernel.inbound` handles the messages that arrive from links.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import count
from math import floor
from threading import get_ident
from typing import Any, get_args

from clusterkit.config import Config
from clusterkit.core.identity import NodeId, draw_incarnation
from clusterkit.errors import (
    CallCycle,
    CallError,
    Executed,
    MailboxFull,
    NameInUse,
    NoSuchServer,
    RemoteError,
    ServerDown,
    UsageError,
)
from clusterkit.hooks import Headers
from clusterkit.introspection.loops import task_of
from clusterkit.kernel.address import Address, missing
from clusterkit.kernel.bursts import Bursts
from clusterkit.kernel.call_errors import for_client, no_link, too_late
from clusterkit.kernel.calls import Call
from clusterkit.kernel.deadlines import Deadlines
from clusterkit.kernel.deadlocks import WAITERS, WAITING, DeadlockDetector
from clusterkit.kernel.events import DEAD_LETTER_CODES, DeadLetter, NodeEvent
from clusterkit.kernel.exceptions import pack_exception, pack_text, raised_here
from clusterkit.kernel.home import Home
from clusterkit.kernel.inbound import Inbound
from clusterkit.kernel.inner_calls import InnerCalls
from clusterkit.kernel.large_sender import LargeSender
from clusterkit.kernel.listeners import Listeners
from clusterkit.kernel.losses import LossLog
from clusterkit.kernel.mailbox import Inbox, Mailbox
from clusterkit.kernel.monitors import Monitors
from clusterkit.kernel.pushback import MESSAGE_COST, Flow, Pushback, send_when_room, wait_for_room
from clusterkit.kernel.request import CALL, CAST, INFO, Request
from clusterkit.kernel.telemetry import DEAD_LETTER, MAILBOX_FULL, Telemetry
from clusterkit.kernel.turns import AMBIENT, cycle_text, inherited
from clusterkit.runtime import clock, entropy, wall_time
from clusterkit.system.logs import protect_loggers
from clusterkit.transport.base import Network
from clusterkit.transport.link import Link
from clusterkit.transport.links import Links
from clusterkit.values.payload import Packed, PayloadError, decode, encode
from clusterkit.values.signatures import UNTYPED, Signature
from clusterkit.wire.channel import OVERHEAD, Reason
from clusterkit.wire.messages import Code, Op, pack, pack_error, pack_headers, pack_ring
from clusterkit.wire.pieces import LargeMessage
from clusterkit.wire.proof import Party, Role
from clusterkit.wire.session import Cast, Fate, Lane, Outgoing, PinnedCast

logger = logging.getLogger("clusterkit.kernel")
protect_loggers()

_RENEW_TIMEOUT = 2.0
_ERROR_HEAD = 64  # bytes of an ERROR message besides its payload
# Plain ints for the path of every message, because looking up an enum member costs 100 ns.
_REPLY_LANE, _CONTROL_LANE = int(Lane.REPLY), int(Lane.CONTROL)
_NEW, _REPLY = int(Fate.NEW), int(Op.REPLY)
_ambient = AMBIENT.get  # Python 3.11 would create a bound method for each call
_PACKED: type = Packed  # takes the place of a tuple of arguments

_COUNTED = (
    "dead_letters",
    "late_replies",
    "mailbox_full",
    "refused_there",
    "expired",
    "cancelled",
    "cycles",
    "restarts",
)


def new_incarnation(after: int = 0) -> int:
    """Draw the incarnation for a run that starts now."""
    return draw_incarnation(int(wall_time() * 1000), int.from_bytes(entropy(4), "big"), after)


class Kernel:
    """The message router of one node or client. It belongs to the event loop on which it was created."""

    def __init__(self, me: NodeId, party: Party, keys: tuple[bytes, ...], network: Network, config: Config) -> None:
        self.id = me
        self.incarnations = {me.incarnation}
        """All that this node has had. Its actors keep running when it gets a new one."""
        self.config = config
        self.max_message = config.large_limit or config.message_limit - OVERHEAD
        """The bytes of the largest message that this node sends or accepts, in pieces or whole."""
        self.home = Home(me.name)
        self.loop = self.home.loop
        self.done: asyncio.Future[None] = self.loop.create_future()
        """A completed future, shared by all actors that have started."""
        self.done.set_result(None)
        self.inbound = Inbound(self)
        self.network = network
        self.links = Links(party, keys, network, config, self.inbound)
        self.counters: Counter[str] = Counter(dict.fromkeys(_COUNTED, 0))
        self.dead_letters: Counter[str] = Counter(dict.fromkeys(DEAD_LETTER_CODES, 0))
        """The number of dead letters by code."""
        self.telemetry = Telemetry()
        self.events: Listeners[NodeEvent] = Listeners(get_args(NodeEvent), logger)
        self.monitors = Monitors(self)
        self.pushback = Pushback(self)
        self.bursts = Bursts(self)
        self.losses = LossLog(self.loop)
        self._boxes: dict[str | int, Inbox] = {}
        self.find: Callable[[str | int], Inbox | None] = self._boxes.get  # the mailbox of a name or serial on this node
        self._serials = count(1)
        self._numbers = count(1)
        self.new_number: Callable[[], int] = self._numbers.__next__  # for a call or a monitor; never reused
        self._deadlines = Deadlines[Call](self.loop, lambda call: call.expire(me))
        self.now = clock()
        self._large = LargeSender(self)
        self._inner = InnerCalls(self.loop)
        self.deadlocks = DeadlockDetector(self)
        self.inbound.handlers[WAITERS] = self.deadlocks.asked
        self.inbound.handlers[WAITING] = partial(self.deadlocks.asked, about=WAITING)

    # -- names

    def register(self, name: str | None, policy: Mailbox) -> Inbox:
        """Create and register an inbox. Raises `NameInUse`."""
        if name is not None and name in self._boxes:
            raise NameInUse(f"an actor named {name!r} already runs on {self.id.name}: stop it, or use another name")
        inbox: Inbox = Inbox(next(self._serials), name, policy, lambda request, why: self._drop(inbox, request, why))
        self._boxes[inbox.serial] = inbox
        if name is not None:
            self._boxes[name] = inbox
            self.inbound.starting.registered(name)
        return inbox

    def named(self, prefix: str) -> list[Inbox]:
        """Return the inboxes whose names start with a prefix. O(actors)."""
        return [inbox for name, inbox in self._boxes.items() if isinstance(name, str) and name.startswith(prefix)]

    def unregister(self, inbox: Inbox, *, logs_losses: bool = False) -> None:
        """Close an inbox. Queued calls fail, and other messages become dead letters."""
        self._boxes.pop(inbox.serial, None)
        if inbox.name is not None and self._boxes.get(inbox.name) is inbox:
            del self._boxes[inbox.name]
            self.inbound.starting.unregistered(inbox.name)
        queued = inbox.close()
        for request in queued:
            text = f"{inbox.shown} stopped before it handled {request.handler!r}"
            self._refuse(inbox, request, Code.SERVER_DOWN, text)
        if logs_losses:
            self.losses.add_backlog(self.id.name, inbox.shown, queued)

    def _drop(self, inbox: Inbox, request: Request, why: str) -> None:
        """Report a request that a full inbox dropped."""
        self.mailbox_full(inbox, request)
        self._refuse(inbox, request, Code.MAILBOX_FULL, f"{why}: {request.handler!r} was dropped")

    def _refuse(self, inbox: Inbox, request: Request, code: Code, text: str) -> None:
        if request.kind == CALL:
            self.fail(request, code, text, maybe=False)
        else:
            self.dead(self.id, f"{inbox.shown}.{request.handler}", text, "no", code)

    def mailbox_full(self, inbox: Inbox, request: Request) -> None:
        """Report that a full mailbox did not accept a request."""
        self.counters["mailbox_full"] += 1
        if self.telemetry.wants(MAILBOX_FULL):
            who = {"server": inbox.shown, "overflow": inbox.overflow, "sender": str(request.peer)}
            self.telemetry.tell(MAILBOX_FULL, {"depth": len(inbox)}, who)

    # -- calls

    async def call(  # noqa: C901, PLR0912 - the hot path of every call
        self,
        address: Address,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> Any:
        """Call a local or remote actor and return its reply.

        Raises the handler's exception or a `CallError`. Never waits longer than ``timeout`` seconds, or past an
        inherited deadline. With `Packed` arguments, the reply stays packed too.
        """
        loop = self.loop
        if get_ident() != self.home.thread or task_of(loop) is None:
            self.home.check()
        now = self.now()
        deadline, chain = now + timeout, None
        if _ambient() is not None:
            deadline, chain = inherited(deadline)
        call = Call(loop, address, handler, chain)
        try:
            if deadline <= now:
                raise too_late(self.id, address, handler)
            if address.node is None:
                request = call.request = Request(CALL, handler, args, kwargs, self.id, deadline, chain)
                request.call, call.inbox, call.started = call, None, False
                if headers:
                    request.headers = headers
                if (unsent := self._put_here(address, request, call)) is not None:
                    await self._wait_for_place(*unsent, deadline)
            elif rest := self._call_there(call, address.node, args, kwargs, now, deadline, signature, headers):
                await rest
        except CallError as error:
            self.telemetry.call_failures.add(address.to, error)
            await asyncio.sleep(0)  # so that a caller which retries in a loop does not starve the event loop
            raise
        if not call.is_done:
            call.slot = self._deadlines.add(call, deadline)
            try:
                await call
            except asyncio.CancelledError:
                call.give_up(self.counters)
                raise
        packed, ok, value = call.outcome
        if not ok:
            self.telemetry.call_failures.add(address.to, value)
            raise value
        if not packed:
            del call.request  # break the reference cycle, so that the result is not kept until the next collection
            return value
        if type(args) is _PACKED:
            return for_client(value, call)
        try:
            return decode(value, "reply", signature.result, self)
        except PayloadError as error:
            raise RemoteError("PayloadError", f"the reply of {address} cannot be read: {error}") from error

    @property
    def closed(self) -> bool:
        """Whether nothing can be sent any more."""
        return self.home.is_closed

    def check_loop(self) -> None:
        """Raise `UsageError` unless the node's own loop runs, in the node's own process."""
        self.home.check_loop()

    def _put_here(self, address: Address, request: Request, call: Call | None = None) -> tuple[Inbox, Request] | None:
        """Put a request into a local inbox. Returns the inbox and the request if the sender must wait for room."""
        inbox = self.find(address.to)
        if inbox is None:
            text = missing(address.to, self.id.name)
            raise NoSuchServer(text, node=self.id, target=f"{address.to}.{request.handler}")
        if call is not None:
            call.inbox = inbox
            if (chain := call.chain) is not None and self.is_cycle(inbox, request.handler, chain):
                raise CallCycle(cycle_text(inbox, chain), node=self.id, target=call.target, chain=chain)
            if not inbox.arrival.is_done and self._inner.is_allowed:
                return self._run_here(inbox, request)
        if inbox.put(request):
            return None
        return self._not_put(inbox, request)

    def _run_here(self, inbox: Inbox, request: Request) -> tuple[Inbox, Request] | None:
        """Let an idle actor handle a call until it first suspends, without waiting for the next loop iteration."""
        inbox.arrival.is_done = True  # so `put` does not wake it later
        if not inbox.put(request):
            inbox.arrival.is_done = False
            return self._not_put(inbox, request)
        self._inner.run(inbox.arrival)
        return None

    def _not_put(self, inbox: Inbox, request: Request) -> tuple[Inbox, Request]:
        if not inbox.closing and inbox.overflow == "block":
            return inbox, request
        raise self._not_taken(inbox, request)

    def _not_taken(self, inbox: Inbox, request: Request) -> CallError:
        target = f"{inbox.shown}.{request.handler}"
        if inbox.closing:
            return ServerDown(inbox.full_text, node=self.id, target=target)
        self.mailbox_full(inbox, request)
        return MailboxFull(inbox.refusal_text, node=self.id, target=target)

    def is_cycle(self, inbox: Inbox, handler: str, chain: Iterable[str]) -> bool:
        """Return whether a call must be refused now because its actor is waiting for it, directly or indirectly.

        A chain lists turns, not actors, so an actor that has finished its turn is free even if it is in the chain. Such
        a call is not let in while a handler waits, because the actor's fields could then change at any ``await``. A
        handler that allows this is marked ``concurrent=True``. Other calls are queued if there is room, and
        `DeadlockDetector` refuses them unless one of the waits can end by itself.
        """
        if inbox.holder is None or (turn := inbox.holder.turn) is None or turn not in chain:
            self.deadlocks.watch(inbox)
            return False
        if handler in inbox.concurrent:
            return False
        if not inbox.closing and len(inbox) < inbox.limit and inbox.size < inbox.max_bytes:
            self.deadlocks.suspect(inbox)
            return False
        self.counters["cycles"] += 1
        return True

    async def _wait_for_place(self, inbox: Inbox, request: Request, deadline: float) -> None:
        """Wait for room in a local inbox that blocks its senders. Raises `MailboxFull` at the deadline."""
        if not await inbox.put_when_room(request, deadline):
            raise self._not_taken(inbox, request)

    def _call_there(
        self,
        call: Call,
        node: NodeId,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        now: float,
        deadline: float,
        signature: Signature,
        headers: Headers = None,
    ) -> Awaitable[None] | None:
        """Queue a remote request. If it is large or the outbox is full, return an awaitable that finishes the job."""
        address, handler = call.address, call.handler
        link = self.links.get(node.name)
        if link is None or link.parting or address.pinned:
            link = self.link_to(address, node, handler)
        call.link = link
        if ((connection := link.connection) is None or not connection.open) and link.down:
            raise call.node_down(link.why, "no")
        number = call.number = next(self._numbers)
        limit = link.max_body
        if headers:
            call.preface, link.session.has_prefaces = pack_headers(headers), True
            limit -= len(call.preface)
        packed = encode(args, "args", signature.arguments, limit, self.max_message)
        named = encode(kwargs, "kwargs", signature.named, limit, self.max_message) if kwargs else None
        fields: tuple[Any, ...] = (CALL, number, address.to, handler, floor((deadline - now) * 1000), packed)
        if call.chain is not None:
            fields += (named, call.chain)
        elif kwargs:
            fields += (named,)
        body = call.body = pack(fields)
        if len(body) > limit or not packed or (kwargs and not named):  # only a `Detached` payload is empty
            return self._large.call(call, LargeMessage(fields), deadline)
        if not link.send(call):
            return wait_for_room(self, link, call, address, handler, deadline)
        link.waiting[number] = call
        return None

    def link_to(self, address: Address, node: NodeId, handler: str) -> Link:
        """Return the link for messages to ``address``. Raises `NodeDown` if there is none."""
        if self.links.get(node.name) is None and self.inbound.ring is not None:
            self.inbound.ring.link_needed(node.name)
        link = self.links.get(node.name)
        if link is not None and not link.parting and not (address.pinned and node.incarnation != link.peer.incarnation):
            return link
        raise no_link(self.id, self.links, address, node, handler)

    # -- casts and infos

    async def cast(
        self,
        address: Address,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> None:
        """Send a cast. Returns when the local mailbox or the outbox has accepted it."""
        if get_ident() != self.home.thread or task_of(self.loop) is None:
            self.home.check()
        try:
            if address.node is None:
                request = Request(CAST, handler, args, kwargs, self.id)
                if headers:
                    request.headers = headers
                if (waiting := self._put_here(address, request)) is not None:
                    await self._wait_for_place(*waiting, self._deadline(timeout))
            elif rest := self._send_there(CAST, address, handler, args, kwargs, timeout, signature, headers):
                await rest
        except CallError:
            await asyncio.sleep(0)  # as in `call`
            raise

    async def info(self, address: Address, value: Any, timeout: float) -> None:
        """Send a value to ``handle_info``, with the same guarantees as `cast`."""
        if get_ident() != self.home.thread or task_of(self.loop) is None:
            self.home.check()
        try:
            if address.node is None:
                request = Request(INFO, "info", value if type(value) is Packed else (value,), {}, self.id)
                if (waiting := self._put_here(address, request)) is not None:
                    await self._wait_for_place(*waiting, self._deadline(timeout))
            elif rest := self._send_there(INFO, address, "info", value, {}, timeout, UNTYPED, None):
                await rest
        except CallError:
            await asyncio.sleep(0)
            raise

    def _send_there(
        self,
        op: int,
        address: Address,
        handler: str,
        args: Any,
        kwargs: Any,
        timeout: float,
        signature: Signature,
        headers: Headers,
    ) -> Awaitable[None] | None:
        """Queue a remote cast or info. If it is large or must wait for room, return an awaitable that sends it."""
        node, to = address.node, address.to
        assert node is not None
        link, make = self.links.get(node.name), Cast
        if link is None or link.parting or address.pinned:
            link, make = self.link_to(address, node, handler), PinnedCast if address.pinned else Cast
        limit, named, message = link.max_body, None, make()
        if headers:
            message.preface, link.session.has_prefaces = pack_headers(headers), True
            limit -= len(message.preface)
        if op == CAST:
            packed = encode(args, "args", signature.arguments, limit, self.max_message)
            fields: tuple[Any, ...] = (CAST, to, handler, packed)
            if kwargs:
                named = encode(kwargs, "kwargs", signature.named, limit, self.max_message)
                fields += (named,)
        else:
            packed = encode(args, "info", None, limit, self.max_message)
            fields = (INFO, to, packed)
        body = pack(fields)
        size = len(body)
        if self.pushback.refused:
            self.pushback.check(link, address, handler)
        if self.bursts.full:
            self.bursts.check(link, address, handler)
        if size > limit or not packed or (kwargs and not named):  # only a `Detached` payload is empty
            return self._large.cast(link, LargeMessage(fields), address, handler, self._deadline(timeout), headers)
        message.body, message.fate = body, _NEW
        flow: Flow = link.flows.get(to) or self.pushback.new_flow(link, to)
        if flow.is_held or not link.send(message):
            return send_when_room(self, link, message, address, handler, self._deadline(timeout))
        flow.cost += size + MESSAGE_COST
        if flow.cost >= flow.window:
            self.pushback.filled(link, flow, address)
        return None

    def _deadline(self, timeout: float) -> float:
        return inherited(self.loop.time() + timeout)[0]

    # -- replies

    def reply(self, request: Request, value: Any) -> None:
        """Answer a call. A second reply, or a reply to a caller that has given up, is dropped.

        Raises `UnsupportedPayload` or `MessageTooLarge`, in which case the call is still pending.
        """
        if not request.expects_reply:
            return
        link = request.link
        if link is None:
            value = encode(value, "reply", request.result) if request.packed else value
            request.expects_reply = False
            request.call.finish((request.packed, True, value))
            return
        packed = encode(value, "reply", request.result, link.max_body, self.max_message)
        body = pack((_REPLY, request.number, packed))
        if len(body) > link.max_body or not packed:
            self._large.reply(link, LargeMessage((_REPLY, request.number, packed)), request)
            return
        request.expects_reply = False
        self._send_back(request, link, body)

    def fail(self, request: Request, code: Code, error: BaseException | str, *, maybe: bool) -> None:
        """Fail a call."""
        if not request.expects_reply:
            return
        link = request.link
        if link is None:
            request.expects_reply = False
            call = request.call
            if isinstance(error, BaseException):
                call.fail(raised_here(error))
            else:
                call.fail(call.refusal(code, error, self.id, maybe=maybe))
            return
        limit = link.max_body - _ERROR_HEAD
        trace = self.config.tracebacks and link.role is Role.NODE
        payload = pack_exception(error, limit, trace=trace) if isinstance(error, BaseException) else pack_text(error)
        request.expects_reply = False
        self._send_back(request, link, pack_error(request.number, code, payload, maybe=maybe))

    def _send_back(self, request: Request, link: Link, body: bytes) -> None:
        request.body, request.lane = body, _REPLY_LANE
        request.by_name, request.fate = False, _NEW
        if link.session is not request.session or not link.send(request):
            text = "the caller's session has ended, or the outbox to it is full"
            self.dead(request.peer, "reply", text, "maybe", "no_caller")

    # -- dead letters

    def dead(self, node: NodeId, target: str, reason: str, executed: Executed, code: str) -> None:
        """Report an undelivered message. ``reason`` is free text, and ``code`` is one of `DEAD_LETTER_CODES`."""
        self.counters["dead_letters"] += 1
        self.dead_letters[code] += 1
        logger.debug("dead letter for %s on %s: %s", target, node.name, reason)
        self.events.notify(DeadLetter(node, target, reason, executed))
        if self.telemetry.wants(DEAD_LETTER):
            letter = {"target": target, "node": str(node), "reason": reason, "executed": executed, "code": str(code)}
            self.telemetry.tell(DEAD_LETTER, {"count": 1}, letter)

    # -- the ring, and closing

    def send_ring(self, link: Link, payload: bytes) -> None:
        """Send a membership message if the link is open. Otherwise the ring resends it when the link opens."""
        if link.open:
            link.send(Outgoing(pack_ring(payload), _CONTROL_LANE))

    def set_port(self, port: int) -> None:
        """Record the port that was bound when port 0 was requested."""
        self.id = replace(self.id, port=port)

    async def renew(self, incarnation: int) -> None:
        """Switch to a new incarnation. All links and sessions end first, but actors keep running."""
        await self.links.renew(incarnation, self.loop.time() + _RENEW_TIMEOUT)
        self.id = self.id.with_incarnation(incarnation)
        self.incarnations.add(incarnation)

    async def aclose(self, reason: Reason, deadline: float) -> None:
        """Say goodbye to all peers and fail the pending calls."""
        self.inbound.starting.close()
        await self.deadlocks.aclose()
        await self.links.aclose(reason, deadline)
        self.losses.close()
        self.home.close()
        error = UsageError(f"node {self.id.name} was closed while the call waited")
        for call in self._deadlines.clear():
            call.fail(error)
