"""The last messages of topics, kept for later subscribers.

For topics with a history, each node keeps the messages that it publishes or receives. All histories of a node share
one limit in bytes. Above it, the node forgets the topic that has been quiet for longest.

A node receives a topic only while it has a subscriber, so its history may have gaps. Each message therefore names its
publisher's previous message, if the node knows it. `merge` joins the histories of all nodes, and `with_gaps` marks the
places where no node can confirm that nothing is missing.

A message that has waited in a client does not replace a newer one in a history of one message, which is a topic's
latest value. A longer history takes it like any other, because a reader that returns looks there for what it missed.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from functools import reduce
from math import inf
from typing import NamedTuple

from clusterkit.base.event_queue import Lagged
from clusterkit.clocks.hybrid import stamp_at, time_of
from clusterkit.errors import ConfigError

MAX_KEPT = 10_000  # messages of a topic
_MESSAGE_COST = 200  # approximate bytes of a message in addition to its value
_MAX_FORGOTTEN = 65_536  # topics for which a node remembers that it has dropped their history
_CLOCK_TOLERANCE = 1.0  # seconds by which a stamp may differ from the age of its message
_NEWER = 0.1  # seconds by which a message must be newer than a late message to keep it out; stamps are rounded

NodeRun = tuple[str, int]
"""One incarnation of a node: its name and incarnation number."""


class KeptMessage(NamedTuple):
    """A published message: ``node``, its ``incarnation`` and ``number`` identify it. ``value`` is packed."""

    node: str
    incarnation: int
    number: int
    stamp: int
    value: bytes
    arrived: float | None = None
    """The earliest known time at which a node had the message, on this node's monotonic clock; None if unknown."""
    previous: int = 0
    """The number of the publisher's previous message in this topic; 0 if that is not known."""
    position: int = 0
    """The message's position among all messages that the node has kept."""
    waited: float = 0.0
    """The seconds for which the message had waited in a client when it got its stamp."""

    @property
    def publisher(self) -> NodeRun:
        """The name and incarnation of the node that published the message."""
        return self.node, self.incarnation


def check_history(history: int) -> int:
    """Return ``history`` if it is a valid number of messages to keep. Otherwise raise `ConfigError`."""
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
        """The messages by topic. Messages of other topics are not kept."""
        self.published = 0
        """The number of the last message that this node has published."""
        self._added = 0
        self._latest: dict[str, dict[NodeRun, int]] = {}  # by topic: the last numbers, with nothing missed since
        self._forgotten: dict[int, None] = {}  # hashes of topics, because their names may be long

    def keep(self, topic: str, count: int) -> None:
        """Keep at least the last ``count`` messages of a topic from now on."""
        messages = self.topics.get(topic)
        if messages is None or (messages.maxlen or 0) < count:
            self.topics[topic] = deque(messages or (), maxlen=count)
            self._size += 0 if messages is not None else _MESSAGE_COST
            self._forget_quiet()

    def add(self, topic: str, message: KeptMessage) -> None:
        """Add a message of a topic that is kept, unless it is late and would replace a newer value."""
        messages = self.topics[topic]
        if message.waited and messages.maxlen == len(messages) == 1 and _is_newer(messages[0], message):
            return
        latest = self._latest.setdefault(topic, {})
        publisher = message.publisher
        previous, latest[publisher] = latest.get(publisher, 0), message.number
        if len(messages) == messages.maxlen:
            oldest = messages.popleft()
            self._size -= _cost(oldest)
            if latest.get(oldest.publisher) == oldest.number:
                del latest[oldest.publisher]
            self._forgotten.pop(hash(topic), None)  # the forgotten messages would have been displaced by now
        self._added += 1
        messages.append(KeptMessage(*message[:6], previous, self._added, message.waited))
        self._size += _cost(message)
        self.topics.move_to_end(topic)
        if self._size > self._max_size:
            self._forget_quiet()

    def _forget_quiet(self) -> None:
        while self._size > self._max_size and len(self.topics) > 1:
            topic, messages = self.topics.popitem(last=False)
            self._size -= _MESSAGE_COST + sum(map(_cost, messages))
            self._latest.pop(topic, None)
            if messages:
                self._forgotten[hash(topic)] = None
            if len(self._forgotten) > _MAX_FORGOTTEN:
                del self._forgotten[next(iter(self._forgotten))]

    def has_forgotten(self, topic: str) -> bool:
        """Return whether messages of a topic are missing because its history was dropped to make room."""
        return hash(topic) in self._forgotten

    def interrupt(self, topics: Iterable[str], own: NodeRun) -> None:
        """Record that this node may miss the next messages of ``topics``.

        ``own`` identifies this node as a publisher. Its own messages cannot be missed, so they are exempt.
        """
        for topic in topics:
            if latest := self._latest.get(topic):
                self._latest[topic] = {run: number for run, number in latest.items() if run == own}

    def last(self, topic: str, count: int) -> list[KeptMessage]:
        """Return the last ``count`` messages of a topic, oldest first."""
        messages = list(self.topics.get(topic, ()))
        return messages[max(0, len(messages) - count) :]


