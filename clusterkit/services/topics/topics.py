"""`Topics`: the topics of one node, as ``node.topic``.

::

    publish    publisher -> outbox of each peer -> sender    batches of messages, and of changes of the subscribers
    subscribe  receiver -> subscriptions -> queue of each subscriber
    presence   receiver -> interest -> watchers -> queue of each reader

`clusterkit.services.topics.outbox` has the rules of sending, and `clusterkit.services.topics.notes` those of reporting
what was not sent. `clusterkit.services.topics.strangers` serves the members that share only a database.

A node takes part as soon as it or any other member uses a topic, so every member knows the subscribers, and a ring
without topics exchanges no lists.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from threading import get_ident

from clusterkit.base.identity import NodeId
from clusterkit.clocks.hybrid import HybridClock
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import PARENT_KEY
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.core.kernel.request import Request
from clusterkit.core.values.typed import NO_TYPE, TypeOf, V
from clusterkit.runtime import now
from clusterkit.runtime.waiter import Waiter
from clusterkit.services.store.sql.database import database_of
from clusterkit.services.topics.batch import SERVER, unpack_batch
from clusterkit.services.topics.earlier import EarlierMessages
from clusterkit.services.topics.history import TopicHistories
from clusterkit.services.topics.interest import Interest, Subscriber
from clusterkit.services.topics.joining import ask_for_subscribed, wait_for_lists
from clusterkit.services.topics.peers import FLUSH, PASSIVE_KEY, Peers
from clusterkit.services.topics.presence import Presence, PresenceFeed, unpack_meta
from clusterkit.services.topics.publisher import MessagePublisher
from clusterkit.services.topics.queue import MessageQueue
from clusterkit.services.topics.receiver import BatchReceiver
from clusterkit.services.topics.strangers import Strangers
from clusterkit.services.topics.subscription import Subscription, TopicMessage
from clusterkit.services.topics.subscriptions import Subscriptions
from clusterkit.services.topics.topic import Topic
from clusterkit.services.topics.watchers import Watchers

_LEARN = 2.0  # seconds for which a join waits for the subscribers of the other members


class Topics:
    """The topics of a node: call it with a name to get a `Topic`."""

    def __init__(self, node: Host) -> None:
        self._node = node
        kernel = self._kernel = node.kernel
        self.interest = Interest()
        """All subscribers that this node knows of, here and elsewhere."""
        self.counters: Counter[str] = Counter(published=0, received=0, lost=0, lagged=0)
        """Message counts: published here, received from peers, lost on the way here, dropped for slow readers."""

        self._history = TopicHistories()
        clock = HybridClock()
        self.peers = Peers(node, self.interest)
        self.watchers = Watchers(kernel, self.interest, self.peers)
        self._earlier = EarlierMessages(kernel, self.peers, self._history)
        self.subscriptions = Subscriptions(kernel, self.peers, self.interest, self._history, self._earlier)
        self.peers.on_gap = self.subscriptions.put_gap_before
        self.publisher = MessagePublisher(
            kernel, node.ring, self.peers, self.interest, self.subscriptions, self._history, clock, self.counters
        )
        self._receiver = BatchReceiver(
            kernel, self.peers, self.interest, self.subscriptions, self._earlier, clock, self.counters
        )

        self._unfollow: list[Callable[[], object]] = []
        self._is_closed = False
        if PARENT_KEY in node.ring.own_metadata.meta:
            node.ring.own_metadata.put(PASSIVE_KEY, True)

        # The node takes part in topics only from `_begin` on, which a peer's call or a join may trigger too.
        kernel.inbound.handlers[SERVER] = self._first_contact
        node.ring.own_metadata.after_join.append(self._learn_subscribers)
        kernel.inbound.served_while_leaving.add(SERVER)  # a node that publishes must learn of new subscribers
        node.close_plan.add(Stage.BEFORE_ACTORS, self._end_subscriptions)
        node.close_plan.add(Stage.AFTER_ACTORS, self.aclose)

    def __call__(self, name: str, *, history: int = 0, type: TypeOf[V] = NO_TYPE) -> Topic[V]:  # noqa: A002
        """Return a topic, or all topics that match a pattern such as ``"room:*"``.

        Each node that asks for a ``history`` keeps that many of the last messages for later subscribers.
        With a ``type``, publishing another value raises `UnsupportedPayload`, and a message that does not fit arrives
        as a `Lagged`. Raises `ConfigError` for an invalid type, and unless the name is a string of 1 to 1,024 bytes.
        """
        if not self._unfollow or PASSIVE_KEY in self._node.ring.own_metadata.meta:
            self._on_loop(self._begin)
            self._on_loop(self.peers.become_active)
        return Topic(self, name, history, type)

    def _on_loop(self, work: Callable[..., object], *args: object) -> None:
        """Run set-up work for a topic on the event loop: now, or soon if another thread has called ``node.topic``."""
        if self._is_closed or self._kernel.home.thread in (0, get_ident()):  # 0 in a forked child
            self.publisher.check_open()
            work(*args)
        else:
            self._kernel.loop.call_soon_threadsafe(work, *args)

    def _first_contact(self, request: Request, woken: list[Waiter]) -> None:
        if request.handler != "subscribed":
            self._begin()
        self._receiver.handle(request, woken)

    def take_carried(self, node: NodeId, batch: bytes) -> list[int] | None:
        """Handle a batch that a client has carried from another node. Not part of the public interface."""
        self._begin()
        woken: list[Waiter] = []
        untaken = self._receiver.take(node, unpack_batch(batch), woken)
        for waiter in woken:
            waiter.resume_later()
        return untaken

    async def _learn_subscribers(self, member: NodeId) -> None:
        deadline = now() + _LEARN
        names = await ask_for_subscribed(self._kernel, member, deadline)
        if names:
            self._begin()
            await wait_for_lists(self.peers, names, deadline)

    def _begin(self) -> None:
        """Start handling topic calls from other nodes and tracking the ring's members, unless started or closed."""
        if self._unfollow or self._is_closed:
            return
        self._kernel.inbound.handlers[SERVER] = self._receiver.handle
        ring, look = self._node.ring, self.peers.look
        self._unfollow = [ring.own_metadata.follow(look), ring.own_metadata.before_leave(self._before_leave)]
        self._unfollow += [ring.on(LinkUp, self.peers.link_opened), ring.on(LinkDown, self.peers.link_closed)]
        for member in ring.members:
            look(member.name)
        database = database_of(self._node)
        if database is not None:
            self.peers.strangers = Strangers(
                self._node,
                database,
                self.peers.has_met,
                self._receiver.take_relayed,
                self.subscriptions.put_gap_before,
            )

    def subscription(
        self, topic: str, name: str | None, queue: MessageQueue[TopicMessage], history: int
    ) -> Subscription:
        """Make a subscription, which begins when it is entered, with up to ``history`` earlier messages."""
        return self.subscriptions.new(topic, name, queue, history, self.publisher.check_open)

    def presence(self, feed: PresenceFeed) -> Presence:
        """Fill ``feed`` with its topic's subscribers and their changes, and return a `Presence` that reads it."""
        self._on_loop(self.watchers.add, feed)
        return Presence(feed, self._kernel)

    def keep(self, topic: str, count: int) -> None:
        """Keep the last messages of a topic from now on."""
        self._on_loop(self._history.keep, topic, count)

    # -- inspection

    def subscribers(self, topic: str) -> list[Subscriber]:
        """List the subscribers of a topic on nodes that are not down."""
        known = self.interest.subscribers(topic, partial(unpack_meta, kernel=self._kernel))
        found = [subscriber for subscriber in known if not self.is_down(subscriber.node)]
        return sorted(found, key=lambda each: (each.node, each.name or ""))

    @property
    def is_used(self) -> bool:
        """Whether this node's topic service has started. If it has not, no member has used a topic."""
        return bool(self._unfollow)

    @property
    def node_name(self) -> str:
        """The name of this node."""
        return self._kernel.id.name

    def is_down(self, node: str) -> bool:
        """Return whether a member is down. Its subscribers count again when it comes back."""
        return self.peers.is_down(node)

    def read_here(self, topic: str) -> Mapping[int, Subscription]:
        """Return this node's own subscriptions to exactly this topic or pattern, by number."""
        return self.subscriptions.of(topic)

    def queued(self) -> list[int]:
        """Return how many messages wait for each subscriber of this node. O(subscribers)."""
        return [subscription.unread for subscription in self.subscriptions]

    def outboxes(self) -> dict[str, int]:
        """Return the number of queued messages for each other node that may use topics, by node name."""
        return {name: len(peer.outbox) for name, peer in self.peers.by_name.items()}

    # -- closing

    def end_streams(self) -> None:
        """End all present and future subscriptions, except those of back ends, after their queued messages.

        Publishing still works.
        """
        self.watchers.close()
        self.subscriptions.end_streams()

    async def _end_subscriptions(self) -> None:
        self.watchers.close()
        await self.subscriptions.aclose()

    async def _before_leave(self, deadline: float) -> None:
        if not self._node.close_plan.begun.is_set():  # a closing node may still publish, and does this in `aclose`
            await self.peers.sender.settle(self.peers.by_name.values(), min(deadline, now() + FLUSH))
            self.peers.report_unsent()

    async def aclose(self) -> None:
        """Publish nothing more, and let the published messages leave this node."""
        self._is_closed = True
        if not self._unfollow:
            self._kernel.inbound.handlers.pop(SERVER, None)
        self.publisher.close()
        await self.peers.sender.settle(self.peers.by_name.values(), self._node.close_plan.deadline)
        for unfollow in self._unfollow:
            unfollow()
        self.peers.report_unsent()
        self.peers.sender.close(self.peers.by_name.values())
        if self.peers.strangers is not None:  # half of the time remains for the later steps of the close
            await self.peers.strangers.aclose((self._node.close_plan.deadline - now()) / 2)
        self.publisher.release_waiting()
