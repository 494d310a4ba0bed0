"""The receiving side of flow control: answers requests for room, and stops the senders of a full rejecting mailbox.

A full rejecting mailbox accepts the casts that are under way (`clusterkit.core.kernel.admission`), and tells their node
that it is full (`FULL`). The sender asks for room as it would ask a blocking mailbox
(`clusterkit.core.kernel.flow.pushback`), and until the answer comes its new casts raise `MailboxFull`.

If the mailbox is also beyond its bytes, more casts raise: those that wait for the outbox, and those that are made while
the link is not open. The exception is the receiver's first outage since it sent `FULL`, during which casts are queued.

Rules:

- `FULL` or the request for room may be lost. The sender then sends again, and is told again with its next message
  beyond the limit.
"""

from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.admission import is_beyond_bytes
from clusterkit.core.kernel.calls import Question
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.exceptions import pack_text
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.starting import Starting
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.wire.messages import Code, pack_call, pack_error, pack_reply
from clusterkit.core.wire.outgoing import Lane, Notice

ROOM = "clusterkit.room"  # the service that says whether a mailbox blocks, and when it has room
STEP = "step"  # the handler that asks to send one message
FULL = "clusterkit.full"  # the service by which a rejecting mailbox stops a sender
BYTES = "bytes"  # its handler if the mailbox is beyond its bytes
_NO, YES = b"\xc2", b"\xc3"  # false and true, packed
_REPLY_TIMEOUT = 60.0  # seconds


class FlowReceiver:
    """Tells other nodes whether the mailboxes of this node have room."""

    def __init__(self, endpoint: KernelEndpoint, starting: Starting) -> None:
        self._endpoint = endpoint
        self._starting = starting
        self._telling: set[tuple[Link, str | int, str]] = set()  # `FULL` is under way, with this handler

    def asked(self, link: Link, number: int, args: bytes, kind: str) -> None:
        """Reply whether a mailbox blocks. A request for room is answered only when there is room."""
        to, waits = parse_request(args)
        inbox, session = self._endpoint.find(to), link.session

        def answer(*, blocks: bool) -> None:
            if waits and blocks and inbox is not None and inbox.expects_successor and to == inbox.name:
                inbox.watchers[ask_again] = lambda _: ask_again()  # the exit is reported once a successor has the name
                return
            body = pack_reply(number, YES if blocks else _NO)
            if waits and (inbox is None or inbox.closing):
                body = pack_error(number, Code.SERVER_DOWN, pack_text("the actor is stopping or gone"), maybe=False)
            if link.session is session:  # otherwise the sender is no longer waiting
                link.send_always(Notice(body, Lane.REPLY))

        def ask_again() -> None:
            if link.session is session:
                self.asked(link, number, args, kind)

        if inbox is None and self._starting.defer(link, to, ask_again):
            return
        blocks = inbox is not None and inbox.overflow == "block"
        if inbox is None or inbox.has_room or not (waits and (blocks or inbox.overflow == "reject")):
            answer(blocks=blocks)
        elif blocks and kind == STEP:
            inbox.admission.add_step((link, number), lambda: answer(blocks=True))
        else:
            inbox.when_room(lambda: answer(blocks=blocks))

    def stop_sender(self, link: Link, to: str | int, inbox: Inbox) -> bool:
        """Stop a node that casts to a full rejecting mailbox. Returns False if its casts must be refused."""
        if inbox.closing:
            return False
        kind = BYTES if is_beyond_bytes(inbox.excess) else ""
        if (link, to, kind) not in self._telling:
            self._tell(link, to, kind)
        return True

    def _tell(self, link: Link, to: str | int, kind: str) -> None:
        self._telling.add((link, to, kind))
        address = Address(link.peer, FULL, pinned=True)
        request = Question(self._endpoint.loop, address, "", lambda _: self._telling.discard((link, to, kind)))
        request.lane = Lane.REPLY  # ahead of this node's own messages
        number = self._endpoint.new_number()
        request.send(link, number, pack_call(number, FULL, kind, _REPLY_TIMEOUT, encode([to, True]), None))


def parse_request(args: bytes) -> tuple[str | int, bool]:
    """Return the actor that a request is about ("" if the request is invalid), and whether it asks for room."""
    try:
        to, waits = decode(args)
    except PayloadError, TypeError, ValueError:
        return "", False
    return (to, waits is True) if isinstance(to, (str, int)) else ("", False)
