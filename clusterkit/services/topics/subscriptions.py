"""The subscriptions of one node: starting and ending them, and delivering messages to them."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain

from clusterkit.base.event_queue import Lagged
from clusterkit.base.tally import RecentCounts
from clusterkit.core.kernel.events import DeadLetter
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.listeners import EventStream
from clusterkit.core.kernel.turns import inherited
from clusterkit.core.values.payload import PayloadError
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import ArgumentError
from clusterkit.runtime import paced, until
from clusterkit.runtime.waiter import Waiter
from clusterkit.services.topics.earlier import EarlierMessages
from clusterkit.services.topics.history import KeptMessage, NodeRun, TopicHistories
from clusterkit.services.topics.interest import Interest
from clusterkit.services.topics.names import BACK_END, Patterns, is_pattern, matches
from clusterkit.services.topics.notes import ALL, is_missed, overlaps
from clusterkit.services.topics.peers import Peers, TopicPeer
from clusterkit.services.topics.queue import LossCause, MessageQueue
from clusterkit.services.topics.subscription import LATE_PAUSE, Subscription, TopicMessage, with_wait

_MAX_CACHED = 65_536  # topics whose subscribers are cached; a pattern may match any number of topics
_MAX_LOSSES = 64
_MOMENT = 0.05  # seconds in which an idle child answers, so that its first look at the subscribers is right


class Subscriptions:
    """The subscriptions of one node."""

    def __init__(
        self, kernel: Kernel, peers: Peers, interest: Interest, history: TopicHistories, earlier: EarlierMessages
    ) -> None:
        self.losses = RecentCounts[tuple[str, str | None, LossCause]](_MAX_LOSSES)
        """The lost messages, by topic, name of the subscriber and cause."""
        self._kernel = kernel
        self._peers = peers
        self._interest = interest
        self._history = history
        self._earlier = earlier
        self._numbers: dict[Subscription, int] = {}
        self._by_topic: defaultdict[str, dict[int, Subscription]] = defaultdict(dict)  # by topic or pattern
        self._patterns = Patterns()  # the keys of `_by_topic` that are patterns
        self._matching: dict[str, list[list[Subscription]]] = {}  # a cache of `_find`, by topic
        self._ending: deque[Subscription] = deque()  # during `aclose`, which is repeated if it is cancelled
        self._is_closed = False
        self._spares_back_ends = True

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[Subscription]:
        return iter(self._numbers)

    # -- messages

    def deliver(
        self,
        topic: str,
        publisher: NodeRun,
        number: int,
        stamp: int,
        value: bytes,
        woken: list[Waiter] | None = None,
        exclude: Subscription | None = None,
        waited: float = 0.0,
    ) -> bool:
        """Deliver a message to all subscribers of its topic except ``exclude``. Return whether any queued it."""
        groups = self._matching.get(topic) or self._find(topic)
        if topic in self._history.topics:
            self._history.add(
                topic, KeptMessage(*publisher, number, stamp, value, self._kernel.loop.time(), waited=waited)
            )
            if not groups:
                self._interrupt(topic)
        is_taken = False
        for group in groups:
            readers = group if exclude is None else [subscriber for subscriber in group if subscriber is not exclude]
            if readers and (message := self._unpack(readers[0], topic, publisher, stamp, value, waited)):
                for subscriber in readers:
                    if subscriber.receive(publisher, number, message, woken):
                        is_taken = True
            else:
                for subscriber in readers:
                    subscriber.put_gap(1)
        return is_taken

    def check_own(self, subscription: object) -> None:
        """Raise `UsageError` unless a subscription belongs to this node or has ended."""
        if isinstance(subscription, Subscription) and (subscription in self._numbers or subscription.has_ended):
            return
        if not self._ending:  # otherwise it may be halfway through `aclose`
            raise ArgumentError(f"exclude is {subscription!r:.80}: pass a subscription that was entered on this node")

    def _find(self, topic: str) -> list[list[Subscription]]:
        """Return the subscriptions that get the messages of a topic, in groups that can share a decoded value."""
        found = list(self.of(topic).values())
        for pattern in self._patterns.matching(topic):
            found += self._by_topic[pattern].values()
        groups: dict[object, list[Subscription]] = {}
        for subscription in found:
            groups.setdefault((subscription.keeps_packed, subscription.value_type, subscription.decode), []).append(
                subscription
            )
        if found:
            if len(self._matching) >= _MAX_CACHED:
                self._matching.clear()
            self._matching[topic] = list(groups.values())
        return list(groups.values())

    def _unpack(
        self, reader: Subscription, topic: str, publisher: NodeRun, stamp: int, value: bytes, waited: float
    ) -> TopicMessage | None:
        """Decode a message for a subscriber. If its value cannot be read, report a dead letter and return None."""
        try:
            codec = reader.value_type or UNTYPED.result
            decoded = value if reader.keeps_packed else reader.decode(value, "value", codec, self._kernel)
            if waited:
                return with_wait(TopicMessage(topic, decoded, publisher[0], stamp, publisher[1]), waited)
            return TopicMessage(topic, decoded, publisher[0], stamp, publisher[1])
        except PayloadError as error:
            reason = f"it cannot be read here: {error}"
            self._kernel.events.notify(DeadLetter(self._kernel.id, f"topic {topic}", reason, "no"))
            return None

    def _interrupt(self, topic: str) -> None:
        """Note in the histories that this node may miss the next messages of a topic or pattern."""
        self._history.interrupt(
            filter(partial(matches, topic), self._history.topics) if is_pattern(topic) else [topic],
            (self._kernel.id.name, self._kernel.id.incarnation),
        )

    def put_gap(self, topic: str, missed: int) -> None:
        """Send a `Lagged` to all subscribers of a topic."""
        self._interrupt(topic)
        for subscription in chain.from_iterable(self._matching.get(topic) or self._find(topic)):
            subscription.put_gap(missed)

    def put_gap_before(self, topic: str, time: float) -> None:
        """Send a `Lagged` to the subscribers that may have missed a publication on ``topic`` at ``time``.

        These are the subscribers that had subscribed by ``time``. The arguments come from a note
        (`clusterkit.services.topics.notes`), so ``topic`` may be a pattern.
        """
        if is_pattern(topic):
            found = [reader for reader in self._numbers if overlaps(topic.removesuffix(ALL), reader.topic)]
        else:
            found = list(chain.from_iterable(self._matching.get(topic) or self._find(topic)))
        if older := [reader for reader in found if is_missed(time, reader.since, self._peers.met_at)]:
            self._interrupt(topic)
        for subscription in older:
            subscription.put_gap(0)

    # -- starting and ending

    def new(
        self,
        topic: str,
        name: str | None,
        queue: MessageQueue[TopicMessage],
        history: int,
        check_open: Callable[[], None],
    ) -> Subscription:
        """Create a subscription. It starts when it is entered, with up to ``history`` earlier messages."""

        async def begin(entered: Subscription) -> None:
            check_open()
            await self._begin(entered, history)

        queue.on_loss = lambda cause, count: self.losses.add(
            (topic, name, cause), self._kernel.loop.time(), count=count
        )
        return Subscription(topic, name, queue, begin, self._end, self._kernel.loop)

    async def _begin(self, subscription: Subscription, history: int) -> None:
        number = self._numbers[subscription] = self._peers.new_number()
        topic = subscription.topic

        # If a history is wanted, new messages are held back until it is collected. This node's own messages up to
        # `published` belong to the history, and its later ones arrive through the subscription.
        if history:
            subscription.hold()
        published = self._history.published

        self._by_topic[topic][number] = subscription
        if is_pattern(topic):
            self._patterns.add(topic)
        self._forget_matching(topic)
        self._interest.add(self._kernel.id.name, topic, number, subscription.name, subscription.packed_meta)
        for peer in self._peers.by_name.values():
            if peer.has_topics:  # any other peer gets all subscribers when it begins to use topics
                peer.outbox.change(topic, number, subscription.name, subscribes=True, meta=subscription.packed_meta)

        # Collect the history only after the peers know of the subscriber, so that no message falls between the two.
        try:
            deadline = inherited(self._kernel.loop.time() + self._kernel.config.call_timeout)[0]
            silent = await self._inform(subscription, deadline)
            if self._peers.strangers is not None:
                await self._peers.strangers.announce(topic)
            subscription.since = self._kernel.loop.time()
            if history:
                kept, until = await self._earlier.collect(topic, history, published, silent)
                subscription.release([self._kept_for(subscription, item) for item in kept], until)
            if self._must_end(subscription):
                subscription.is_late = True
                subscription.close()
                self._end(subscription)
                await asyncio.sleep(LATE_PAUSE)
        except BaseException:
            await subscription.aclose()
            raise

    def _kept_for(self, subscription: Subscription, item: KeptMessage | Lagged) -> TopicMessage | Lagged:
        if isinstance(item, Lagged):
            return item
        message = self._unpack(subscription, subscription.topic, item.publisher, item.stamp, item.value, item.waited)
        return message or Lagged(1)

    def _end(self, subscription: EventStream[TopicMessage]) -> None:
        if not isinstance(subscription, Subscription) or (number := self._numbers.pop(subscription, None)) is None:
            return
        topic = subscription.topic
        del self._by_topic[topic][number]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
            if is_pattern(topic):
                self._patterns.remove(topic)
            self._interrupt(topic)
        self._forget_matching(topic)
        self._interest.remove(self._kernel.id.name, topic, number)
        for peer in self._peers.by_name.values():
            peer.late.pop(subscription, None)
            if peer.has_topics:
                peer.outbox.change(topic, number, None, subscribes=False)
                self._peers.sender.send_soon(peer)

    def _forget_matching(self, topic: str) -> None:
        """Invalidate the cached subscribers of a topic, or of all topics if it is a pattern."""
        if is_pattern(topic):
            self._matching.clear()
        else:
            self._matching.pop(topic, None)

    async def _inform(self, subscription: Subscription, deadline: float) -> set[str]:
        """Wait until this node and all other members know each other's subscribers.

        Returns the members that did not answer in time. These members, and any that are down, learn about the
        subscribers later; see `TopicPeer.report_late`. A passive child gets only a moment, and does not count as late.
        """
        done: asyncio.Future[None] = self._kernel.loop.create_future()
        waiting: set[str] = set()

        def informed(peer: TopicPeer) -> None:
            waiting.discard(peer.name)
            if peer.is_down and not peer.is_passive and subscription in self._numbers:  # it has not answered
                peer.late.setdefault(subscription, peer.outbox.changed)
            if not waiting and not done.done():
                done.set_result(None)

        peers = self._peers.by_name
        for name, peer in peers.items():
            if peer.is_passive and (peer.is_down or self._kernel.now() > peer.unanswered_since + _MOMENT):
                self._peers.sender.send_soon(peer)
            elif peer.is_down:
                peer.late[subscription] = peer.outbox.changed
            elif peer.has_topics:
                waiting.add(name)
                peer.when_informed(partial(informed, peer))
                self._peers.sender.send_soon(peer)
        if passive := [peers[name] for name in waiting if peers[name].is_passive]:
            await asyncio.wait([done], timeout=_MOMENT)
            waiting -= {peer.name for peer in passive if peer.is_passive}
        if waiting:
            with suppress(TimeoutError):
                await until(deadline, done)
        for name in waiting & peers.keys():
            peers[name].late[subscription] = peers[name].outbox.changed
        return waiting

    def end_streams(self) -> None:
        """End all present and future subscriptions, except those of back ends. Queued messages can still be read."""
        self._is_closed = True
        for subscription in list(filter(self._must_end, self._numbers)):
            subscription.close()
            self._end(subscription)

    async def aclose(self) -> None:
        """End all subscriptions.

        The readers are woken only after all subscriptions are removed, because a woken reader may publish to the rest.
        """
        self._is_closed, self._spares_back_ends = True, False
        self._ending.extend(self._numbers)
        async for subscription in paced(self._ending):
            self._end(subscription)
        async for _ in paced(range(len(self._ending))):
            self._ending.popleft().close()

    def _must_end(self, subscription: Subscription) -> bool:
        return self._is_closed and not (self._spares_back_ends and subscription.name == BACK_END)

    # -- inspection

    def of(self, topic: str) -> Mapping[int, Subscription]:
        """Return the subscriptions to exactly this topic or pattern, by number."""
        return self._by_topic.get(topic, {})
