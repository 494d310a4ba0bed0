"""Sends the outboxes of all peers in batches: one batch at a time to each peer, repeated until it is answered.

Messages that are published in one iteration of the event loop share a batch. If the last iteration had only one
message, the next one is sent immediately, which saves an iteration for a publisher that waits for each answer.

A batch is an ordinary call, but has no task or future of its own, because those would cost more than its messages.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from clusterkit.errors import CallTimeout, ClusterError, MessageTooLarge, NodeDown, NoSuchServer, RemoteError
from clusterkit.kernel.calls import Question
from clusterkit.kernel.deadlines import Deadlines
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import until
from clusterkit.topics.batch import ALL_TAKEN, HEAD, SERVER, pack_batch
from clusterkit.topics.peer import TopicPeer
from clusterkit.wire.messages import pack_call
from clusterkit.wire.payload import PayloadError, decode

logger = logging.getLogger("clusterkit.topics")


class BatchSender:
    """Sends batches to the peers of one node. ``no_topics`` is called with a peer that turns out to use no topics."""

    def __init__(self, kernel: Kernel, no_topics: Callable[[TopicPeer], None]) -> None:
        self._kernel = kernel
        self._loop = kernel.loop
        self._timeout = kernel.config.call_timeout
        self._no_topics = no_topics
        self.due: dict[TopicPeer, None] = {}
        """The peers that get a batch with the next `flush`."""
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
        if peer.request is not None or peer.retry is not None or peer.is_down or not peer.has_topics:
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
        request = peer.request = Question(self._loop, peer.address, "take", partial(self.replied, peer, peer.contacts))
        request.link = link
        number = request.number = kernel.new_number()
        request.body = pack_call(number, SERVER, "take", self._timeout, pack_batch(outbox.stream, batch), None)
        link.waiting[number] = request
        self._in_flight[peer] = self._deadlines.add(peer, self._loop.time() + self._timeout)
        link.send_always(request)  # no limit is needed, because each peer has at most one batch in flight

    def _time_out(self, peer: TopicPeer) -> None:
        """Fail a batch that was not answered in time, so that it is sent again."""
        if (request := peer.request) is not None:
            request.withdraw()
            request.fail(CallTimeout("a batch of topic messages was not answered in time"))

    def _retry_later(self, peer: TopicPeer) -> None:
        peer.retry = self._loop.call_later(peer.backoff.next(), self._retry, peer)

    def _retry(self, peer: TopicPeer) -> None:
        peer.retry = None
        self._send(peer)

    def replied(self, peer: TopicPeer, contacts: int, outcome: tuple[bool, bool, Any]) -> None:
        """Handle the reply to a batch, or an error. ``contacts`` is the peer's count from when the batch was sent."""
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
            peer.outbox.answered(untaken)
            if peer.late:
                peer.report_late()
            self.send_soon(peer)  # after the publishers that this wakes, so that their next messages share a batch
        if self._settled is not None and not self._settled.done():
            self._settled.set_result(None)

    def _read_error(self, peer: TopicPeer, contacts: int, error: Exception) -> Collection[int] | None:
        """Return the indexes of the messages that no subscriber gets, or None to send the batch again."""
        match error:
            case NoSuchServer() if peer.contacts == contacts:  # otherwise it has begun to use topics since
                self._no_topics(peer)
                return ()
            case MessageTooLarge():  # the connection opened only now, and the peer accepts less than expected
                peer.outbox.take_back()
                return None
            case ClusterError() if not isinstance(error, RemoteError):
                return None
        count = peer.outbox.count_sent()
        logger.error("node %s failed to handle a batch of %d topic messages: %s", peer.name, count, error)
        return range(count)

    # -- closing

    def close(self, peers: Iterable[TopicPeer]) -> None:
        """Send nothing more."""
        for peer in peers:
            self.stop(peer)
        self._deadlines.clear()

    def stop(self, peer: TopicPeer) -> None:
        """Send nothing more to a peer."""
        self._in_flight.pop(peer, {}).pop(peer, None)
        peer.stop()

    async def settle(self, peers: Iterable[TopicPeer], deadline: float) -> None:
        """Wait until all peers have received everything, or until ``deadline``."""
        with suppress(TimeoutError):
            while any(peer.is_sending for peer in peers):
                self._settled = self._loop.create_future()
                await until(deadline, self._settled)


def _read_answer(payload: bytes) -> Collection[int] | None:
    """Return the indexes of the messages without a subscriber, or None if the peer cannot take the batch yet."""
    if payload == ALL_TAKEN:
        return ()
    try:
        answer = decode(payload, "reply")
    except PayloadError:
        return None
    is_valid = type(answer) is list and all(type(place) is int for place in answer)
    return answer if is_valid else None
