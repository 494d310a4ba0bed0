"""Publish to a topic and subscribe to one, for the command line.

A subscription stays open on the node for ten seconds between two requests from its client. Its values are returned as
JSON types, so neither this node nor the client needs their classes.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any

from clusterkit.admin.arguments import checked_wait, show
from clusterkit.admin.client import CLIENT_PREFIX
from clusterkit.admin.saved_state import readable, size_in_reply
from clusterkit.core.event_queue import Lagged
from clusterkit.errors import ConfigError, MailboxFull, NodeDown, UsageError
from clusterkit.keyed.saved_values import parse
from clusterkit.runtime import Tasks, entropy, now
from clusterkit.topics.subscription import Subscription, TopicMessage
from clusterkit.topics.topics import Topics

Answer = dict[str, Any]

SUBSCRIBER = f"{CLIENT_PREFIX}subscribe"
"""The name of these subscriptions."""

_MAX_READERS = 100
_MAX_MESSAGES = 1_000  # in one reply
_MAX_WAIT = 4.0  # seconds to wait for a message
_IDLE = 10.0  # seconds between two requests


class TopicMessages:
    """Publishes and receives messages for a node's clients."""

    def __init__(self, topics: Topics, message_limit: int) -> None:
        self._topics = topics
        self._room = message_limit // 4  # a reply may exceed this by one message of the same size
        self._readers: dict[int, _Reader] = {}
        self._tasks = Tasks("subscriptions of clients")

    async def publish(self, topic: str, value: Any, timeout: float) -> Answer:
        """Publish a value, and return the nodes that it has reached and missed."""
        sent = await self._topics(topic).publish(value, timeout=timeout)
        return {"reached": list(sent.reached), "missed": list(sent.missed)}

    async def read(self, topic: str, number: int | None, history: int, wait: float) -> Answer:
        """Return the next messages of the subscription with this number. Subscribe if the number is unknown."""
        wait = checked_wait(wait, "wait", _MAX_WAIT)
        if not isinstance(number, int | None):
            raise ConfigError(f"subscription is {show(number)}: it must be the number from an earlier reply, or None")
        if number is not None and (reader := self._readers.get(number)) is not None:
            return {"subscription": number, "messages": await reader.read(wait, self._room)}
        gap = [] if number is None else [_describe(Lagged(0), self._room)]
        return {"subscription": await self._subscribe(topic, history), "messages": gap}

    async def _subscribe(self, topic: str, history: int) -> int:
        if len(self._readers) >= _MAX_READERS:
            raise MailboxFull(f"this node already has {_MAX_READERS} subscriptions open for clients: close one first")
        subscription = self._topics(topic).subscribe(name=SUBSCRIBER, history=history)
        subscription.keeps_packed = True
        reader = _Reader(subscription)
        await reader.stack.enter_async_context(subscription)
        number = int.from_bytes(entropy(6))  # random, so that it differs from the numbers of an earlier incarnation
        self._readers[number], reader.asked_at = reader, now()
        self._tasks.spawn(self._end_idle(number, reader), str(number))
        return number

    async def _end_idle(self, number: int, reader: "_Reader") -> None:
        async with reader.stack:
            while (left := reader.asked_at + _IDLE - now()) > 0:  # noqa: ASYNC110 - each request extends the deadline
                await asyncio.sleep(left)
            del self._readers[number]

    async def aclose(self) -> None:
        """End all subscriptions."""
        await self._tasks.aclose()
        for reader in self._readers.values():  # a task that had not started has closed nothing
            await reader.stack.aclose()


class _Reader:
    """A subscription of one client."""

    def __init__(self, subscription: Subscription) -> None:
        self.stack = AsyncExitStack()
        self.asked_at = now()
        self._subscription = subscription
        self._is_read = False

    async def read(self, wait: float, room: int) -> list[Answer]:
        """Return the queued messages. If there are none, wait up to ``wait`` seconds for the next."""
        if self._is_read:
            raise UsageError("this subscription is already being read: wait for the previous reply")
        self._is_read, self.asked_at = True, now() + wait
        messages: list[Answer] = []
        used = 0.0
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait) as limit:
                    async for message in self._subscription:
                        messages.append(described := _describe(message, room))
                        used += size_in_reply(described)
                        if used >= room or len(messages) == _MAX_MESSAGES:
                            break
                        limit.reschedule(0.0)  # return as soon as no further message is ready
        finally:
            self._is_read = False
        if not messages and self._subscription.has_ended:
            raise NodeDown("this node is closing", reason="leaving")
        return messages


def _describe(message: TopicMessage | Lagged, room: int) -> Answer:
    if isinstance(message, Lagged):
        return {"type": "Lagged", "missed": message.missed or None}
    head = {"type": "Message", "topic": message.topic, "sender": message.sender, "at": message.sent_at}
    with suppress(ValueError, TypeError):
        if size_in_reply(described := head | {"value": readable(parse(message.value))}) <= room:
            return described
    return head | {"omitted": len(message.value)}
