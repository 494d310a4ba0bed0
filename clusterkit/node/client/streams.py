"""The subscriptions and watches that a member keeps for one client.

The client polls each stream, so nothing is sent that it has not asked for. While it does not poll, messages wait in the
subscription's queue and changes in the watch's backlog, and both are bounded.
"""

from collections import deque
from contextlib import aclosing
from sys import maxsize
from typing import Any

from clusterkit.base.event_queue import Lagged
from clusterkit.errors import UsageError
from clusterkit.node.admin.polling import Items, PolledStream, StreamItem
from clusterkit.node.client.protocol import MAX_STREAMS, POLL
from clusterkit.runtime import Tasks
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.routing.pages import Scope
from clusterkit.services.topics.presence import PresenceFeed
from clusterkit.services.topics.presence_queue import PresenceChange
from clusterkit.services.topics.queue import MessageQueue
from clusterkit.services.topics.subscription import Subscription, TopicMessage, wait_of
from clusterkit.services.topics.watchers import Watchers

_MAX_BATCH = 48 << 10  # bytes of a reply with several items; it fits into the smallest `Config.message_limit`
_MAX_QUEUED = 16 << 20  # bytes in all subscriptions of one client
_MAX_CHANGES = 10_000  # of presence that wait for a client before they are merged
_MESSAGE = 200  # bytes of a message besides its topic and value


class QueueBudget:
    """The bytes that wait in the subscriptions of one client."""

    used = 0


class BudgetedQueue(MessageQueue[TopicMessage]):
    """A queue of packed messages that drops its oldest ones while the client's budget is exceeded."""

    def __init__(self, budget: QueueBudget) -> None:
        super().__init__(maxsize, "drop_oldest")
        self._budget = budget
        self._sizes: deque[int] = deque()

    def offer(self, message: TopicMessage) -> bool:
        """Add a message, and return whether it is in the queue."""
        size = _size_of(message)
        while self._sizes and self._budget.used + size > _MAX_QUEUED:
            self._drop_oldest()
            self._budget.used -= self._sizes.popleft()
        if self._budget.used >= _MAX_QUEUED:  # the other queues of the client have it all
            self.put_gap(1, "dropped")
            return False
        self._sizes.append(size)
        self._budget.used += size
        return super().offer(message)

    def take(self) -> TopicMessage | Lagged | None:
        """Take the next message or gap."""
        is_history = self.has_history
        item = super().take()
        if isinstance(item, TopicMessage) and not is_history:
            self._budget.used -= self._sizes.popleft()
        return item

    def release(self) -> None:
        """Give the bytes of the messages that are still queued back to the budget."""
        self._budget.used -= sum(self._sizes)
        self._sizes.clear()


def _size_of(message: TopicMessage) -> int:
    return _MESSAGE + len(message.topic.encode()) + len(message.value)


def _item_of(message: TopicMessage | Lagged) -> StreamItem:
    if isinstance(message, Lagged):
        return StreamItem(message.missed, _MESSAGE)
    fields = [message.topic, message.value, message.sender, message.stamp, message.incarnation]
    if wait_of(message):
        fields.append(wait_of(message))
    return StreamItem(fields, _size_of(message))


async def messages_of(subscription: Subscription, queue: BudgetedQueue) -> Items:
    """Yield the history of a subscription, None at its end, and then each new message."""
    try:
        async with subscription:
            yield None
            while subscription.has_history:
                yield _item_of(await anext(subscription))
            yield StreamItem(None, _MESSAGE)
            async for message in subscription:
                yield _item_of(message)
    finally:
        queue.release()


async def presence_of(watchers: Watchers, topic: str) -> Items:
    """Yield the subscribers of a topic, None at their end, and then each change."""
    feed = PresenceFeed(topic, _MAX_CHANGES)
    watchers.add(feed)
    present = list(iter(feed.queue.take, None))  # before any change can be merged with them
    try:
        yield None
        if feed.has_ended:  # the member is stopping, and its list must not be taken for an empty one
            return
        for subscriber in present:
            yield _item_of_change(subscriber)
        yield StreamItem(None, _MESSAGE)
        while (change := await feed.next()) is not None:
            yield _item_of_change(change)
    finally:
        feed.end()


def _item_of_change(change: PresenceChange | Lagged) -> StreamItem:
    if isinstance(change, Lagged):
        return StreamItem(change.missed, _MESSAGE)
    return StreamItem(list(change), _MESSAGE + len((change.name or "").encode()) + len(change.meta or b""))


async def updates_of(backend: Backend, scope: Scope) -> Items:
    """Yield the updates of a watch."""
    async with aclosing(await backend.watch(scope)) as source:
        yield None
        while (update := await source.next()) is not None:
            yield StreamItem(list(update), update.size + 3 * len(update.key))  # a character has up to four bytes


class Streams:
    """The streams of one client, by the numbers that it has given them."""

    def __init__(self, tasks: Tasks) -> None:
        self.budget = QueueBudget()
        self._tasks = tasks
        self._streams: dict[int, tuple[PolledStream, Subscription | None]] = {}

    async def open(self, number: int, items: Items, subscription: Subscription | None = None) -> None:
        """Start the stream ``number``, and raise any error that its source ``items`` raises at the start.

        ``subscription`` is None if the stream belongs to a watch.
        """
        self.close(number)
        if len(self._streams) >= MAX_STREAMS:
            raise UsageError(
                f"a client may have {MAX_STREAMS:,} subscriptions and watches: use a pattern or a shorter prefix,"
                " or open a Node"
            )
        self._streams[number] = (stream := PolledStream(items, _MAX_BATCH, self._tasks)), subscription
        try:
            await stream.begun()
        except BaseException:
            self.close(number)
            raise

    async def poll(self, number: int) -> list[Any] | None:
        """Return the next items of a stream, or an empty list after `POLL` seconds.

        Return None if the stream has ended, or if there is no stream with this number.
        """
        return await self._streams[number][0].poll(POLL) if number in self._streams else None

    def subscription(self, number: int | None) -> Subscription | None:
        """Return the subscription of a stream, or None if the stream is unknown, has ended or is not a subscription."""
        if number is None or number not in self._streams:
            return None
        stream, subscription = self._streams[number]
        return None if stream.task.done() else subscription

    def close(self, number: int) -> None:
        """End a stream, if it exists."""
        if number in self._streams:
            self._streams.pop(number)[0].task.cancel()

    def close_all(self) -> None:
        """End all streams."""
        for number in list(self._streams):
            self.close(number)
