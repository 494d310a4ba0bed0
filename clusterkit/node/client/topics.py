"""The topics of a client. Its member publishes and subscribes for it."""

import asyncio
import logging
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple, NoReturn, Self

from clusterkit.base.checks import Duration
from clusterkit.base.event_queue import Lagged
from clusterkit.base.text import one_line
from clusterkit.core.actors.handlers import check_timeout
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import inherited
from clusterkit.core.values.payload import PayloadError, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.typed import NO_TYPE, TypeOf, V
from clusterkit.errors import (
    ArgumentError,
    CallError,
    CallTimeout,
    ClusterError,
    LinkFull,
    MailboxFull,
    MessageTooLarge,
    NodeDown,
    UsageError,
)
from clusterkit.node.client.connector import Connector
from clusterkit.node.client.feed import StreamPoller
from clusterkit.node.client.presence import RemotePresence
from clusterkit.runtime import clock, now
from clusterkit.services.topics.batch import HEAD
from clusterkit.services.topics.delivery import Sent
from clusterkit.services.topics.history import NodeRun
from clusterkit.services.topics.presence import Presence, PresenceFeed
from clusterkit.services.topics.queue import MessageQueue
from clusterkit.services.topics.subscription import Subscription, TopicMessage, with_wait
from clusterkit.services.topics.topic import Topic

logger = logging.getLogger("clusterkit.client")

_MAX_BATCH = 48 << 10  # bytes of a request with several messages
_LATE = 1.0  # seconds after which a queued message tells its member how long it has waited
_MAX_KEPT = 10_000  # topics whose `history=` is remembered
_MAX_PUBLISHERS = 2_000  # whose last stamp a subscription remembers
_MAY_BE_LOST = "%d messages of publish_nowait may be lost: %s"
_MESSAGE = 32  # bytes of a message besides its topic and value


class _Message(NamedTuple):
    """A message. Its first four fields are sent to the member."""

    topic: str
    keep: int
    value: bytes
    exclude: int | None
    time: float  # of its publication, on the loop's clock

    @property
    def size(self) -> int:
        return _MESSAGE + len(self.topic.encode()) + len(self.value)


