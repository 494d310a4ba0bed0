"""Lets the default mailbox take a burst from another node without losing a cast that has returned to its sender.

A remote cast returns once it is queued, so many may be under way when the mailbox fills. The default mailbox accepts
them, up to its limit in bytes, and tells their node that it is full (`FULL`). That node asks for room as it would ask
a mailbox that blocks (`clusterkit.kernel.flow.pushback`), and until the answer comes its casts raise `MailboxFull`.

Rules:

- Either request may be lost. The sender then sends again, and is told again with its next message beyond the limit.
- A peer that answers `FULL` with an error, as earlier releases do, would never stop. Its further messages are refused.
- A limit that the program has set is exact, so none of this applies to it.
"""

from clusterkit.errors import MailboxFull, NodeDown
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Outcome, Question
from clusterkit.kernel.endpoint import Endpoint
from clusterkit.kernel.flow.pushback import Pushback, parse_request
from clusterkit.kernel.mailbox import Inbox, advice_for
from clusterkit.kernel.request import Request
from clusterkit.transport.link import Link
from clusterkit.values.payload import encode
from clusterkit.wire.messages import pack_call, pack_reply
from clusterkit.wire.outgoing import Lane, Notice

FULL = "clusterkit.full"  # the service name for the request
_REPLY_TIMEOUT = 60.0  # seconds


class Bursts:
    """The full default mailboxes that one node has, and those that it sends to."""

    def __init__(self, endpoint: Endpoint, pushback: Pushback) -> None:
        self.full: set[tuple[Link, str | int]] = set()
        """The actors of other nodes that have no room for casts."""
        self._endpoint = endpoint
        self._pushback = pushback
        self._telling: set[tuple[Link, str | int]] = set()  # `FULL` is under way
        self._unaware: set[Link] = set()  # peers that do not know `FULL`

    # -- the receiver's side

    def admit(self, link: Link, to: str | int, inbox: Inbox, request: Request) -> bool:
        """Put a cast or an info into a full mailbox, and stop its sender. Returns False if it must be refused."""
        if not inbox.is_default or inbox.closing or inbox.size >= inbox.max_bytes or link in self._unaware:
            return False
        if (link, to) not in self._telling:
            self._tell(link, to)
        return inbox.put(request, is_admitted=True)

    def _tell(self, link: Link, to: str | int) -> None:
        def answered(outcome: Outcome) -> None:
            self._telling.discard((link, to))
            _, is_answer, value = outcome
            if not is_answer and not isinstance(value, NodeDown):
                self._unaware.add(link)

        self._telling.add((link, to))
        request = Question(self._endpoint.loop, Address(link.peer, FULL, pinned=True), "", answered)
        request.lane, number = Lane.REPLY, self._endpoint.new_number()  # ahead of this node's own messages
        request.send(link, number, pack_call(number, FULL, "", _REPLY_TIMEOUT, encode([to, True]), None))

    # -- the sender's side

    def asked(self, link: Link, number: int, args: bytes) -> None:
        """Handle `FULL`: send no casts to that actor until it has room."""
        to, _ = parse_request(args)
        link.send_always(Notice(pack_reply(number, encode(None)), Lane.REPLY))
        if (link, to) not in self.full and not link.parting:
            self.full.add((link, to))
            address = Address(link.peer, to)
            self._pushback.ask(link, address, lambda _: self.full.discard((link, to)), is_for_room=True)

    def check(self, link: Link, address: Address, handler: str) -> None:
        """Raise `MailboxFull` if an actor has no room. While the link is not open, only the outbox limits senders."""
        if (link, address.to) in self.full and link.open:
            self._endpoint.counters["mailbox_full"] += 1
            text = f"the mailbox of {address} is full, so this message was not sent{advice_for(address.to)}"
            raise MailboxFull(text, node=link.peer, target=f"{address.to}.{handler}")

    def forget(self, link: Link) -> None:
        """Forget the peer's session."""
        self._unaware.discard(link)
        self.full -= {entry for entry in self.full if entry[0] is link}
