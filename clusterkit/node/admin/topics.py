"""Topic commands: list the topics that a node knows with their subscribers, publish to one, and subscribe to one.

The cost of a list does not grow with the number of topics. A list contains at most `MAX_TOPICS` topics and fills at
most half a message, and the total is known without visiting every topic.

The values of a subscription are returned as JSON types, so neither this node nor the client needs their classes.
"""

from contextlib import suppress
from itertools import islice
from typing import Any

from clusterkit.base.event_queue import Lagged
from clusterkit.core.values.payload import encode
from clusterkit.errors import ConfigError, MailboxFull
from clusterkit.node.admin.arguments import checked_wait, show
from clusterkit.node.admin.client import CLIENT_PREFIX
from clusterkit.node.admin.polling import MAX_WAIT, Items, PolledStreams, StreamItem
from clusterkit.node.admin.replies.topics import (
    MessagePage,
    MessageRow,
    PublishReport,
    SubscriberRow,
    TopicList,
    TopicRow,
)
from clusterkit.node.admin.saved_state import readable, size_in_reply
from clusterkit.services.keyed.fields.saved_values import parse
from clusterkit.services.topics.subscription import Subscription, TopicMessage
from clusterkit.services.topics.topics import Topics

MAX_TOPICS = 1_000
MAX_SUBSCRIBERS = 100
"""The maximum number of subscribers listed for one topic."""
SUBSCRIBER = f"{CLIENT_PREFIX}subscribe"
"""The name of the subscriptions that clients open."""

_MAX_MESSAGES = 1_000  # in one reply


def describe_topics(topics: Topics, message_limit: int, topic: str | None = None) -> TopicList:
    """Describe the topics and patterns that have subscribers. With ``topic``, describe only those that match it.

    If a topic's subscribers do not fit into the reply, only their count is given.
    """
    rows: list[TopicRow] = []
    room = message_limit // 2
    for name in islice(topics.interest.names(topic), MAX_TOPICS):
        row = _describe_topic(topics, name)
        if (size := len(encode(row))) > room:
            if rows:
                break
            row["subscribers"] = []
        room -= size
        rows.append(row)
    return {
        "used": topics.is_used,
        "total": len(topics.interest),
        "topics": rows,
        "counters": dict(topics.counters),
        "outbox": sum(topics.outboxes().values()),
    }


def _describe_topic(topics: Topics, name: str) -> TopicRow:
    nodes = {node: names for node, names in topics.interest.nodes_of(name).items() if not topics.is_down(node)}
    here = topics.read_here(name)
    subscribers: list[SubscriberRow] = []
    known = ((node, number, called) for node in sorted(nodes) for number, called in nodes[node].items())
    for node, number, called in islice(known, MAX_SUBSCRIBERS):
        own = here.get(number) if node == topics.node_name else None
        unread, missed = (None, None) if own is None else (own.unread, own.missed)
        subscribers.append({"name": called, "node": node, "number": number, "unread": unread, "missed": missed})
    return {"topic": name, "count": sum(map(len, nodes.values())), "subscribers": subscribers}


class TopicMessages:
    """Publishes and receives messages for a node's clients."""

    def __init__(self, topics: Topics, message_limit: int) -> None:
        self._topics = topics
        self._room = message_limit // 4  # bytes of a reply
        self._readers = PolledStreams("subscription", "subscriptions", MailboxFull, self._room)

    async def publish(self, topic: str, value: Any, timeout: float) -> PublishReport:
        """Publish a value, and return the nodes that it has reached and missed."""
        sent = await self._topics(topic).publish(value, timeout=timeout)
        return {"reached": list(sent.reached), "missed": list(sent.missed)}

    async def read(self, topic: str, number: int | None, history: int, wait: float) -> MessagePage:
        """Return the next messages of the subscription with this number. Subscribe if the number is unknown."""
        wait = checked_wait(wait, "wait", MAX_WAIT)
        if not isinstance(number, int | None):
            raise ConfigError(f"subscription is {show(number)}: it must be the number from an earlier reply, or None")
        if number is not None and number in self._readers:
            return {"subscription": number, "messages": await self._readers.read(number, wait)}
        gap = [] if number is None else [_describe(Lagged(0), self._room)]
        subscription = self._topics(topic).subscribe(name=SUBSCRIBER, history=history)
        subscription.keeps_packed = True
        number = await self._readers.open(self._messages_of(subscription))
        return {"subscription": number, "messages": gap}

    async def _messages_of(self, subscription: Subscription) -> Items:
        async with subscription:
            yield None
            async for message in subscription:
                described = _describe(message, self._room)
                yield StreamItem(described, max(size_in_reply(described), self._room // _MAX_MESSAGES))

    async def aclose(self) -> None:
        """End all subscriptions."""
        await self._readers.aclose()


def _describe(message: TopicMessage | Lagged, room: int) -> MessageRow:
    if isinstance(message, Lagged):
        return {"type": "Lagged", "missed": message.missed or None}
    head: MessageRow = {"type": "Message", "topic": message.topic, "sender": message.sender, "at": message.sent_at}
    with suppress(ValueError, TypeError):
        described: MessageRow = {**head, "value": readable(parse(message.value))}
        if size_in_reply(described) <= room:
            return described
    return head | {"omitted": len(message.value)}