class ClientTopics:
    """The topics of a client: call it with a name to get a `Topic`."""

    def __init__(self, connector: Connector) -> None:
        self.counters: Counter[str] = Counter()
        self._connector = connector
        self._kernel = connector.kernel
        self._kept: dict[str, int] = {}
        self._feeds: dict[object, StreamPoller] = {}  # by subscription
        self._outbox: deque[_Message] = deque()  # of `publish_nowait`
        self._outbox_size = 0
        self._sending: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._failure = ""  # why the last attempt to send a batch has failed; empty after a success
        self._is_behind = False  # whether an attempt has failed since the outbox was last empty
        self._is_without_member = False  # whether the batch is being repeated, because no member has taken it
        self.max_value = self._kernel.config.message_limit - HEAD
        self._queued = self._sent = 0  # messages that have entered and left the outbox
        self._now = clock()
        self._publishing = 0  # requests of `publish` that are under way
        self._dated_until = -inf  # no member has given a message of this client a later `sent_at`; see `_rows`
        self._last_wait = 0.0  # of the last message that `_rows` has returned

    def __call__(self, name: str, *, history: int = 0, type: TypeOf[V] = NO_TYPE) -> Topic[V]:  # noqa: A002
        """Refer to a topic, or to all topics that match a pattern. The member keeps the ``history``."""
        return Topic(self, name, history, type)

    def keep(self, topic: str, count: int) -> None:
        """Record that the member should keep ``count`` messages of a topic as history.

        Later requests about the topic pass the count on to the member.
        """
        self._kept[topic] = max(count, self._kept.pop(topic, 0))
        if len(self._kept) > _MAX_KEPT:
            del self._kept[next(iter(self._kept))]

    def subscribers(self, topic: str) -> NoReturn:
        """Raise `UsageError`: only members know the subscribers."""
        raise UsageError(f"a client does not know the subscribers of {topic!r}: use presence(), or ask on a Node")

    def presence(self, feed: PresenceFeed) -> Presence:
        """Return the `Presence` that reads ``feed``. The member starts to fill the feed at the first read."""
        return Presence(feed, self._kernel, RemotePresence(self._connector, feed).begin)

    # -- publishing

    @property
    def publisher(self) -> Self:
        """Publishes the messages of the client."""
        return self

    def _message(self, topic: str, value: Any, exclude: Subscription | None) -> _Message:
        self._kernel.home.check_sender()
        feed = self._feeds.get(exclude) if isinstance(exclude, Subscription) else None
        if exclude is not None and feed is None and not (isinstance(exclude, Subscription) and exclude.has_ended):
            raise ArgumentError(f"exclude is {exclude!r:.80}: give a subscription that was entered on this client")
        limit = self.max_value
        packed = encode(value, "value", UNTYPED.result, maximum=limit)
        if len(packed) > limit:
            raise MessageTooLarge(f"the value has {len(packed):,} bytes when packed; the maximum is {limit:,}")
        return _Message(topic, self._kept.get(topic, 0), packed, None if feed is None else feed.number, self._now())

    async def publish(self, topic: str, value: Any, timeout: Duration | None, exclude: Subscription | None) -> Sent:
        """Publish a value, and wait for the nodes that have subscribers. Return which nodes were reached or missed.

        Values that `publish_nowait` has queued are sent first.
        """
        seconds = None if timeout is None else check_timeout(timeout)
        message = self._message(topic, value, exclude)
        if self._sent < self._queued:
            await self._send_earlier(seconds or self._kernel.config.call_timeout, inherited(inf)[0])

        self._publishing += 1
        try:
            reached, missed = await self._connector.request("topic.publish", *message[:4], timeout=seconds)
        except BaseException as error:
            if getattr(error, "executed", None) != "no":
                self._note_doubt(seconds)
            raise
        finally:
            self._publishing -= 1
            self._dated_until = max(self._dated_until, self._now())
        return Sent(tuple(reached), tuple(missed))

    async def publish_hedged(self, topic: str, value: Any, timeout: float) -> Sent:
        """Publish a value whose subscribers drop duplicates. ``timeout`` also bounds the wait for a stalled member."""
        reached, missed = await self._connector.hedged(
            "topic.publish", *self._message(topic, value, None)[:4], limit=timeout
        )
        return Sent(tuple(reached), tuple(missed))

    def publish_nowait(self, topic: str, value: Any, exclude: Subscription | None) -> None:
        """Queue a value. Raises `LinkFull` if `Config.outbox_size` bytes of earlier values still wait to be sent.

        If an outage has filled the queue, the oldest values make room instead, as in a member's outbox.
        """
        message = self._message(topic, value, exclude)
        while self._outbox_size >= self._kernel.config.outbox_size:
            if not self._is_behind:
                raise LinkFull(
                    f"{len(self._outbox):,} messages of this client are not sent yet: use publish(), which waits"
                )
            self._outbox_size -= self._outbox.popleft().size
        self._outbox.append(message)
        self._outbox_size += message.size
        self._queued += 1
        if self._sending is None or self._sending.done():
            self._sending = self._connector.tasks.spawn(self._send_outbox(), "publish")

    async def _send_outbox(self) -> None:
        try:
            while self._outbox:
                batch = [self._outbox.popleft()]
                size = batch[0].size
                while self._outbox and size + self._outbox[0].size <= _MAX_BATCH:
                    batch.append(self._outbox.popleft())
                    size += batch[-1].size
                self._outbox_size -= size
                await self._send_batch(batch)

                # Dropped messages count as sent only now, so that no waiting `publish` overtakes the batch.
                if dropped := self._queued - self._sent - len(batch) - len(self._outbox):
                    logger.warning("%d messages of publish_nowait were dropped, because the queue was full", dropped)
                self._sent += len(batch) + dropped
                self._progress.set()
        except ClusterError as error:
            self._drop_outbox(str(error))
        except asyncio.CancelledError:
            self._drop_outbox("the client was closed")
            raise
        finally:
            self._failure, self._is_behind = "", False

    async def _send_batch(self, batch: list[_Message]) -> None:
        """Send a batch of messages, retrying until a member has accepted the batch or may have accepted it."""
        while True:
            try:
                await self._connector.request("topic.publish_nowait", partial(self._rows, batch))
            except CallError as error:
                self._failure, self._is_behind = str(error), True
                if error.executed != "no" or not isinstance(error, (NodeDown, CallTimeout, MailboxFull)):
                    logger.warning(_MAY_BE_LOST, len(batch), one_line(str(error)))
                    self._note_doubt(None)
                    break
                if not self._is_without_member:
                    logger.warning("the messages of publish_nowait are waiting for a member: %s", one_line(str(error)))
                self._is_without_member = True
                self._progress.set()
            else:
                self._failure = ""
                break
        self._is_without_member = False
        self._dated_until = max(self._dated_until, self._now() - self._last_wait)

    def _note_doubt(self, timeout: float | None) -> None:
        """Note that a request has ended without an answer. Its member may still accept it until its timeout."""
        self._dated_until = max(self._dated_until, self._now() + (timeout or self._kernel.config.call_timeout))

    def _rows(self, batch: list[_Message]) -> list[Sequence[Any]]:
        """Return a batch as it is sent now. A late message gets a fifth field: how long it has waited.

        The member subtracts that wait from the time at which it accepts the message, so the client's wall clock does
        not matter. But it may accept a request at any time before that one expires. A wait therefore counts only from
        `_dated_until`, and not while a `publish` is under way. Otherwise the client's last message could seem older
        than the message before it, and a history would keep the wrong one.
        """
        time, self._last_wait = self._now(), 0.0
        rows: list[Sequence[Any]] = [message[:4] for message in batch]
        if not self._publishing and time - max(batch[0].time, self._dated_until) >= _LATE:
            for place, message in enumerate(batch):
                self._last_wait = time - max(message.time, self._dated_until)
                rows[place] = (*rows[place], self._last_wait)
        return rows

    def _drop_outbox(self, why: str) -> None:
        logger.warning(_MAY_BE_LOST, self._queued - self._sent, one_line(why))
        self._outbox.clear()
        self._is_without_member = False
        self._outbox_size, self._sent = 0, self._queued
        self._progress.set()

    async def _send_earlier(self, timeout: float, deadline: float = inf) -> None:
        """Wait for the queued messages, so that a request does not overtake them.

        After a failed attempt, raises `NodeDown` unless one succeeds within ``timeout`` seconds and by ``deadline``.
        """
        if not await self._wait_until_sent(lambda: min(now() + timeout, deadline) if self._failure else None):
            raise NodeDown(
                f"earlier messages of publish_nowait are not sent yet: {self._failure}", reason="unreachable"
            )

    async def flush(self) -> None:
        """Wait for the queued messages before a close. Without a member, wait `Config.call_timeout` from this call."""
        # A batch that is in doubt does not end the wait, because the next member may accept the others.
        end = now() + self._kernel.config.call_timeout
        await self._wait_until_sent(lambda: end if self._is_without_member else None)

    async def _wait_until_sent(self, find_end: Callable[[], float | None]) -> bool:
        """Wait until all currently queued messages have been sent or dropped. Return False on a timeout.

        A long queue may take any time while a member accepts it. So ``find_end`` is asked after each attempt: a time
        limits the wait unless it has a limit already, and None lifts the limit.
        """
        queued = self._queued
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                while self._sent < queued:
                    if (end := find_end()) is None or limit.when() is None:
                        limit.reschedule(end)
                    self._progress.clear()
                    await self._progress.wait()
        return self._sent >= queued

    # -- subscribing

    def subscription(
        self, topic: str, name: str | None, queue: MessageQueue[TopicMessage], history: int
    ) -> Subscription:
        """Make a subscription, which begins when it is entered, with up to ``history`` earlier messages."""
        begin = partial(self._begin, queue, history)
        return Subscription(topic, name, queue, begin, self._end, self._kernel.loop)

    async def _begin(self, queue: MessageQueue[TopicMessage], history: int, subscription: Subscription) -> None:
        self._kernel.home.check()
        await self._send_earlier(self._kernel.config.call_timeout)
        reader = _Subscriber(self._kernel, subscription, queue, self._kept.get(subscription.topic, 0), history)
        operation = "topic.subscribe" if subscription.packed_meta is None else "topic.subscribe_with_meta"
        feed = StreamPoller(self._connector, operation, reader)
        await feed.open()
        reader.history = 0  # after a fail-over it would repeat messages
        self._feeds[subscription] = feed

    def _end(self, subscription: object) -> None:
        if (feed := self._feeds.pop(subscription, None)) is not None:
            feed.close()


