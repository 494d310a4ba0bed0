"""The state that this node's topics keep for one other member."""

import asyncio
from collections.abc import Callable

from clusterkit.core.backoff import Backoff
from clusterkit.core.identity import NodeId
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Question
from clusterkit.topics.batch import SERVER
from clusterkit.topics.outbox import TopicOutbox
from clusterkit.topics.subscription import Subscription


class TopicPeer:
    """One incarnation of another node: its outbox on this node, and the last batch received from it."""

    def __init__(self, node: NodeId, outbox: TopicOutbox, backoff: Backoff) -> None:
        self.name = node.name
        self.move(node)
        self.outbox = outbox
        self.is_down = False
        self.has_topics = True
        """False for a node that uses no topics, or whose release has none."""

        self.request: Question | None = None
        """The call that carries the batch in flight."""

        self.retry: asyncio.TimerHandle | None = None
        """The timer of the next attempt, after a call has failed."""

        self.backoff = backoff

        self.contacts = 0
        """The number of batches received from it."""

        self.taken = (0, 0)
        """The stream and number of the last batch received from it."""

        self.answer: list[int] = []
        """The answer to that batch."""

        self.is_known = False
        """Whether this node knows all its subscribers. Until then it gets every message."""

        self.late: dict[Subscription, int] = {}
        """This node's subscribers that began without this peer's confirmation.

        Each maps to the number of changes that must arrive before the peer knows it.
        """

        self._when_known: list[Callable[[], object]] = []

    def move(self, node: NodeId) -> None:
        """Update the address of its node."""
        self.node = node
        self.address = Address(node, SERVER, pinned=True)

    @property
    def is_sending(self) -> bool:
        """Whether something is being sent to this peer, or will be soon."""
        return not self.is_down and self.has_topics and not self.outbox.is_empty

    def when_informed(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once this peer knows all of this node's subscribers, and this node knows all of its."""

        def arrived() -> None:
            if self.is_known or self.is_down:
                callback()
            else:
                self._when_known.append(callback)

        self.outbox.when_changed(arrived)

    def known(self) -> None:
        """Note that this node knows all subscribers of this peer."""
        self.is_known = True
        self._release()

    def _release(self) -> None:
        callbacks, self._when_known = self._when_known, []
        for callback in callbacks:
            callback()

    def report_late(self) -> None:
        """Give a `Lagged` to subscribers that this peer has only now learned of: they may have missed messages."""
        for subscription, changed in list(self.late.items()):
            if changed <= self.outbox.arrived:
                del self.late[subscription]
                subscription.put_gap(0)

    def give_up(self) -> None:
        """Wake everything that waits for this peer. Its outbox is still sent once it is reachable."""
        self.outbox.give_up()
        self._release()

    def stop(self) -> None:
        """Send nothing more to this peer."""
        if self.request is not None:
            self.request.withdraw()
            self.request = None
        if self.retry is not None:
            self.retry.cancel()
            self.retry = None
