"""`Topic`, the public API of a topic. ``node.topic("room:42")`` returns one."""

from collections import Counter
from typing import Any, Protocol

from clusterkit.base.checks import Duration
from clusterkit.core.values.payload import encode
from clusterkit.core.values.typed import Generic, V, value_type_of
from clusterkit.errors import UsageError
from clusterkit.services.topics.delivery import Sent
from clusterkit.services.topics.history import check_history
from clusterkit.services.topics.interest import Subscriber
from clusterkit.services.topics.names import check_subscriber, check_topic, is_pattern
from clusterkit.services.topics.presence import Presence, PresenceFeed, pack_meta
from clusterkit.services.topics.queue import MessageQueue, Overflow
from clusterkit.services.topics.subscription import Subscription, TopicMessage


class Publisher(Protocol):
    """Publishes the messages of a node."""

    max_value: int  # bytes

    async def publish(self, topic: str, value: Any, timeout: Duration | None, exclude: Subscription | None) -> Sent:
        """Publish a value, and wait for the nodes that have subscribers."""

    def publish_nowait(self, topic: str, value: Any, exclude: Subscription | None) -> None:
        """Publish a value."""


class TopicsOfNode(Protocol):
    """The topics of a node, as a `Topic` uses them."""

    counters: Counter[str]

    @property
    def publisher(self) -> Publisher:
        """Publishes the messages of the node."""

    def subscription(
        self, topic: str, name: str | None, queue: MessageQueue[TopicMessage], history: int
    ) -> Subscription:
        """Make a subscription, which begins when it is entered."""

    def subscribers(self, topic: str) -> list[Subscriber]:
        """List the subscribers of a topic."""

    def presence(self, feed: PresenceFeed) -> Presence:
        """Fill ``feed`` with its topic's subscribers and their changes, and return a `Presence` that reads it."""

    def keep(self, topic: str, count: int) -> None:
        """Keep the last messages of a topic from now on."""


