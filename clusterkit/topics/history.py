"""The last messages of topics, kept for subscribers that come later.

Each node keeps the messages that it publishes or receives, of topics with a history. All histories of a node
share a bound in bytes: past it, the topic that was quiet for the longest time is forgotten.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import NamedTuple

from clusterkit.errors import ConfigError

MAX_KEPT = 10_000  # messages of a topic
_MESSAGE_COST = 200  # bytes of a message beside its value, about


class KeptMessage(NamedTuple):
    """A published message: ``node``, its ``incarnation`` and ``number`` identify it. ``value`` is packed."""

    node: str
    incarnation: int
    number: int
    stamp: int
    value: bytes

    @property
    def publisher(self) -> tuple[str, int]:
        """The run of the node that published it."""
        return self.node, self.incarnation


def check_history(history: int) -> int:
    """Return a number of messages to keep, or raise `ConfigError`."""
    if type(history) is not int or not 0 <= history <= MAX_KEPT:
        raise ConfigError(f"history is {history!r}: it must be an int from 0 to {MAX_KEPT:,}")
    return history


class TopicHistories:
    """The last messages of each topic.

    >>> history = TopicHistories()
    >>> history.keep("room", 2)
    >>> for number in (1, 2, 3):
    ...     history.add("room", KeptMessage("a", 1, number, number, b""))
    >>> [message.number for message in history.last("room", 10)]
    [2, 3]
    """

    def __init__(self, max_size: int = 64 << 20) -> None:
        self._max_size = max_size
        self._size = 0
        self.topics: OrderedDict[str, deque[KeptMessage]] = OrderedDict()
        """The messages by topic. Those of other topics are not kept."""
        self.published = 0
        """The number of the last message that this node has published."""

    def keep(self, topic: str, count: int) -> None:
        """Keep at least the last ``count`` messages of a topic from now on."""
        messages = self.topics.get(topic)
        if messages is None or (messages.maxlen or 0) < count:
            self.topics[topic] = deque(messages or (), maxlen=count)
            self._size += 0 if messages is not None else _MESSAGE_COST
            self._forget_quiet()

    def add(self, topic: str, message: KeptMessage) -> None:
        """Add a message of a topic that is kept."""
        messages = self.topics[topic]
        if len(messages) == messages.maxlen:
            self._size -= _cost(messages.popleft())
        messages.append(message)
        self._size += _cost(message)
        self.topics.move_to_end(topic)
        if self._size > self._max_size:
            self._forget_quiet()

    def _forget_quiet(self) -> None:
        while self._size > self._max_size and len(self.topics) > 1:
            _, messages = self.topics.popitem(last=False)
            self._size -= _MESSAGE_COST + sum(map(_cost, messages))

    def last(self, topic: str, count: int) -> list[KeptMessage]:
        """Return the last ``count`` messages of a topic, oldest first."""
        messages = self.topics.get(topic, ())
        return list(messages)[-count:] if count else []


def _cost(message: KeptMessage) -> int:
    return len(message.value) + _MESSAGE_COST


def merge(
    histories: Iterable[Iterable[KeptMessage]], count: int, until: dict[tuple[str, int], int]
) -> list[KeptMessage]:
    """Put the histories of several nodes together: the last ``count`` messages, each once, in the order of their stamps.

    ``until`` has, by publisher, the number of the last message that belongs to history: later ones come by themselves.

    >>> old, new = KeptMessage("a", 1, 1, 10, b""), KeptMessage("a", 1, 2, 20, b"")
    >>> merge([[old], [old, new]], 5, {("a", 1): 1}) == [old]
    True
    """
    found = {
        (message.publisher, message.number): message
        for messages in histories
        for message in messages
        if message.number <= until.get(message.publisher, message.number)
    }
    return sorted(found.values(), key=lambda message: (message.stamp, message.publisher, message.number))[-count:]
