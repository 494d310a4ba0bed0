"""Sends the messages in the outboxes of all peers, in batches: one at a time to each peer, and again until it is answered.

Messages that are published in one turn of the event loop share a batch. If the last turn had only one, the next is sent
at once: a publisher that waits for each answer saves a turn.

A batch is a call like any other, but without a task and a future of its own, which would cost more than its messages.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from clusterkit.errors import CallTimeout, ClusterError, MessageTooLarge, NodeDown, NoSuchServer, RemoteError
from clusterkit.kernel.calls import Question
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import until
from clusterkit.topics.batch import ALL_TAKEN, HEAD, SERVER, pack_batch
from clusterkit.topics.peer import TopicPeer
from clusterkit.wire.messages import pack_call
from clusterkit.wire.payload import PayloadError, decode

logger = logging.getLogger("clusterkit.topics")

_LOOK_PERIOD = 0.5  # seconds; a batch may be sent again this much late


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
        self._sent_at: dict[TopicPeer, float] = {}  # when the batches that are on their way were sent
        self._timer: asyncio.TimerHandle | None = None

    # -- when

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
        self._sent_at[peer] = self._loop.time()
        if self._timer is None:
            self._timer = self._loop.call_later(_LOOK_PERIOD, self._look_for_late)
        link.send_always(request)  # there is one for each peer

    def _look_for_late(self) -> None:
        """Send batches again that were not answered in time."""
        self._timer = None
        before = self._loop.time() - self._timeout
        for peer in [peer for peer, sent_at in self._sent_at.items() if sent_at < before]:
            if (request := peer.request) is not None:
                request.withdraw()
                request.fail(CallTimeout("no answer to a batch of topic messages in time"))
        if self._sent_at:
            self._timer = self._loop.call_later(_LOOK_PERIOD, self._look_for_late)

    def _retry_later(self, peer: TopicPeer) -> None:
        peer.retry = self._loop.call_later(peer.backoff.next(), self._retry, peer)

    def _retry(self, peer: TopicPeer) -> None:
        peer.retry = None
        self._send(peer)

    def replied(self, peer: TopicPeer, contacts: int, outcome: tuple[bool, bool, Any]) -> None:
        """Handle the reply to a batch, or an error. ``contacts`` are those of the peer when the batch was sent."""
        if self._sent_at.pop(peer, None) is None:
            return  # the peer was dropped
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
        """Return the places of the messages that no subscriber gets, or None to send the batch again."""
        match error:
            case NoSuchServer() if peer.contacts == contacts:  # else it has started one since
                self._no_topics(peer)
                return ()
            case MessageTooLarge():  # the connection opened only now, and the peer accepts less than expected
                peer.outbox.take_back()
                return None
            case ClusterError() if not isinstance(error, RemoteError):
                return None
        count = peer.outbox.count_sent()
        logger.error("%s cannot take %d messages: %s", peer.name, count, error)
        return range(count)

    # -- the end

    def close(self, peers: Iterable[TopicPeer]) -> None:
        """Send nothing more."""
        for peer in peers:
            self.stop(peer)
        if self._timer is not None:
            self._timer.cancel()

    def stop(self, peer: TopicPeer) -> None:
        """Send nothing more to a peer."""
        self._sent_at.pop(peer, None)
        peer.stop()

    async def settle(self, peers: Iterable[TopicPeer], deadline: float) -> None:
        """Wait until all peers have everything, or to ``deadline``."""
        with suppress(TimeoutError):
            while any(peer.is_sending for peer in peers):
                self._settled = self._loop.create_future()
                await until(deadline, self._settled)


def _read_answer(payload: bytes) -> Collection[int] | None:
    """Return the places of messages without a subscriber; None if the peer cannot take the batch yet."""
    if payload == ALL_TAKEN:
        return ()
    try:
        answer = decode(payload, "reply")
    except PayloadError:
        return None
    is_valid = type(answer) is list and all(type(place) is int for place in answer)
    return answer if is_valid else None