class Topic(Generic[V]):
    """A named topic of the cluster. It is cheap to create, so create one wherever you need it.

    The messages of one publisher arrive once and in order, even when connections break. A name with ``*`` is a pattern:
    a subscriber of ``"room:*"`` gets the messages of all topics whose names begin with ``room:``.
    """

    __slots__ = ("_history", "_is_pattern", "_publisher", "_topics", "_value_type", "name")

    def __init__(self, topics: TopicsOfNode, name: str, history: int = 0, kind: Any = None) -> None:
        self._value_type = value_type_of(kind)
        self.name = check_topic(name)
        self._is_pattern = is_pattern(name)
        self._topics = topics
        self._publisher = topics.publisher
        self._history = check_history(history)
        if history:
            self._check_single("keep a history")
            topics.keep(name, history)

    def __repr__(self) -> str:
        return f"<Topic {self.name!r}>"

    def _check_single(self, doing: str) -> None:
        if self._is_pattern:
            raise UsageError(f"{self.name!r} is a pattern: to {doing}, name one topic")

    def _prepare(self) -> None:
        self._check_single("publish")
        if self._history:  # the history may have been dropped to make room for other topics
            self._topics.keep(self.name, self._history)

    async def publish(self, value: V, *, timeout: Duration | None = None, exclude: Subscription | None = None) -> Sent:
        """Send a value to all subscribers, and return which nodes it has reached.

        Waits up to ``timeout`` seconds for slow nodes, by default `Config.call_timeout`. A node that does not answer in
        time is listed in the result, and is not an error. Raises `UnsupportedPayload` or `MessageTooLarge` without
        sending anything.

        ``exclude`` is the sender's own subscription on this node, which then does not get the message. The node's other
        subscribers still get it, and so does the history.

        A surrounding `deadline` shortens the wait. If it has already expired, the message is still sent, and the wait
        is at most half a second.

        On a client, it first waits for the messages that `publish_nowait` has queued, for as long as a member accepts
        them. After an attempt to send those has failed, it raises `NodeDown` unless another succeeds within
        ``timeout``, which a surrounding `deadline` shortens. `subscribe` waits likewise, with `Config.call_timeout`.
        """
        if self._is_pattern or self._history:
            self._prepare()
        sent = value if self._value_type is None else self._value_type.pack(value, self._publisher.max_value, encode)
        return await self._publisher.publish(self.name, sent, timeout, exclude)

    def publish_nowait(self, value: V, *, exclude: Subscription | None = None) -> None:
        """Send a value to all subscribers without waiting. ``exclude`` and the errors are as in `publish`.

        When a node cannot keep up, the oldest messages for it are dropped, and its subscribers get a `Lagged`.
        """
        if self._is_pattern or self._history:
            self._prepare()
        sent = value if self._value_type is None else self._value_type.pack(value, self._publisher.max_value, encode)
        self._publisher.publish_nowait(self.name, sent, exclude)

    def subscribe(
        self,
        *,
        name: str | None = None,
        limit: int = 1_000,
        overflow: Overflow = "drop_oldest",
        history: int | None = None,
        meta: Any = None,
    ) -> Subscription[V]:
        """Create a subscription: ``async with topic.subscribe() as messages: async for message in messages``.

        Up to ``limit`` unread messages are queued. When the queue is full, ``overflow`` decides: "drop_oldest" and
        "drop_newest" replace a message with a `Lagged`, and "disconnect" makes the reader raise `SubscriberTooSlow`.

        The subscription begins with up to ``history`` earlier messages, by default as many as this topic keeps. They do
        not count against ``limit``. ``name`` identifies the subscriber in `subscribers` and `presence`, which also show
        its ``meta``: a value of up to 1,024 bytes when packed. A ``meta`` that cannot be packed raises
        `UnsupportedPayload`, and a larger one `MessageTooLarge`.

        A process can subscribe any number of times. The history is collected from all members, and arrives in full,
        whatever its size. It is ordered by ``message.stamp``. If the clock of a publisher is more than a second off, or
        was set back, the age of its messages decides instead.

        The history has a `Lagged` in these cases:

        - A member is down, or does not answer within `Config.call_timeout`.
        - A publisher has exited, and the other nodes received only some of its messages. A node receives a topic only
          while it has a subscriber.
        - The histories of a node have grown beyond 64 MiB together, and it has dropped the topic that was quiet the
          longest.

        On a closing node, a new subscription or `presence` ends immediately, after its history. A handler that loops
        over such subscriptions gets `UsageError`, so that it does not hold up the stop. A loop in a task continues
        until the task is cancelled or the node is closed.
        """
        check_subscriber(name)
        if self._value_type is not None:
            _ = self._value_type.inner  # its `ConfigError` would reach nobody when the first message arrives
        earlier = self._history if history is None else check_history(history)
        if earlier:
            self._check_single("get a history")
        queue = MessageQueue[TopicMessage](limit, overflow, self._topics.counters)
        subscription = self._topics.subscription(self.name, name, queue, earlier)
        subscription.packed_meta, subscription.value_type = pack_meta(meta), self._value_type
        return subscription

    def subscribers(self) -> list[Subscriber]:
        """List the subscribers that this node knows of, sorted by node and name, except on nodes that are down.

        A member knows the subscribers even before it uses a topic itself: when it joins, it waits up to 2 s for the
        lists of the other members.
        """
        return self._topics.subscribers(self.name)

    def presence(self, *, limit: int = 1_000) -> Presence:
        """Follow who subscribes: ``async for event in topic.presence()``. Following does not make you a subscriber.

        It begins with a `Joined` for each current subscriber, and continues without a gap with a `Joined` or `Left` for
        each change. If more than ``limit`` further events are unread, those that cancel out are dropped: the reader
        gets a `Lagged` with their number, and then the net changes. A list of subscribers that is built from the events
        stays right, so the reader need not reload it.

        A subscriber leaves immediately when its block ends, or its node stops or leaves. If its node is killed,
        restarted, removed or cut off, it leaves when that node is down or no longer a member.
        """
        return self._topics.presence(PresenceFeed(self.name, limit))
