"""Publishes messages to this node's subscribers, and to the outboxes of all other nodes that have subscribers."""

from collections import Counter
from dataclasses import dataclass
from threading import get_ident
from typing import Any

from clusterkit.base.checks import Duration
from clusterkit.base.system import forks
from clusterkit.clocks.hybrid import HybridClock
from clusterkit.core.actors.handlers import check_timeout
from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import inherited
from clusterkit.core.values.payload import encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import MessageTooLarge, UsageError
from clusterkit.runtime import clock, environment
from clusterkit.runtime.deadlines import Deadlines
from clusterkit.services.topics.batch import HEAD, pack_message
from clusterkit.services.topics.delivery import CLUSTER, DATABASE, PendingAnswers, Sent
from clusterkit.services.topics.history import TopicHistories
from clusterkit.services.topics.interest import Interest
from clusterkit.services.topics.outbox import Change, OutgoingMessage
from clusterkit.services.topics.peers import Peers
from clusterkit.services.topics.subscription import Subscription
from clusterkit.services.topics.subscriptions import Subscriptions

_LATE_TIMEOUT = 0.5  # seconds for the answers to a message whose inherited deadline had passed before it was sent
_TRUSTED_FOR = 0.1  # seconds until the ring is asked again whether it is isolated, which takes longer than publishing


@dataclass(eq=False)
class MessagePublisher:
    """Publishes the messages of one node."""

    kernel: Kernel
    ring: GossipRing
    peers: Peers
    interest: Interest
    subscriptions: Subscriptions
    history: TopicHistories
    clock: HybridClock
    counters: Counter[str]

    def __post_init__(self) -> None:
        self._loop = self.kernel.loop
        self._trusted_until = 0.0
        self._deadlines = Deadlines(self._loop, PendingAnswers.expire)
        self._now = clock()
        self._wall_time = environment().wall_time
        self.max_value = self.kernel.config.message_limit - HEAD
        self._thread = 0  # the thread in which the loop runs; 0 if that must be checked again
        self._is_closed = False
        forks.give_up_in_children(self)

    # -- checks

    def check_open(self) -> None:
        """Raise `UsageError` if the node is closing, or if the caller is not on the node's event loop.

        The result is cached, because the full check makes a system call and takes longer than publishing a message.
        """
        if self._thread != get_ident() or not self._loop.is_running():
            if self._is_closed:
                raise UsageError(f"node {self.kernel.id.name} is closing or closed, so its topics cannot be used")
            self.kernel.check_loop()
            self._thread = get_ident()

    def give_up(self) -> None:
        """Make the next `check_open` do its full check, because this is a forked process."""
        self._thread = 0

    def close(self) -> None:
        """Accept no more messages."""
        self._is_closed = True
        self._thread = 0

    def release_waiting(self) -> None:
        """Let every waiting `publish` return. Nodes that have not answered count as missed."""
        for answers in self._deadlines.clear():
            answers.expire()

    # -- messages

    def publish_nowait(self, topic: str, value: Any, exclude: Subscription | None = None, waited: float = 0.0) -> None:
        """Publish a value, which has ``waited`` that many seconds in a client."""
        self._publish(topic, value, None, exclude, waited)

    async def publish(
        self,
        topic: str,
        value: Any,
        timeout: Duration | None,
        exclude: Subscription | None = None,
        answers: PendingAnswers | None = None,
    ) -> Sent:
        """Publish a value, and wait for the nodes that have subscribers. ``answers`` collects their answers."""
        seconds = self.kernel.config.call_timeout if timeout is None else check_timeout(timeout)
        answers = answers or PendingAnswers()
        self._publish(topic, value, answers, exclude)
        answers.missed += self.ring.unreached()
        time = self._loop.time()
        if time >= self._trusted_until:
            if self.ring.isolation:
                answers.missed.append(CLUSTER)
            else:
                self._trusted_until = time + _TRUSTED_FOR
        if not answers.waiting:
            return answers.sent
        deadline, _ = inherited(time + seconds)
        if deadline <= time:  # the message has been sent anyway, and `missed` must not list healthy members
            deadline = time + min(seconds, _LATE_TIMEOUT)
        return await answers.wait(self._deadlines, deadline)

    def _publish(
        self, topic: str, value: Any, answers: PendingAnswers | None, exclude: Subscription | None, waited: float = 0.0
    ) -> None:
        self.check_open()
        if exclude is not None:
            self.subscriptions.check_own(exclude)
        packed = encode(value, "value", UNTYPED.result, maximum=self.max_value)
        if len(packed) > self.max_value:
            raise MessageTooLarge(f"the value has {len(packed):,} bytes when packed; the maximum is {self.max_value:,}")
        self.counters["published"] += 1
        self.peers.notes.add(topic, self._now())
        nodes = self.interest.nodes(topic)
        if unknown := self.peers.unknown:
            nodes = (*nodes, *(name for name in unknown if name not in nodes))
        if self.ring.unreached():
            nodes = (*nodes, DATABASE)
        if nodes or topic in self.history.topics or self.peers.ahead:
            self._send(topic, packed, nodes, answers, exclude, waited)

    def _send(
        self,
        topic: str,
        value: bytes,
        nodes: tuple[str, ...],
        answers: PendingAnswers | None,
        exclude: Subscription | None,
        waited: float,
    ) -> None:
        me, peers, sender = self.kernel.id, self.peers.by_name, self.peers.sender
        number = self.history.published = self.history.published + 1
        stamp = self.clock.tick(self._wall_time())

        # Deliver to this node's own subscribers, and add to its history.
        if me.name in nodes or topic in self.history.topics:
            publisher = me.name, me.incarnation
            is_taken = self.subscriptions.deliver(topic, publisher, number, stamp, value, None, exclude, waited)
            if is_taken and answers is not None:
                answers.reached.append(me.name)

        # All outboxes share one packed message. A peer that is down gets it too, but the publisher does not wait.
        message: OutgoingMessage | None = None
        unsure = self.peers.ahead.keys() - nodes if self.peers.ahead else ()
        for name in (*nodes, *sorted(unsure)) if unsure else nodes:
            if (peer := peers.get(name)) is None and name != DATABASE:
                continue  # this node
            if message is None:
                message = OutgoingMessage(topic, pack_message(topic, number, stamp, value), answers)
                if waited:
                    message.wait = Change("", -number, waited, subscribes=False)
            if peer is None:
                assert self.peers.strangers is not None
                self.peers.strangers.put(message, answers)
                continue
            # No answer is expected from a peer that most likely has no subscriber, and may be silent for long.
            if answers is not None and not (peer.is_passive or (name in unsure and (peer.is_down or peer.is_child))):
                if peer.is_down or (not peer.is_known and self._is_busy_child(name)):
                    answers.missed.append(name)
                else:
                    answers.waiting.add(name)
            peer.outbox.put(message)
            if peer.request is None:
                sender.due[peer] = None
        if message is not None:
            sender.flush()

    def _is_busy_child(self, name: str) -> bool:
        """Return whether a member is a suspect child, which may not list its subscribers for minutes.

        Most children have none, so each `publish` would wait in vain (rule 3 for children).
        """
        member = self.ring.member(name)
        return member is not None and bool(member.parent) and member.state is State.SUSPECT
