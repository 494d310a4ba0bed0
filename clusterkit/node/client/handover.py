"""The members' side of a handover, which keeps a client's messages in order when it leaves a member that is cut off.

The *former* member may still hold casts and publications that it has already confirmed to the client. It would deliver
them when the split heals, after the messages that the client has sent through its *new* member. But the client reaches
both sides. So before the client sends anything new, it carries the backlog across in parcels
(`clusterkit.node.client.carrier`)::

    former member  ->  client  ->  new member  ->  receiver

There are three kinds of parcel:

- The next messages of a link's session (`clusterkit.core.transport.detour`).
- The next batch of a topic outbox, which its receiver handles once, however it arrives
  (`clusterkit.services.topics.outbox`).
- Recalled casts to keys, which the client itself sends again (`clusterkit.node.client.key_relay`).

The first two are copies, and the former member keeps the messages until the receiver's answer has come back. So a
handover that fails loses none of them.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import compress
from typing import Any

import msgpack

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import State
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.request import Request
from clusterkit.core.transport.detour import Parcel
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import decode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.wire.messages import Code
from clusterkit.core.wire.proof import Role
from clusterkit.node.client.key_relay import KeyRelay
from clusterkit.node.client.protocol import KEYS, PING, SLICE
from clusterkit.node.client.serving import ServingNode
from clusterkit.runtime import now
from clusterkit.services.keyed.relayed import RelayedCast
from clusterkit.services.topics.batch import HEAD, pack_batch

SERVER = "clusterkit.handover"
_VERDICT = 8.0  # seconds of silence after which the ring suspects a member that nobody reaches
_PAUSE = 0.02  # seconds between two looks at a link that delivers its messages itself


async def should_stay(node: ServingNode) -> bool:
    """Return whether a client should stay with this member rather than move to another.

    The client should stay if this member reaches most of its ring, and holds messages for a member that nobody reaches.
    A client that moved would be no better off, and could not hand those messages over.
    """
    links = {link: member for member in node.ring.members if (link := node.kernel.links.get(member.name))}
    receivers = []
    for link, member in links.items():
        is_vouched_for = member.state is State.ALIVE and now() - link.heard_at > _VERDICT  # only this link is broken
        peer = node.topic.peers.by_name.get(member.name)
        if not is_vouched_for and (any(link.detour.casts()) or (peer is not None and peer.outbox.last)):
            receivers.append(link)
    if not receivers:
        return False

    answers = await asyncio.gather(*(link.alive(PING / 2) for link in links))  # the ring's verdicts take seconds
    reached = set(compress(links, answers))

    # Children count towards no majority (rule 2 for children).
    counted = sum(not links[link].parent for link in reached)
    total = sum(not member.parent for member in node.ring.members)
    return 2 * (1 + counted) > total and not reached.issuperset(receivers)


class HeldMessages:
    """The casts and publications that the former member holds for one receiver when a handover begins."""

    def __init__(self, node: ServingNode, link: Link, *, has_published: bool) -> None:
        self._node = node
        self._link = link
        self._casts = set(link.detour.casts())
        self._peer = node.topic.peers.by_name.get(link.peer.name)
        # A batch must fit the receiver's limit, which is known once the two nodes have been connected.
        self._publication = self._peer.outbox.last if self._peer and has_published and link.session.peer else None
        self._answered: Callable[[Any], object] = lambda _: None  # takes the answer to the last parcel

    def _has_casts(self) -> bool:
        return bool(self._casts) and not self._casts.isdisjoint(self._link.session.undelivered())

    def remains(self) -> bool:
        """Return whether any message of this backlog is still unconfirmed.

        Messages that were sent after the handover began do not count, because they must not prolong the handover.
        """
        return self._has_casts() or bool(self._peer and self._peer.outbox.holds(self._publication))

    async def next(self, answer: Any) -> list[Any] | None:
        """Take the receiver's answer to the last parcel, and return the next parcel, or None at the end."""
        self._answered(answer)
        link, peer = self._link, self._peer

        while self.remains() and not link.is_silent:  # a link that works needs no help
            if not (self._has_casts() or (peer and peer.request)):
                break
            await asyncio.sleep(_PAUSE)

        if self._has_casts():
            parcel = link.detour.next()
            self._answered = partial(link.detour.answered, parcel)
            return ["session", parcel]
        if peer is not None and self.remains() and (batch := peer.outbox.next(link.max_body - HEAD)) is not None:
            self._answered = partial(self._node.topic.peers.sender.carried, peer, batch)
            return ["topics", pack_batch(peer.outbox.stream, batch, now())]
        return None


