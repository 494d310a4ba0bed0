"""Lets the default mailbox take a burst from another node without losing a cast that has returned to its sender.

The mailbox accepts the casts that are under way (`clusterkit.kernel.admission`), and tells their node that it is
full (`FULL`). That node asks for room as it would ask a mailbox that blocks (`clusterkit.kernel.flow.pushback`), and
until the answer comes its new casts raise `MailboxFull`. Beyond the mailbox's bytes, so do the casts that wait for the
outbox, and those that are made while the link is not open, unless the peer is down for the first time since then.

Rules:

- Either request may be lost. The sender then sends again, and is told again with its next message beyond the limit.
- A peer that answers `FULL` with an error, as earlier releases do, would never stop. Its further messages are refused.
"""

from clusterkit.errors import NodeDown
from clusterkit.kernel.address import Address
from clusterkit.kernel.admission import is_beyond_bytes
from clusterkit.kernel.calls import Outcome, Question
from clusterkit.kernel.endpoint import Endpoint
from clusterkit.kernel.flow.pushback import Pushback, parse_request
from clusterkit.kernel.mailbox import Inbox
from clusterkit.transport.link import Link
from clusterkit.values.payload import encode
from clusterkit.wire.messages import pack_call, pack_reply
from clusterkit.wire.outgoing import Lane, Notice

FULL = "clusterkit.full"  # the service name for the request
_BYTES = "bytes"  # its handler if the mailbox is beyond its bytes; earlier releases ignore it
_REPLY_TIMEOUT = 60.0  # seconds


class Bursts:
    """The full default mailboxes that one node has, and those that it sends to."""

    def __init__(self, endpoint: Endpoint, pushback: Pushback) -> None:
        self.full: set[tuple[Link, str | int]] = set()
        """The actors of other nodes that have no room for casts."""
        self._endpoint = endpoint
        self._pushback = pushback
        self._telling: set[tuple[Link, str | int, str]] = set()  # `FULL` is under way, with this handler
        self._unaware: set[Link] = set()  # peers that do not know `FULL`

    # -- the receiver's side

    def stop_sender(self, link: Link, to: str | int, inbox: Inbox) -> bool:
        """Stop a node that casts to a full default mailbox. Returns False if its casts must be refused."""
        if inbox.closing or link in self._unaware:
            return False
        kind = _BYTES if is_beyond_bytes(inbox.excess) else ""
        if (link, to, kind) not in self._telling:
            self._tell(link, to, kind)
        return True

    def _tell(self, link: Link, to: str | int, kind: str) -> None:
        def answered(outcome: Outcome) -> None:
            self._telling.discard((link, to, kind))
            _, is_answer, value = outcome
            if not is_answer and not isinstance(value, NodeDown):
                self._unaware.add(link)

        self._telling.add((link, to, kind))
        request = Question(self._endpoint.loop, Address(link.peer, FULL, pinned=True), "", answered)
        request.lane, number = Lane.REPLY, self._endpoint.new_number()  # ahead of this node's own messages
        request.send(link, number, pack_call(number, FULL, kind, _REPLY_TIMEOUT, encode([to, True]), None))

    # -- the sender's side

    def asked(self, link: Link, number: int, args: bytes, kind: str) -> None:
        """Handle `FULL`: send no casts to that actor until it has room."""
        to, _ = parse_request(args)
        link.send_always(Notice(pack_reply(number, encode(None)), Lane.REPLY))
        if link.parting:
            return
        if (link, to) not in self.full:
            self.full.add((link, to))
            self._pushback.ask(link, Address(link.peer, to), lambda _: self._release(link, to), is_for_room=True)
        if kind == _BYTES:
            self._pushback.overfull.setdefault((link, to), None)
            if to in link.flows:
                link.flows[to].look_again()

    def _release(self, link: Link, to: str | int) -> None:
        self.full.discard((link, to))
        self._pushback.overfull.pop((link, to), None)

    def check(self, link: Link, address: Address, handler: str) -> None:
        """Raise `MailboxFull` if an actor has no room. While the link is not open, only a lack of bytes counts."""
        if (link.open and (link, address.to) in self.full) or self._pushback.is_overfull(link, address.to):
            raise self._pushback.no_room(link, address, handler)

    def forget(self, link: Link) -> None:
        """Forget the peer's session."""
        self._unaware.discard(link)
        for to in [to for other, to in self.full if other is link]:
            self._release(link, to)
