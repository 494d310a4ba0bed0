"""`KernelEndpoint`: the identity, mailboxes and links of one node, and its reports of what cannot be delivered.

The parts of the kernel, such as `Inbound` and `Monitors`, depend on the endpoint, which knows none of them.
`clusterkit.core.kernel.kernel` puts them together.
"""

import logging
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import get_args

from clusterkit.base.identity import NodeId
from clusterkit.config import Config
from clusterkit.core.kernel.address import Address, ChosenAddress
from clusterkit.core.kernel.admission import Load
from clusterkit.core.kernel.events import DEAD_LETTER_CODES, DeadLetter, NodeEvent
from clusterkit.core.kernel.exceptions import pack_exception, pack_text, raised_here, unpack_exception
from clusterkit.core.kernel.home import Home
from clusterkit.core.kernel.listeners import Listeners
from clusterkit.core.kernel.losses import LossLog
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.request import Request
from clusterkit.core.kernel.telemetry import DEAD_LETTER, MAILBOX_FULL, Telemetry
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.links import Links
from clusterkit.core.wire.channel import OVERHEAD
from clusterkit.core.wire.crowding import CROWDED
from clusterkit.core.wire.messages import Code, pack_error
from clusterkit.core.wire.outgoing import Fate, Lane, Outgoing
from clusterkit.core.wire.proof import Role
from clusterkit.errors import (
    Executed,
    LinkFull,
    NodeDown,
)
from clusterkit.runtime import clock

logger = logging.getLogger("clusterkit.kernel")

_ERROR_HEAD = 64  # bytes of an ERROR message besides its payload
_SHORT_ANSWER = 512  # bytes; an error in its place would save nothing
_MAX_ANSWERS = 1 << 18  # beyond a full outbox; a peer that leaves more unconfirmed is not reading
_REPLY_LANE, _NEW = int(Lane.REPLY), int(Fate.NEW)  # looking up an enum member costs 100 ns
_COUNTED = (
    "dead_letters",
    "late_replies",
    "mailbox_full",
    "refused_there",
    "expired",
    "cancelled",
    "cycles",
    "repeats",
    "restarts",
)