class Handover:
    """One client's part in handovers, on its former member or its new one.

    A parcel can be larger than a client's messages may be, so it travels to and from the client in slices.
    """

    def __init__(self, node: ServingNode, keys: KeyRelay) -> None:
        self._node = node
        self._keys = keys
        self._names: list[str] = []
        self._backlogs: dict[str, HeldMessages] = {}  # by receiver, as are the next two
        self._outgoing: dict[str, bytes] = {}
        self._incoming: dict[str, bytearray] = {}
        self._recalled: list[RelayedCast] = []  # casts to keys, until the client confirms that it has sent them again
        self._is_taken = False  # the client has begun to read them

    # -- the former member

    async def begin(self, names: list[str], *, has_published: bool) -> list[str]:
        """Begin the handover, and return the receivers for which this member holds a backlog.

        ``names`` are the names under which the client has connected to this member.
        """
        self._names = names
        self._recalled = await self._keys.recall(names)  # first, because a cast in a parcel cannot be taken back
        links = [link for link in self._node.kernel.links if link.role is Role.NODE]
        self._backlogs = {str(link.peer): HeldMessages(self._node, link, has_published=has_published) for link in links}
        return [receiver for receiver, backlog in self._backlogs.items() if backlog.remains()]

    async def next(self, receiver: str, answer: Any) -> int:
        """Process the ``answer`` of ``receiver`` to the previous parcel, and prepare the next parcel.

        Return the size of the next parcel, or 0 if no parcel is left.
        """
        me, content = self._node.kernel.id, None
        if receiver != KEYS:
            content = await self._backlogs[receiver].next(answer)
        elif answer is None:
            self._recalled[:0] = await self._keys.recall_rest(self._names)  # these had been sent, so they are older
            content = ["keys", self._recalled] if self._recalled else None
        else:
            self._recalled = []
        self._outgoing[receiver] = msgpack.packb([me.name, me.incarnation, *content]) if content else b""
        return len(self._outgoing[receiver])

    def read(self, receiver: str, offset: int) -> bytes:
        """Return a slice of the current parcel for a receiver."""
        self._is_taken |= receiver == KEYS
        return self._outgoing[receiver][offset : offset + SLICE]

    async def aclose(self) -> None:
        """Resend the recalled casts of a client that has disconnected in the middle of its handover.

        If the client may have resent the casts itself, they are reported as possibly lost instead.
        """
        for cast in self._recalled:
            await self._keys.send_again(cast, is_in_doubt=self._is_taken)

    # -- the new member

    async def write(self, timeout: float, receiver: str, offset: int, data: bytes, size: int) -> Any:
        """Take a slice of a parcel, and pass the parcel on when it is complete.

        Returns the receiver's answer, or None if slices are missing, or if the receiver cannot be reached or cannot
        take the parcel.
        """
        self._incoming.setdefault(receiver, bytearray())[offset:] = data
        if len(self._incoming[receiver]) != size:
            return None
        parcel, kernel = bytes(self._incoming.pop(receiver)), self._node.kernel
        if (name := NodeId.parse(receiver).name) == kernel.id.name:
            return _receive(self._node, parcel)
        if (link := kernel.links.get(name)) is None or not await link.alive(PING):  # this member may be cut off too
            return None
        return await kernel.call(Address(link.peer, SERVER), "parcel", (parcel,), {}, timeout)


# -- the receiver


async def answer_parcel(node: ServingNode, request: Request) -> None:
    """Answer the call in which another member passes a parcel on."""
    request.result = UNTYPED.result
    try:
        node.kernel.reply(request, _receive(node, *decode(request.args)))
    except Exception as error:  # noqa: BLE001 - the client would otherwise wait for a minute
        node.kernel.fail(request, Code.RAISED, error, maybe=True)


def _receive(node: ServingNode, parcel: bytes) -> list[int] | None:
    """Deliver a parcel on its receiver, and return the answer for the former member.

    For a batch of topics, the answer has the indexes of the messages that no subscriber got (`BatchReceiver.take`).
    For messages of a session, it has the detour's token and the number of messages received (`Detour.receive`).

    Return None if the parcel cannot be taken, for example because this node no longer has a session with the sender.
    """
    name, incarnation, kind, content = msgpack.unpackb(parcel)
    link = node.kernel.links.get(name)
    if link is None or link.peer.incarnation != incarnation:
        return None
    if kind == "topics":
        return node.topic.take_carried(link.peer, content)
    return link.detour.receive(Parcel(*content))