class _Subscriber:
    """Puts the items that a `StreamPoller` delivers into a subscription."""

    def __init__(
        self, kernel: Kernel, subscription: Subscription, queue: MessageQueue[TopicMessage], keep: int, history: int
    ) -> None:
        self._kernel = kernel
        self.history = history
        self._subscription = subscription
        self._queue = queue
        self._keep = keep
        self._earlier: list[TopicMessage | Lagged] | None = []  # None once the history is complete
        self._stamps: OrderedDict[NodeRun, int] = OrderedDict()  # of each publisher's last message, the latest last

    def arguments(self) -> Sequence[Any]:
        arguments = self._subscription.topic, self._keep, self._subscription.name, self.history
        return arguments if self._subscription.packed_meta is None else (*arguments, self._subscription.packed_meta)

    async def deliver(self, items: list[Any]) -> None:
        for fields in items:
            if fields is None:
                self._end_history()
                continue
            if not isinstance(fields, int) and self._is_repeat(*fields[2:5]):
                continue
            item = Lagged(fields) if isinstance(fields, int) else _unpack(self._kernel, self._subscription, *fields)
            if self._earlier is not None:
                self._earlier.append(item)
                continue
            if self._subscription.unread >= self._queue.limit:
                await asyncio.sleep(0)  # one reply may hold more than the queue: let a reader that keeps up take some
            if self._subscription.has_ended:
                return
            if isinstance(item, Lagged):
                self._subscription.put_gap(item.missed)
            else:
                self._subscription.receive((item.sender, item.incarnation), 0, item)

    def _is_repeat(self, sender: str, stamp: int, incarnation: int) -> bool:
        """Note a message, and return whether it has arrived before.

        After a fail-over, the new member can get messages late that the former member has already delivered.
        """
        publisher = sender, incarnation
        if stamp <= self._stamps.get(publisher, -1):
            return True
        self._stamps[publisher] = stamp
        self._stamps.move_to_end(publisher)
        if len(self._stamps) > _MAX_PUBLISHERS:
            self._stamps.popitem(last=False)
        return False

    def _end_history(self) -> None:
        if self._earlier:
            self._queue.begin_with(self._earlier)
            self._subscription.wake()
        self._earlier = None

    def restarted(self) -> None:
        self._end_history()
        self._subscription.put_gap(0)

    def ended(self, error: Exception | None) -> None:
        if error is not None:
            logger.error("the subscription to %r has ended: %s", self._subscription.topic, one_line(str(error)))
        self._subscription.close()


def _unpack(
    kernel: Kernel,
    reader: Subscription,
    topic: str,
    packed: bytes,
    sender: str,
    stamp: int,
    incarnation: int,
    waited: float = 0.0,
) -> TopicMessage | Lagged:
    try:
        value = reader.decode(packed, "value", reader.value_type or UNTYPED.result, kernel)
        if waited:
            return with_wait(TopicMessage(topic, value, sender, stamp, incarnation), waited)
        return TopicMessage(topic, value, sender, stamp, incarnation)
    except PayloadError as error:
        logger.warning("a message of the topic %r cannot be read here: %s", topic, one_line(str(error)))
        return Lagged(1)
