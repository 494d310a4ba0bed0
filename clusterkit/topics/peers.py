"""Tracks the other members of the ring for this node's topics.

Each member knows the subscribers of all others, so a message goes directly to the nodes with a subscriber, and only to
them. A new member gets every message until it has sent the list of its subscribers.
"""

from itertools import count

from clusterkit.actors.host import Host
from clusterkit.core.backoff import Backoff
from clusterkit.runtime import rng
from clusterkit.topics.interest import Interest
from clusterkit.topics.outbox import TopicOutbox
from clusterkit.topics.peer import TopicPeer
from clusterkit.topics.sender import BatchSender

_FIRST_RETRY, _LAST_RETRY = 0.02, 1.0  # seconds
_MAX_FORMER = 1_024  # members that were removed


class Peers:
    """The peers of one node, by name."""

    def __init__(self, node: Host, interest: Interest) -> None:
        self.by_name: dict[str, TopicPeer] = {}
        self.unknown: dict[str, TopicPeer] = {}
        """The peers whose subscribers are not all known yet. They get every message."""
        self.sender = BatchSender(node.kernel, self._has_no_topics)
        self._ring = node.ring
        self._kernel = node.kernel
        self._interest = interest
        self._former: dict[str, int] = {}  # the incarnations of members that were removed
        self._numbers = count(1)
        self._rng = rng(f"topics:{node.kernel.id.name}")

    def new_number(self) -> int:
        """Return a number for a subscriber or an outbox, never used twice."""
        return next(self._numbers)

    # -- members

    def look(self, name: str) -> None:
        """Update the peer of a member that may have changed."""
        if name == self._kernel.id.name:
            return
        member, peer = self._ring.member(name), self.by_name.get(name)
        if member is None or not member.node.incarnation:
            if peer is not None:
                self._drop(peer)
            return
        if peer is None or peer.node.incarnation != member.node.incarnation:
            if member.is_out:
                return
            if peer is not None:
                self._drop(peer)
            backoff = Backoff(_FIRST_RETRY, _LAST_RETRY, self._rng)
            peer = self.by_name[name] = self.unknown[name] = TopicPeer(member.node, self._new_outbox(name), backoff)
        if peer.node is not member.node:
            peer.move(member.node)
        if member.is_out and not peer.is_down:
            peer.is_down = True
            peer.give_up()
        elif not member.is_out:
            peer.is_down = False
        self.sender.send_soon(peer)

    def _new_outbox(self, name: str) -> TopicOutbox:
        """Make an outbox that begins with all subscribers of this node."""
        max_batch = min(256 << 10, self._kernel.config.message_limit // 4)
        outbox = TopicOutbox(self.new_number(), name, max_batch=max_batch)
        for topic, number, subscriber in self._interest.of(self._kernel.id.name):
            outbox.change(topic, number, subscriber, subscribes=True)
        return outbox

    def _drop(self, peer: TopicPeer) -> None:
        """Forget a member that was removed, or an incarnation that was replaced."""
        del self.by_name[peer.name]
        self._former[peer.name] = peer.node.incarnation
        if len(self._former) > _MAX_FORMER:
            del self._former[next(iter(self._former))]
        self.unknown.pop(peer.name, None)
        self._interest.forget(peer.name)
        peer.is_down = True
        peer.give_up()
        self.sender.stop(peer)

    def _has_no_topics(self, peer: TopicPeer) -> None:
        """Note that a node uses no topics: nothing is sent there until it sends something itself."""
        peer.has_topics = False
        self._interest.forget(peer.name)
        self.knows_all_of(peer)
        while peer.outbox.next() is not None:
            peer.outbox.answered(range(peer.outbox.count_sent()))

    # -- batches from peers

    def has_topics_now(self, peer: TopicPeer) -> None:
        """Note that a node has begun to use topics."""
        peer.has_topics = True
        peer.outbox = self._new_outbox(peer.name)
        peer.late = dict.fromkeys(peer.late, 0)
        self.sender.send_soon(peer)

    def begin_stream(self, peer: TopicPeer) -> bool:
        """Forget the subscribers of a peer that resends its whole list. Return whether its messages may be missing."""
        self._interest.forget(peer.name)
        return bool(peer.taken[0]) or self._former.pop(peer.name, None) == peer.node.incarnation

    def knows_all_of(self, peer: TopicPeer) -> None:
        """Note that this node knows all subscribers of a peer."""
        self.unknown.pop(peer.name, None)
        peer.known()
