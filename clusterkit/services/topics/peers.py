"""Tracks the other members of the ring for this node's topics, and sends each of them its outbox.

Each member knows the subscribers of all others, so a message goes directly to the nodes with a subscriber, and only to
them. A new member gets every message until it has sent the list of its subscribers.

A child process may compute for minutes, so nobody waits long for a *passive* child, whose program has not used a topic
yet. The child gets the subscribers like any member, but may be behind with them. At its first use of a topic it
therefore sends `ACTIVE` to each peer, which waits for it from then on, and answers `CAUGHT_UP` behind its earlier
changes. Until that answer, the peer gets every message of the child. In the other direction, a child that seems passive
gets every message until it has sent its list, like any member, because its entry in the ring may be outdated.

`clusterkit.services.topics.notes` says when the end of a peer causes a `Lagged`.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Any

from clusterkit.base.backoff import Backoff
from clusterkit.base.identity import NodeId
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import PARENT_KEY, Member, State
from clusterkit.core.kernel.address import OneWayAddress
from clusterkit.core.kernel.calls import Question
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.wire.messages import pack_call
from clusterkit.core.wire.outgoing import Lane, Notice
from clusterkit.errors import CallTimeout, ClusterError, MessageTooLarge, NodeDown, NoSuchServer, RemoteError
from clusterkit.runtime import now, rng
from clusterkit.runtime.deadlines import Deadlines
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.topics.batch import ACTIVE, ALL_TAKEN, CAUGHT_UP, HEAD, SERVER, pack_batch
from clusterkit.services.topics.interest import Interest
from clusterkit.services.topics.notes import Notes, owed
from clusterkit.services.topics.outbox import TopicBatch, TopicOutbox
from clusterkit.services.topics.strangers import Strangers
from clusterkit.services.topics.subscription import Subscription

PASSIVE_KEY = "clusterkit.passive"
"""The key in the metadata of a passive child."""
_FIRST_RETRY, _LAST_RETRY = 0.02, 1.0  # seconds
FLUSH = 0.5  # seconds for which a node that closes or leaves retries batches
_REDIAL = 1.0  # seconds after the end of a connection in which a dial shows that the peer's process has ended
_CATCH_UP = 2 * _LAST_RETRY  # seconds after a reconnection in which the peer may still hold what it could not send
_MAX_FORMER = 1_024  # members that were removed
logger = logging.getLogger("clusterkit.topics")


class TopicPeer:
    """One incarnation of another node: its outbox on this node, and the last batch received from it."""

    def __init__(self, node: NodeId, outbox: TopicOutbox, backoff: Backoff) -> None:
        self.name = node.name
        self.move(node)
        self.outbox = outbox
        self.is_down = False
        self.has_topics = True
        """False for a node at which nothing answers the calls of topics."""

        self.is_child = self.is_passive = False

        self.unanswered_since = inf
        """When the batch in flight to a passive child was first sent."""

        self.request: Question | None = None
        """The call that carries the batch in flight."""

        self.retry = ResettableTimer()
        """The timer of the next attempt, after a call has failed."""

        self.backoff = backoff

        self.contacts = 0
        """The number of batches received from the peer."""

        self.taken = (0, 0)
        """The stream and number of the last batch received from the peer."""

        self.answer: list[int] = []
        """The answer to the last batch, which is sent again if the peer repeats the batch."""

        self.is_known = False
        """Whether this node knows all subscribers of the peer. Until then the peer gets every message."""

        self.is_listing = True
        """Whether the peer has yet to finish sending the list of its subscribers, for the first time or again."""

        self.late: dict[Subscription, int] = {}
        """This node's subscribers that began without this peer's confirmation.

        Each maps to the number of changes that must arrive before the peer knows that subscriber.
        """

        self.published = Notes()
        """The topics on which the peer's messages have arrived, since it last handed over its own notes."""

        self.excused_until = -inf
        """Until this time, news of the peer's end causes no `Lagged`: it was in touch, or its end was reported."""

        self.behind_until = -inf
        """Until this time the peer may have a backlog from the loss of a connection, so its link is not healthy."""

        self._when_known: list[Callable[[], object]] = []

    def move(self, node: NodeId) -> None:
        """Update the peer's address."""
        self.node = node
        self.address = OneWayAddress(node, SERVER, pinned=True)

    @property
    def is_sending(self) -> bool:
        """Whether something is being sent to this peer, or will be soon."""
        return not self.is_down and self.has_topics and not self.outbox.is_empty

    def when_informed(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once this peer and this node know all of each other's subscribers."""

        def arrived() -> None:
            if self.is_known or self.is_down:
                callback()
            else:
                self._when_known.append(callback)

        self.outbox.when_changed(arrived)

    def release(self) -> None:
        """Call the callbacks of `when_informed` that wait only for the peer's list of subscribers."""
        callbacks, self._when_known = self._when_known, []
        for callback in callbacks:
            callback()

    def report_late(self, *, has_left: bool = False) -> None:
        """Send a `Lagged` to the local subscribers that this peer has learned of late, and only just now.

        With ``has_left``, also send it to the subscribers that the peer will never learn of, because it has left.
        """
        for subscription, changed in list(self.late.items()):
            if has_left or changed <= self.outbox.arrived:
                del self.late[subscription]
                subscription.put_gap(0)

    def give_up(self) -> None:
        """Wake all tasks that wait for this peer. The outbox is still sent once the peer is reachable."""
        self.outbox.give_up()
        self.release()


class BatchSender:
    """Sends the outboxes of all peers in batches: one batch at a time to each peer, repeated until it is answered.

    Messages that are published in one iteration of the event loop share a batch. If the last iteration had only one
    message, the next one is sent immediately, which saves an iteration for a publisher that waits for each answer.

    A batch is an ordinary call, but has no task or future of its own, because those would cost more than its messages.
    ``no_topics`` is called with a peer that turns out to use no topics.
    """

    def __init__(self, kernel: Kernel, no_topics: Callable[[TopicPeer], None]) -> None:
        self._kernel = kernel
        self._loop = kernel.loop
        self._timeout = kernel.config.call_timeout
        self._no_topics = no_topics
        self.due: dict[TopicPeer, None] = {}
        """The peers that get a batch with the next `flush`."""
        self._is_closed = False  # from then on nothing is sent, because its timer would outlive the node
        self._is_flushing = False  # until the end of this turn of the loop
        self._is_busy = False  # this turn has more than one message, or the last one had
        self._settled: asyncio.Future[None] | None = None
        self._deadlines = Deadlines(kernel.loop, self._time_out)
        self._in_flight: dict[TopicPeer, dict[TopicPeer, None]] = {}  # the deadline slot of each peer's batch

    # -- scheduling

    def flush(self) -> None:
        """Send a published message now, or at the end of this turn of the event loop if there are more."""
        if self._is_flushing:
            self._is_busy = True
            return
        self._is_flushing = True
        self._loop.call_soon(self._turn_ended)
        if not self._is_busy:
            self._send_due()
        self._is_busy = False

    def send_soon(self, peer: TopicPeer) -> None:
        """Send the outbox of a peer at the end of this turn of the event loop."""
        if peer.request is None and not peer.outbox.is_empty:
            self.due[peer] = None
            if not self._is_flushing:
                self._is_flushing = True
                self._loop.call_soon(self._turn_ended)

    def _turn_ended(self) -> None:
        self._is_flushing = False
        self._send_due()

    def _send_due(self) -> None:
        due, self.due = self.due, {}
        for peer in due:
            self._send(peer)

    # -- one batch

    def _send(self, peer: TopicPeer) -> None:
        if peer.request is not None or peer.retry.is_set or peer.is_down or not peer.has_topics or self._is_closed:
            return
        kernel, outbox = self._kernel, peer.outbox
        if kernel.links.get(peer.name) is None:
            return  # the ring dials new members a few at a time, and `Peers.look` is called when a link opens
        try:
            link = kernel.link_to(peer.address, peer.node, "take")
        except NodeDown:
            self._retry_later(peer)
            return

        if (batch := outbox.next(link.max_body - HEAD)) is None:
            return

        # Make the call by hand. Its reply, an error or the timeout then reaches `replied`, with no task waiting.
        request = peer.request = Question(self._loop, peer.address, "take", partial(self.replied, peer, peer.contacts))
        request.link = link
        number = request.number = kernel.new_number()
        time = self._loop.time()
        request.body = pack_call(number, SERVER, "take", self._timeout, pack_batch(outbox.stream, batch, time), None)
        link.waiting[number] = request
        if peer.is_passive:
            peer.unanswered_since = min(peer.unanswered_since, time)
        self._in_flight[peer] = self._deadlines.add(peer, time + self._timeout)
        link.send_always(request)  # no limit is needed, because each peer has at most one batch in flight

    def _time_out(self, peer: TopicPeer) -> None:
        """Fail a batch that was not answered in time, so that it is sent again."""
        if (request := peer.request) is not None:
            request.withdraw()
            request.fail(CallTimeout("a batch of topic messages was not answered in time"))

    def _retry_later(self, peer: TopicPeer) -> None:
        peer.retry.call_later(peer.backoff.next(), self._send, peer)

    def replied(self, peer: TopicPeer, contacts: int, outcome: tuple[bool, bool, Any]) -> None:
        """Handle the reply to a batch, or an error. ``contacts`` is `TopicPeer.contacts` when the batch was sent."""
        if (slot := self._in_flight.pop(peer, None)) is None:
            return  # the peer was dropped
        slot.pop(peer, None)
        peer.request = None
        is_packed, _, value = outcome
        untaken = _read_answer(value) if is_packed else self._read_error(peer, contacts, value)
        if untaken is None:
            self._retry_later(peer)
        else:
            peer.backoff.reset()
            peer.unanswered_since = inf
            peer.outbox.answered(untaken)
            if peer.late:
                peer.report_late()
            if peer.outbox.is_empty:
                peer.outbox.served_until = self._loop.time()
            else:
                self.send_soon(peer)  # after the publishers that this wakes, so that their next messages share a batch
        if self._settled is not None and not self._settled.done():
            self._settled.set_result(None)

    def carried(self, peer: TopicPeer, batch: TopicBatch, untaken: Collection[int]) -> None:
        """Handle the peer's answer to a batch that a client has carried there. See `node.client.handover`."""
        if peer.outbox.is_sent(batch):
            self.stop(peer)  # or the reply to this node's own attempt would count for the next batch
            peer.outbox.answered(untaken)
            peer.report_late()
            self.send_soon(peer)

    def _read_error(self, peer: TopicPeer, contacts: int, error: Exception) -> Collection[int] | None:
        """Handle the error with which the call of a batch has failed.

        Return the indexes of the messages that no subscriber gets, or None if the batch must be sent again.
        """
        match error:
            case NoSuchServer() if peer.contacts == contacts:  # otherwise it has begun to use topics since
                self._no_topics(peer)
                return ()
            case MessageTooLarge():  # the connection opened only now, and the peer accepts less than expected
                peer.outbox.take_back()
                return None
            case ClusterError() if not isinstance(error, RemoteError):
                return None
        count = len(peer.outbox.in_flight)
        logger.error("node %s failed to handle a batch of %d topic messages: %s", peer.name, count, error)
        return range(count)

    # -- closing

    def close(self, peers: Iterable[TopicPeer]) -> None:
        """Send nothing more."""
        self._is_closed = True
        for peer in peers:
            self.stop(peer)
        self._deadlines.clear()

    def stop(self, peer: TopicPeer) -> None:
        """Send nothing more to a peer."""
        self._in_flight.pop(peer, {}).pop(peer, None)
        if peer.request is not None:
            peer.request.withdraw()
            peer.request = None
        peer.retry.cancel()

    async def settle(self, peers: Iterable[TopicPeer], deadline: float) -> None:
        """Wait for the outboxes of ``peers`` to be sent, but not beyond ``deadline``.

        For the first `FLUSH` seconds, wait until all outboxes are empty. After that, wait only for messages and gaps
        that are in flight or about to be sent, and not for a passive child.
        """
        retry_until = self._loop.time() + FLUSH
        while (time := self._loop.time()) < deadline:
            sending = [peer for peer in peers if peer.is_sending and (time < retry_until or not peer.is_passive)]
            if time >= retry_until:
                sending = [peer for peer in sending if (peer.request or peer in self.due) and peer.outbox.topics()]
            if not sending:
                return
            self._settled = self._loop.create_future()
            await asyncio.wait([self._settled], timeout=min(FLUSH, deadline - time))


def _read_answer(payload: bytes) -> Collection[int] | None:
    """Read a peer's answer to a batch, and return the indexes of the messages that no subscriber got.

    Return None if the peer cannot take the batch yet, or if its answer is invalid.
    """
    if payload == ALL_TAKEN:
        return ()
    with suppress(PayloadError):
        answer = decode(payload, "reply")
        if type(answer) is list and all(type(place) is int for place in answer):
            return answer
    return None


class Peers:
    """The peers of one node, by name."""

    def __init__(self, node: Host, interest: Interest) -> None:
        self.by_name: dict[str, TopicPeer] = {}
        self.unknown: dict[str, TopicPeer] = {}
        """The peers whose subscribers are not all known yet. They get every message."""
        self.ahead: dict[str, TopicPeer] = {}
        """In a child: the peers that may have subscribers which did not wait for it. They get every message too."""
        self.sender = BatchSender(node.kernel, self._has_no_topics)
        self.on_change: Callable[[str], object] = lambda _name: None
        """Called with the name of a peer that has gone, has come back, or has completed the list of its subscribers."""
        self.on_gap: Callable[[str, float], object] = lambda _topic, _time: None
        """Called with a note for this node's own subscribers."""
        self.notes = Notes()  # of this node, and of the members that have handed theirs to it
        self.met_at = inf  # when this node got its first peer
        self.strangers: Strangers | None = None  # in a node that has a database and takes part in topics
        self._ring = node.ring
        self._kernel = node.kernel
        self._interest = interest
        self._former: dict[str, int] = {}  # the incarnations of members that were removed; see `begin_stream`
        self._former_served: dict[tuple[str, int], float] = {}  # `served_until` of nodes that are not peers
        self.new_number: Callable[[], int] = count(1).__next__
        """Returns a number for a subscriber or an outbox, never the same one twice."""
        self._rng = rng(f"topics:{node.kernel.id.name}")
        node.kernel.links.unsent_checks.append(
            lambda name: name in self.by_name and self.by_name[name].outbox.has_unsent
        )
        node.kernel.links.on_absent = self._report_end

    # -- members

    def is_down(self, name: str) -> bool:
        """Return whether a member is down."""
        return name in self.by_name and self.by_name[name].is_down

    def look(self, name: str) -> None:
        """Create, update or drop the `TopicPeer` of the member ``name``, to match the member's state in the ring."""
        if name == self._kernel.id.name:
            return
        member, peer = self._ring.member(name), self.by_name.get(name)

        # The member was removed, or its incarnation is not known.
        if member is None or not member.node.incarnation:
            if peer is not None:
                peer.report_late(has_left=not peer.is_down)  # a killed member is down before it is removed
                self._drop(peer)
            return

        # A new member or incarnation gets a new peer, unless it is down or leaving.
        if peer is None or peer.node.incarnation != member.node.incarnation:
            if peer is not None:
                self._drop(peer)
            if member.is_out:
                return
            peer = self._add(member)

        # Follow the member's address, and whether it is down.
        if peer.node is not member.node:
            peer.move(member.node)
        if member.is_out != peer.is_down:
            peer.is_down = member.is_out
            if peer.is_down:
                peer.give_up()
            self.on_change(name)
        self.sender.send_soon(peer)

    def _add(self, member: Member) -> TopicPeer:
        """Make a peer, whose outbox begins with the notes of what it may have missed."""
        name, backoff = member.name, Backoff(_FIRST_RETRY, _LAST_RETRY, self._rng)
        peer = self.by_name[name] = self.unknown[name] = TopicPeer(member.node, self._new_outbox(name), backoff)
        if self.met_at == inf:
            self.met_at = now()
            self.notes = Notes()  # it has published alone so far, and owes nothing for that
        served = self._former_served.pop((name, member.node.incarnation), -inf)
        peer.outbox.add_notes((topic, time) for topic, time in self.notes.times.items() if time >= served)
        if self.strangers is not None:
            peer.outbox.note_gaps(self.strangers.unsent_to(member.node))

        peer.is_child, peer.is_passive = bool(member.parent), PASSIVE_KEY in member.meta
        own = self._ring.own_metadata.meta
        if PARENT_KEY in own and PASSIVE_KEY not in own:  # the peer may have an outdated entry of this child
            self._say_active(peer)
        return peer

    def of(self, node: NodeId) -> TopicPeer | None:
        """Return the peer for exactly this incarnation of a node, if there is one."""
        peer = self.by_name.get(node.name)
        return peer if peer is not None and peer.node.incarnation == node.incarnation else None

    def has_met(self, node: NodeId) -> bool:
        """Return whether this incarnation of a node is a peer, or has been one."""
        return self.of(node) is not None or self._former.get(node.name) == node.incarnation

    def link_opened(self, event: LinkUp) -> None:
        """Send a peer its outbox. The peer is running, so the end of its last connection was not a crash."""
        self.look(event.peer.name)
        if (peer := self.of(event.peer)) is not None:
            peer.excused_until = -inf
            peer.behind_until = min(peer.behind_until, now() + _CATCH_UP)

    def link_closed(self, event: LinkDown) -> None:
        """Note that a peer was in touch until its connection ended, as it is when a healthy process crashes."""
        # With "restarted", its successor has connected, and its own connection never ended.
        if (peer := self.of(event.peer)) is not None and event.why != "restarted":
            if now() > peer.behind_until and self._ring._is_in_touch(peer.name):  # noqa: SLF001 - not public
                peer.excused_until = max(peer.excused_until, now() + _REDIAL)
            peer.behind_until = inf

    def _report_end(self, node: NodeId) -> None:
        """Send a `Lagged` on the topics of a publisher that has ended, if it was cut off or silent at that time."""
        if (peer := self.of(node)) is None:
            return
        if now() > peer.excused_until and not self._ring.own_metadata.is_leaving:  # a leave drops all peers
            for topic in peer.published.times:
                self.on_gap(topic, inf)
        peer.excused_until = inf

    def _new_outbox(self, name: str) -> TopicOutbox:
        """Make an outbox that begins with all subscribers of this node."""
        max_batch = min(256 << 10, self._kernel.config.message_limit // 4)
        outbox = TopicOutbox(self.new_number(), name, max_batch=max_batch)
        me = self._kernel.id.name
        for topic, number, subscriber in self._interest.of(me):
            outbox.change(topic, number, subscriber, subscribes=True, meta=self._interest.meta_of(me, number))
        return outbox

    def _drop(self, peer: TopicPeer) -> None:
        """Forget a member that was removed, or an incarnation that was replaced."""
        self._report_end(peer.node)
        del self.by_name[peer.name]
        self._former[peer.name] = peer.node.incarnation
        self._former_served[peer.name, peer.node.incarnation] = peer.outbox.served_until
        if len(self._former) > _MAX_FORMER:
            del self._former[next(iter(self._former))]
        if len(self._former_served) > _MAX_FORMER:
            del self._former_served[next(iter(self._former_served))]
        self.unknown.pop(peer.name, None)
        self.ahead.pop(peer.name, None)
        self._interest.forget(peer.name)
        peer.is_down = True
        peer.give_up()
        self.sender.stop(peer)
        self.on_change(peer.name)

    def _has_no_topics(self, peer: TopicPeer) -> None:
        """Record that ``peer`` uses no topics. Nothing is sent to that peer until it sends something to this node."""
        peer.has_topics = False
        self.ahead.pop(peer.name, None)
        self._interest.forget(peer.name)
        self.knows_all_of(peer)
        while peer.outbox.next() is not None:
            peer.outbox.answered(range(len(peer.outbox.in_flight)))

    def report_unsent(self) -> None:
        """Send this node's notes to the connected members, so that they report the messages it could not send."""
        time, me = now(), self._kernel.id
        links = [link for link in map(self._kernel.links.get, self.by_name) if link is not None and link.open]
        if ages := {topic: time - noted for topic, noted in self.notes.times.items()}:
            served = [(peer.name, peer.node.incarnation, time - self._served(peer)) for peer in self.by_name.values()]
            arguments = encode([ages, [*served, (me.name, me.incarnation, -inf)]])
            for link in links:
                self._notify(link, "notes", arguments)
        self.notes = Notes()  # if it joins again, it owes nothing for these

        # A node that has just joined ignores notes (`is_missed`), so a witness also reports what is unconfirmed.
        reached = {peer.name for peer in self.by_name.values() if peer.outbox.is_empty and peer.has_topics}
        witness = next((link for link in links if link.peer.name in reached), None)
        for peer in self.by_name.values():
            topics = peer.outbox.topics()
            if topics and (witness is None or not self._notify(witness, "missed", encode([peer.name, topics]))):
                logger.warning("node %s may have missed the last messages of %d topic(s)", peer.name, len(topics))

    def _notify(self, link: Link, handler: str, arguments: bytes) -> bool:
        """Queue a call to a member's topics, without waiting for a reply. Return False if it does not fit.

        The call uses the control lane, because in another lane a frozen member would delay the close of this node.
        """
        body = pack_call(self._kernel.new_number(), SERVER, handler, FLUSH, arguments, None)
        return len(body) <= link.max_body and link.send(Notice(body, Lane.CONTROL))

    def _served(self, peer: TopicPeer) -> float:
        """Return the time before which a peer has missed nothing.

        For a peer that is out of touch, an empty outbox proves nothing, because it may have unknown subscribers.
        """
        member, link = self._ring.member(peer.name), self._kernel.links.get(peer.name)
        is_in_touch = member is not None and member.state is State.ALIVE and link is not None and link.open
        return inf if is_in_touch and not (peer.is_sending and peer.outbox.owes) else peer.outbox.served_until

    def inherit_notes(self, ages: dict[str, float], peers: list[tuple[str, int, float]]) -> list[tuple[str, float]]:
        """Keep the notes of a member that closes or leaves, and pass them on to this node's peers.

        Return the topic and time of each note about a publication that this node itself may have missed.
        """
        time, me = now(), self._kernel.id
        served = {(name, incarnation): age for name, incarnation, age in peers}
        former, self._former_served = self._former_served, {}  # a node that is not listed is owed all these notes
        for run, age in served.items():  # it may become a peer later, and is still owed this node's earlier notes
            earlier = [noted for noted in self.notes.times.values() if noted >= former.get(run, -inf)]
            self._former_served[run] = min(time, time - age, *earlier)
        for topic, age in ages.items():
            self.notes.add(topic, time - age)
        for peer in self.by_name.values():
            peer.outbox.served_until = min(time, self._served(peer))  # or this node would hand them on as owed
            peer.outbox.add_notes(owed(ages, served.get((peer.name, peer.node.incarnation), inf), time))
            self.sender.send_soon(peer)
        return owed(ages, served.get((me.name, me.incarnation), inf), time)

    def note_missed(self, name: str, topics: list[str]) -> None:
        """Send a `Lagged` to a peer's subscribers of these topics, on behalf of a publisher that has closed.

        Notes do not cover a publication in the first seconds after the peer has joined, but this does.
        """
        if (peer := self.by_name.get(name)) is not None:
            peer.outbox.note_gaps(topics)
            self.sender.send_soon(peer)

    # -- a child's first use of topics

    def become_active(self) -> None:
        """Make all peers wait for this node from now on, if it is a passive child."""
        if PASSIVE_KEY in self._ring.own_metadata.meta:
            self._ring.own_metadata.put(PASSIVE_KEY, None)
            for peer in self.by_name.values():
                self._say_active(peer)

    def _say_active(self, peer: TopicPeer) -> None:
        self.ahead[peer.name] = peer
        peer.outbox.change("", ACTIVE, None, subscribes=False)
        self.sender.send_soon(peer)

    def take_mark(self, peer: TopicPeer, mark: int) -> None:
        """Handle a peer's `ACTIVE` or `CAUGHT_UP`."""
        if mark == ACTIVE:
            peer.is_passive = False
            peer.outbox.change("", CAUGHT_UP, None, subscribes=False)
            self.sender.send_soon(peer)
        else:
            self.ahead.pop(peer.name, None)

    # -- batches from peers

    def has_topics_now(self, peer: TopicPeer) -> None:
        """Note that a node has begun to use topics."""
        peer.has_topics = True
        peer.outbox = self._new_outbox(peer.name)
        peer.late = dict.fromkeys(peer.late, 0)
        self.sender.send_soon(peer)

    def begin_stream(self, peer: TopicPeer) -> bool:
        """Forget the subscribers of a peer that resends its whole list of subscribers.

        Return whether this node may have missed messages from that peer. That includes a peer that was dropped and
        has returned, because its notes do not cover what it published just after this node had joined.
        """
        self._interest.forget(peer.name)
        peer.is_listing = True
        return bool(peer.taken[0]) or self._former.pop(peer.name, None) == peer.node.incarnation

    def knows_all_of(self, peer: TopicPeer) -> None:
        """Note that this node knows all subscribers of a peer."""
        self.unknown.pop(peer.name, None)
        peer.is_listing = False
        peer.is_known = True
        peer.release()
        self.on_change(peer.name)
