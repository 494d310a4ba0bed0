"""Earlier messages of a topic for a new subscriber, collected from all members."""

import asyncio
from typing import Any

from clusterkit.kernel.address import Address
from clusterkit.kernel.kernel import Kernel
from clusterkit.topics.batch import HEAD, SERVER
from clusterkit.topics.history import KeptMessage, TopicHistories, merge
from clusterkit.topics.peers import Peers
from clusterkit.topics.subscription import NodeRun


class EarlierMessages:
    """The histories of this node and of all others."""

    def __init__(self, kernel: Kernel, peers: Peers, history: TopicHistories) -> None:
        self._kernel = kernel
        self._peers = peers
        self._history = history

    def answer(self, topic: str, count: int) -> list[Any]:
        """Return the last messages that this node keeps, after the number of the last that it has published.

        They have at most half of the size of a message.
        """
        messages = self._history.last(topic, count)
        size, most = sum(len(message.value) + HEAD for message in messages), self._kernel.config.message_limit // 2
        first = 0
        while size > most:
            size -= len(messages[first].value) + HEAD
            first += 1
        return [self._history.published, *(field for message in messages[first:] for field in message)]

    async def collect(
        self, topic: str, count: int, published: int, deadline: float
    ) -> tuple[list[KeptMessage], dict[NodeRun, int]]:
        """Ask all members for the last messages of a topic; return them, and up to which number they are complete.

        ``published`` is the number of the last message of this node when the subscription began.
        """
        kernel = self._kernel
        asked = [peer.node for peer in self._peers.by_name.values() if not peer.is_down and peer.has_topics]
        left = max(0.001, deadline - kernel.loop.time())
        calls = [kernel.call(Address(node, SERVER), "history", (topic, count), {}, left) for node in asked]
        replies = await asyncio.gather(*calls, return_exceptions=True)
        until: dict[NodeRun, int] = {(kernel.id.name, kernel.id.incarnation): published}
        histories = [self._history.last(topic, count)]
        for node, reply in zip(asked, replies, strict=True):
            if isinstance(reply, BaseException):
                continue  # its messages come from the others that keep them
            last, *fields = reply
            until[node.name, node.incarnation] = last
            histories.append([KeptMessage(*fields[at : at + 5]) for at in range(0, len(fields), 5)])
        messages = merge(histories, count, until)
        for message in messages:
            until[message.publisher] = max(until.get(message.publisher, 0), message.number)
        return messages, until