def _cost(message: KeptMessage) -> int:
    return len(message.value) + _MESSAGE_COST


def _is_newer(kept: KeptMessage, late: KeptMessage) -> bool:
    """Return whether ``kept`` was published after ``late``, both by their stamps and by the times of their arrival.

    Either alone could keep a client's last message out in favour of its earlier one: a stamp if the clocks of two
    members differ, and an arrival if the earlier message was held up between members.
    """
    if kept.arrived is None or late.arrived is None:
        return False
    lead = min(time_of(kept.stamp) - time_of(late.stamp), kept.arrived - late.arrived)
    return lead - kept.waited + late.waited > _NEWER


def merge(
    histories: Iterable[Iterable[KeptMessage]], count: int, until: dict[NodeRun, int], epoch: float = 0.0
) -> list[KeptMessage]:
    """Merge the histories of several nodes into the last ``count`` messages, without duplicates, oldest first.

    ``until`` has the number of each publisher's last message that belongs to the history. Later messages arrive through
    the subscription. ``epoch`` is this node's wall-clock time minus its monotonic time.

    >>> old, new = KeptMessage("a", 1, 1, 10, b""), KeptMessage("a", 1, 2, 20, b"")
    >>> merge([[old], [old, new]], 5, {("a", 1): 1}) == [old]
    True
    """
    runs: dict[NodeRun, dict[int, KeptMessage]] = {}
    for messages in histories:
        for message in messages:
            if message.number <= until.get(message.publisher, message.number):
                found = runs.setdefault(message.publisher, {})
                found[message.number] = _combined(found.get(message.number, message), message)
    ordered = [[found[number] for number in sorted(found)] for found in runs.values()]
    ordered.sort(key=lambda run: (-inf if run[0].arrived is None else run[0].arrived, run[0].stamp))
    placed = []
    latest: dict[str, int] = {}  # by name: a publisher's order is kept, even across its restarts
    for run in ordered:
        for message in run:
            place = latest[message.node] = max(_corrected_stamp(message, epoch), latest.get(message.node, -1) + 1)
            placed.append((place, message))
    merged = [message for _, message in sorted(placed, key=lambda pair: (pair[0], pair[1].node))]
    if count == 1 and merged:
        return [reduce(_latest_of, merged)]
    return merged[-count:]


def _latest_of(kept: KeptMessage, arriving: KeptMessage) -> KeptMessage:
    """Return the message that a history of one message has after ``arriving``."""
    return kept if arriving.waited and _is_newer(kept, arriving) else arriving


def _combined(one: KeptMessage, other: KeptMessage) -> KeptMessage:
    """Combine two nodes' records of the same message."""
    if one is other:
        return one
    arrived = min((time for time in (one.arrived, other.arrived) if time is not None), default=None)
    return one._replace(arrived=arrived, previous=max(one.previous, other.previous))


def _corrected_stamp(message: KeptMessage, epoch: float) -> int:
    """Return the stamp of a message, or one made from its age if its publisher's clock disagrees with this node's.

    Stamps give the better order, because a reply always follows the message that it answers. But after a clock was set
    back, the newest messages would count as the oldest, and be cut off.
    """
    if message.arrived is None or abs(time_of(message.stamp) - (epoch + message.arrived)) <= _CLOCK_TOLERANCE:
        return message.stamp
    return stamp_at(epoch + message.arrived)


def with_gaps(messages: Iterable[KeptMessage]) -> Iterator[KeptMessage | Lagged]:
    """Yield merged messages, with a `Lagged` wherever a message of the same publisher may be missing."""
    latest: dict[NodeRun, int] = {}
    for message in messages:
        if latest.get(message.publisher, message.previous) not in (message.previous, message.number - 1):
            yield Lagged(0)
        latest[message.publisher] = message.number
        yield message