class KernelEndpoint:
    """The state that the parts of a kernel share. It belongs to the event loop on which it was created.

    ``link_needed`` is called with the name of a node that has no link. It creates the link if that node is a member.
    """

    links: Links  # set by the kernel, because the links deliver to its parts

    def __init__(self, me: NodeId, config: Config, link_needed: Callable[[str], None]) -> None:
        self.id = me
        self.config = config
        self.max_message = config.large_limit or config.message_limit - OVERHEAD
        """The size in bytes of the largest message that this node sends or accepts, in pieces or whole."""
        self.outbox = Load(config.outbox_messages, config.outbox_size)
        """The limits of the outbox to each peer."""

        self.home = Home(me.name)
        self.loop = self.home.loop
        self.now = clock()

        self.counters: Counter[str] = Counter(dict.fromkeys(_COUNTED, 0))
        self.dead_letters: Counter[str] = Counter(dict.fromkeys(DEAD_LETTER_CODES, 0))
        """The number of dead letters by code."""
        self.telemetry = Telemetry()
        self.events: Listeners[NodeEvent] = Listeners(get_args(NodeEvent), logger)
        self.losses = LossLog(self.loop)

        self.urgent_servers: set[str] = set()
        """The names whose small calls and replies go first on a crowded link. Their replies may change order."""
        self._boxes: dict[str | int, Inbox] = {}  # the mailboxes of this node, by name and by serial
        self.find: Callable[[str | int], Inbox | None] = self._boxes.get  # the mailbox of a name or serial on this node
        self._numbers = count(1)
        self.new_number: Callable[[], int] = self._numbers.__next__  # for a call or a monitor; never reused
        self._link_needed = link_needed

    @property
    def closed(self) -> bool:
        """Whether nothing can be sent any more."""
        return self.home.is_closed

    def check_loop(self) -> None:
        """Raise `UsageError` unless the node's own loop runs, in the node's own process."""
        self.home.check_loop()

    def link_to(self, address: Address, node: NodeId, handler: str) -> Link:
        """Return the link for messages to ``address``. Raises `NodeDown` if there is none."""
        if self.links.get(node.name) is None:
            self._link_needed(node.name)
        link = self.links.get(node.name)
        if link is not None and not link.parting:
            is_other_incarnation = address.pinned and node.incarnation != link.peer.incarnation
            if not is_other_incarnation:
                return link
        raise self._no_link(address, node, f"{address.to}.{handler}")

    def _no_link(self, address: Address, node: NodeId, target: str) -> NodeDown:
        """Return the error for a message to a node to which there is no usable link."""
        me, link = self.id, self.links.get(node.name)
        if link is not None and link.parting:
            return NodeDown(f"the link to {node.name} is being closed", node=node, target=target, reason="leaving")
        if link is not None or (address.pinned and node.name == me.name):
            text = f"{address} belongs to an earlier incarnation of {node.name}"
            return NodeDown(text, node=node, target=target, reason="restarted")
        known = ", ".join(sorted(other.peer.name for other in self.links if other.role is Role.NODE)) or "none"
        return NodeDown(
            f"no node {node.name!r} is known here (known: {known})", node=node, target=target, reason="unknown"
        )

    def fail(self, request: Request, code: Code, error: BaseException | str, *, maybe: bool) -> None:
        """Answer a call with an exception or the text of a refusal. ``maybe`` means that a handler may have run."""
        if not request.expects_reply:
            return
        link = request.link
        if link is None:
            request.expects_reply = False
            call = request.call
            if isinstance(error, BaseException):
                if type(call.address) is ChosenAddress:
                    limit = self.config.message_limit - OVERHEAD - _ERROR_HEAD
                    error = unpack_exception(pack_exception(error, limit, trace=self.config.tracebacks))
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
        """Queue the packed answer to a remote call. The request itself serves as the outgoing message."""
        request.body = body
        request.lane = _REPLY_LANE
        request.by_name = False
        request.fate = _NEW

        # In a later session, the number of the call could belong to another call.
        if link.session is not request.session:
            self.dead(request.peer, "reply", "the caller's session has ended", "maybe", "no_caller")
            return
        if link.session.size > CROWDED and request.to in self.urgent_servers:
            is_queued = link.send_urgent(request)
        else:
            is_queued = link.send(request)
        if not is_queued:
            self._send_beyond_outbox(request, link, body)

    def _send_beyond_outbox(self, request: Request, link: Link, body: bytes) -> None:
        """Queue an answer for which the outbox has no room, or else an error that tells the caller so.

        An actor answers a whole burst before anything is acknowledged, so answers get the room that large replies have.
        """
        session = link.session
        is_read = len(session) < 2 * self.outbox.messages + _MAX_ANSWERS
        if is_read and (len(body) <= _SHORT_ANSWER or session.size + len(body) <= 2 * self.max_message):
            link.send_always(Outgoing(body, Lane.REPLY))
            return

        text = f"the reply of {request.handler!r} was dropped, because {session.size:,} bytes wait for {link.peer.name}"
        self.dead(request.peer, "reply", text, "maybe", "no_caller")
        if is_read:
            error = LinkFull(f"{text}: make fewer large requests concurrently", node=self.id, executed="maybe")
            body = pack_error(request.number, Code.RAISED, pack_exception(error, trace=False), maybe=True)
            link.send_always(Outgoing(body, Lane.URGENT))  # ahead of the replies that fill the outbox

    def mailbox_full(self, inbox: Inbox, request: Request) -> None:
        """Report that a full mailbox did not accept a request."""
        self.counters["mailbox_full"] += 1
        if self.telemetry.wants(MAILBOX_FULL):
            who = {"server": inbox.shown, "overflow": inbox.overflow, "sender": str(request.peer)}
            self.telemetry.tell(MAILBOX_FULL, {"depth": len(inbox)}, who)

    def dead(self, node: NodeId, target: str, reason: str, executed: Executed, code: str) -> None:
        """Report an undelivered message. ``reason`` is free text, and ``code`` is one of `DEAD_LETTER_CODES`."""
        self.counters["dead_letters"] += 1
        self.dead_letters[code] += 1
        logger.debug("dead letter for %s on %s: %s", target, node.name, reason)
        self.events.notify(DeadLetter(node, target, reason, executed))
        if self.telemetry.wants(DEAD_LETTER):
            letter = {"target": target, "node": str(node), "reason": reason, "executed": executed, "code": str(code)}
            self.telemetry.tell(DEAD_LETTER, {"count": 1}, letter)
