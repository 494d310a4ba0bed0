"""Handles the batches of other nodes: first the changes of their subscribers, then lost messages, then messages."""

from collections import Counter
from dataclasses import dataclass
from math import inf
from typing import Any

from clusterkit.base.identity import NodeId
from clusterkit.clocks.hybrid import HybridClock
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.request import Request
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.wire.messages import Code, pack_reply
from clusterkit.core.wire.outgoing import Lane, Notice, Outgoing
from clusterkit.runtime import environment, now
from clusterkit.runtime.waiter import Waiter
from clusterkit.services.topics.batch import ALL_TAKEN, NOTE, Received, unpack_batch
from clusterkit.services.topics.delivery import Declined
from clusterkit.services.topics.earlier import EarlierMessages
from clusterkit.services.topics.interest import Interest
from clusterkit.services.topics.notes import ALL, Notes
from clusterkit.services.topics.peers import Peers, TopicPeer
from clusterkit.services.topics.subscriptions import Subscriptions

_REPLY_LANE = int(Lane.REPLY)


@dataclass(eq=False)
class BatchReceiver:
    """Delivers the messages of other nodes to this node's subscribers."""

    kernel: Kernel
    peers: Peers
    interest: Interest
    subscriptions: Subscriptions
    earlier: EarlierMessages
    clock: HybridClock
    counters: Counter[str]

    def __post_init__(self) -> None:
        self._wall_time = environment().wall_time

    def handle(self, request: Request, woken: list[Waiter]) -> None:
        """Handle a call from another node's topic service, and send the reply.

        If a batch has a single message, the waiting readers of that message are added to ``woken``. They get the
        message before the reply is sent.
        """
        answer: object = None
        try:
            if request.handler == "take":
                answer = self.take(request.peer, unpack_batch(request.args), woken)
            elif request.handler == "page":
                answer = self.earlier.page(*decode(request.args))
            elif request.handler == "missed":
                self.peers.note_missed(*decode(request.args))
            elif request.handler == "notes":
                for topic, time in self.peers.inherit_notes(*decode(request.args)):
                    self.subscriptions.put_gap_before(topic, time)
                if (peer := self.peers.of(request.peer)) is not None:
                    peer.published = Notes()  # its own notes say exactly what is missing
            elif request.handler == "subscribed":
                answer = [name for name in self.interest.all_nodes() if not self.peers.is_down(name)]
            else:
                text = f"{self.kernel.id.name} has no call {request.handler!r} for topics: it may need a later release"
                self.kernel.fail(request, Code.NO_METHOD, text, maybe=False)
                return
        except Exception as error:  # noqa: BLE001 - the error is returned to the sender
            self.kernel.fail(request, Code.RAISED, error, maybe=True)
        else:
            # The reply is queued by hand, because no actor handles these calls.
            body = pack_reply(request.number, ALL_TAKEN if answer == [] else encode(answer))
            assert request.link is not None
            kind = Notice if request.handler in ("subscribed", "missed", "notes") else Outgoing  # callers may be gone
            request.link.send(kind(body, _REPLY_LANE))

    def take(self, node: NodeId, batch: Received, woken: list[Waiter]) -> list[int] | None:
        """Apply a batch from ``node``, and return the indexes of the messages that no subscriber got.

        A repeated batch is not applied again. A `Declined` message appears as ``-1 - index``. Return None if this
        incarnation of the sender is not a peer.
        """
        if (peer := self.peers.of(node)) is None:
            return None

        peer.contacts += 1
        if not peer.has_topics:
            self.peers.has_topics_now(peer)

        # Handle each batch only once. A new stream means that the peer has a new outbox, and lists all its subscribers.
        position = batch.stream, batch.number
        if position <= peer.taken:  # an older one, if a client has carried its successor
            return peer.answer
        if batch.stream != peer.taken[0] and self.peers.begin_stream(peer):
            self.subscriptions.put_gap_before(ALL, inf)
        peer.taken, peer.answer = position, []

        if batch.changes:
            self._take_changes(peer, batch)
        if batch.complete and peer.is_listing:
            self.peers.knows_all_of(peer)
        self._take_messages(peer.node, batch, peer.published, peer.answer, woken)
        return peer.answer

    def take_relayed(self, value: list[Any], heard: Notes) -> None:
        """Apply a batch from the database, if it is meant for this node. See `clusterkit.services.topics.strangers`."""
        [(name, incarnation), *readers], packed = value
        if [self.kernel.id.name, self.kernel.id.incarnation] in readers:
            node, batch = NodeId(name, "", 0, incarnation), unpack_batch(packed)
            if self.peers.has_met(node):
                batch = batch._replace(
                    lost=[*batch.lost, *Counter(batch.message_fields[::4]).items()], message_fields=[]
                )
            self._take_messages(node, batch, heard, [], None)

    def _take_changes(self, peer: TopicPeer, batch: Received) -> None:
        """Apply the changes of a peer's subscribers.

        A note travels as a change, with its age in ``name``. So do a wait, and the marks of a child.
        """
        for topic, subscriber, name, subscribes in batch.changes:
            if subscribes:
                meta = subscribes if isinstance(subscribes, bytes) else None
                self.interest.add(peer.name, topic, subscriber, name, meta)
            elif subscriber == NOTE:
                self.subscriptions.put_gap_before(topic, now() - name)
            elif topic:
                self.interest.remove(peer.name, topic, subscriber)
            elif subscriber > 0:
                self.peers.take_mark(peer, subscriber)

    def _take_messages(
        self, node: NodeId, batch: Received, published: Notes, answer: list[int], woken: list[Waiter] | None
    ) -> None:
        """Deliver the messages of a batch. Add their topics to ``published``, and the untaken ones to ``answer``."""
        # The lost messages are older than those in the batch, so their gaps come first.
        for topic, missed in batch.lost:
            self.counters["lost"] += missed
            self.subscriptions.put_gap(topic, missed)

        fields = batch.message_fields
        waits = {-change.subscriber: change.name for change in batch.changes if change.subscriber < 0}
        publisher = node.name, node.incarnation
        readers = woken if len(fields) == 4 else None  # the answer must not wait for the reading of many messages
        deliver, field = self.subscriptions.deliver, iter(fields)
        for place, (topic, number, stamp, value) in enumerate(zip(field, field, field, field, strict=True)):
            if topic not in published.times:
                published.add(topic, 0.0)
            try:
                if not deliver(topic, publisher, number, stamp, value, readers, None, waits.get(number, 0.0)):
                    answer.append(place)
            except Declined:
                answer.append(-1 - place)
        self.counters["received"] += len(fields) // 4
        if fields:
            self.clock.observe(fields[-2], self._wall_time())
