"""The outbox for one peer: the messages, and the changes of this node's subscribers, that it has not received yet.

Both travel in numbered batches, one batch at a time. A batch is resent unchanged until it is answered, and the receiver
handles each number only once. Messages therefore arrive once and in order, even when connections break. An outbox
survives a network split. When it is full, the oldest messages are dropped, and the next batch reports how many of each
topic were lost.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, Protocol

from clusterkit.services.topics.notes import Notes

_MESSAGE_COST = 64  # approximate overhead of a message, in bytes
_CHANGE_COST = 32
_NO_LOSS: Mapping[str, int] = {}


class Change(NamedTuple):
    """The news that a subscriber was added or removed. A batch carries these fields in this order.

    A note and the wait of a late message travel in the same form (`clusterkit.services.topics.batch`).
    """

    topic: str
    """A topic or a pattern."""
    subscriber: int
    """The subscriber's number. It is 0 for a note, and minus the message's number for a wait."""
    name: Any
    """The subscriber's name or None. For a note or a wait, it is the seconds."""
    subscribes: bool | bytes
    """Whether the subscriber was added. Its packed ``meta`` means True."""


class Receipt(Protocol):
    """Collects the answers to one message. It is a protocol so that this pure module need not import asyncio."""

    is_declined: bool

    def settle(self, node: str, taken: bool | None, /) -> None:
        """Record whether a subscriber on ``node`` got the message. ``taken`` is None if no answer came in time."""


class OutgoingMessage:
    """One published message, which the outboxes of all its nodes share."""

    __slots__ = ("packed", "receipt", "size", "topic", "wait")

    def __init__(self, topic: str, packed: bytes, receipt: Receipt | None = None) -> None:
        self.topic = topic
        self.packed = packed  # as `clusterkit.services.topics.batch` packs it
        self.receipt = receipt
        self.size = len(packed) + _MESSAGE_COST
        self.wait: Change | None = None  # of a late message (`services.topics.batch`); it fits into `_MESSAGE_COST`


@dataclass(slots=True)
class TopicBatch:
    """Messages and changes that are sent together.

    ``lost`` counts the dropped messages by topic. ``complete`` means that no further change is waiting to be sent.
    """

    number: int
    changes: Sequence[Change]
    changed: int
    """The total number of changes that this outbox has sent, including this batch."""
    complete: bool
    lost: Mapping[str, int]
    messages: Collection[OutgoingMessage]
    notes: Collection[tuple[str, float]] = ()


class TopicOutbox:
    """The messages and changes for one node.

    ``stream`` distinguishes this outbox from an earlier one for the same node. ``max_size`` and ``max_batch`` are in
    bytes.

    >>> outbox = TopicOutbox(1, "b", max_messages=2)
    >>> for text in (b"1", b"2", b"3"):
    ...     outbox.put(OutgoingMessage("news", text))
    >>> batch = outbox.next()
    >>> batch.lost, [message.packed for message in batch.messages]
    ({'news': 1}, [b'2', b'3'])
    >>> outbox.next() is batch
    True
    >>> outbox.answered()
    >>> outbox.next() is None
    True
    """

    def __init__(
        self,
        stream: int,
        node: str,
        *,
        max_messages: int = 16_384,
        max_size: int = 16 << 20,
        max_batch: int = 256 << 10,
        max_items: int = 1_024,
    ) -> None:
        self.stream = stream
        self._node = node
        self._max_messages = max_messages
        self._max_size = max_size
        self._max_batch = max_batch
        self._max_items = max_items
        self._messages: deque[OutgoingMessage] = deque()
        self._size = 0
        self._lost: Counter[str] = Counter()
        self._notes = Notes()
        self._changes: dict[tuple[str, int], tuple[str | None, bool | bytes]] = {}
        self.changed = 0
        """The total number of changes so far."""
        self.arrived = 0
        """How many of the changes have arrived at the peer."""
        self.served_until = -inf  # all messages and notes from before this time have arrived; the sender advances it
        # each callback, with the number of changes that must have arrived before it is called
        self._callbacks: deque[tuple[int, Callable[[], object]]] = deque()
        self._is_greeting = True  # the other node also needs to learn that there are no subscribers
        self._sent: TopicBatch | None = None
        self._number = 0

    def __len__(self) -> int:
        """Count the queued messages, excluding the batch in flight."""
        return len(self._messages)

    @property
    def has_unsent(self) -> bool:
        """Whether published messages wait for the next batch."""
        return bool(self._messages)

    @property
    def owes(self) -> bool:
        """Whether the peer has yet to confirm a message, a gap or a note.

        Unconfirmed changes of this node's subscribers do not count.
        """
        return bool(self._messages or self.topics() or self._notes.size or (self._sent and self._sent.notes))

    @property
    def is_empty(self) -> bool:
        """Whether `next` has nothing to send."""
        if self._messages or self._sent or self._lost or self._callbacks or self._is_greeting or self._notes.size:
            return False
        return self.arrived == self.changed

    def put(self, message: OutgoingMessage) -> None:
        """Add a message. If there is no room, the oldest messages are dropped and counted."""
        self._messages.append(message)
        self._size += message.size
        while len(self._messages) > self._max_messages or (self._size > self._max_size and len(self._messages) > 1):
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        message = self._messages.popleft()
        self._size -= message.size
        self._lost[message.topic] += 1
        if message.receipt is not None:
            message.receipt.settle(self._node, None)

    def note_gaps(self, topics: Collection[str]) -> None:
        """Report with the next batch that an unknown number of messages may be missing."""
        self._lost.update(dict.fromkeys(topics, 0))

    def add_notes(self, notes: Iterable[tuple[str, float]]) -> None:
        """Send notes with the next batch."""
        for topic, time in notes:
            self._notes.add(topic, time)
            self.served_until = min(self.served_until, time)

    def topics(self) -> list[str]:
        """Return the topics of the messages and gaps that have not been confirmed."""
        sent, lost = ((), _NO_LOSS) if self._sent is None else (self._sent.messages, self._sent.lost)
        return sorted({*lost, *self._lost, *(message.topic for message in (*sent, *self._messages))})

    def change(self, topic: str, number: int, name: str | None, *, subscribes: bool, meta: bytes | None = None) -> None:
        """Queue the news that a subscriber was added (``subscribes``) or removed.

        It replaces an unsent change of the same subscriber.
        """
        _, was_unsent = self._changes.pop((topic, number), (None, False))
        if subscribes or not was_unsent:  # otherwise the peer never needs to learn of this subscriber
            self._changes[topic, number] = name, meta or subscribes
        self.changed += 1

    def when_changed(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once all changes so far have arrived, or after `give_up`."""
        self._callbacks.append((self.changed, callback))

    def next(self, limit: int = 1 << 30) -> TopicBatch | None:
        """Return the batch to send now, or None if there is nothing to send.

        The same batch is returned until `answered` is called. ``limit`` is the size in bytes that the other node
        accepts. Larger messages count as dropped.
        """
        if self._sent is None:
            messages = self._messages
            is_short = self._size <= limit and self._size <= self._max_batch and len(messages) <= self._max_items
            if messages and is_short and self.changed == self.arrived and not (self._lost or self._notes.size):
                self._messages, self._size, self._is_greeting = deque(), 0, False  # the fast path
                self._number += 1
                self._sent = TopicBatch(self._number, (), self.changed, True, _NO_LOSS, messages)
            elif not self.is_empty:
                self._sent = self._make(limit)
        return self._sent

    def _make(self, limit: int) -> TopicBatch:
        while self._messages and self._messages[0].size > limit:
            self._drop_oldest()
        self._number += 1
        self._is_greeting = False
        notes, self._notes = self._notes, Notes()
        room = min(self._max_batch, limit) - notes.size
        changes, room = self._take_changes(room)
        lost, room = self._take_lost(room)
        is_alone = not (changes or lost or notes.size)
        messages = self._take_messages(room, limit, is_alone=is_alone) if not self._lost else ()  # lost ones are older
        changed = self.changed - len(self._changes)
        return TopicBatch(self._number, changes, changed, not self._changes, lost, messages, notes.times.items())

    def _take_changes(self, room: int) -> tuple[list[Change], int]:
        """Remove at least one change for a batch. Return the changes, and the remaining room in bytes."""
        changes: list[Change] = []
        for (topic, number), (name, subscribes) in self._changes.items():
            room -= _CHANGE_COST + len(topic.encode()) + len((name or "").encode())
            room -= len(subscribes) if isinstance(subscribes, bytes) else 0
            if changes and (room < 0 or len(changes) == self._max_items):
                break
            changes.append(Change(topic, number, name, subscribes))
        for change in changes:
            del self._changes[change.topic, change.subscriber]
        return changes, room

    def _take_lost(self, room: int) -> tuple[dict[str, int], int]:
        """Remove the counts of dropped messages for a batch. Return them, and the remaining room in bytes."""
        lost: dict[str, int] = {}
        for topic, count in self._lost.items():
            room -= _CHANGE_COST + len(topic.encode())
            if room < 0 or len(lost) == self._max_items:
                break
            lost[topic] = count
        for topic in lost:
            del self._lost[topic]
        return lost, room

    def _take_messages(self, room: int, limit: int, *, is_alone: bool) -> Collection[OutgoingMessage]:
        """Remove and return the messages for a batch, as many as fit into ``room`` bytes.

        If the batch has nothing else (``is_alone``), its first message may exceed ``room``, but not ``limit``.
        """
        taken: list[OutgoingMessage] = []
        while self._messages and len(taken) < self._max_items:
            size = self._messages[0].size
            room -= size
            if room < 0 and (taken or not is_alone or size > limit):
                break
            taken.append(self._messages.popleft())
            self._size -= size
        return taken

    def take_back(self) -> None:
        """Undo `next` for a batch that has never left this node."""
        batch, self._sent = self._sent, None
        if batch is None:
            return
        self._number -= 1
        self._is_greeting = True  # so that another batch is sent, even an empty one
        changes = {(change.topic, change.subscriber): (change.name, change.subscribes) for change in batch.changes}
        self._changes = changes | self._changes
        self._lost.update(batch.lost)
        self.add_notes(batch.notes)
        self._messages.extendleft(reversed([*batch.messages]))
        self._size += sum(message.size for message in batch.messages)

    @property
    def last(self) -> OutgoingMessage | None:
        """The latest message that has not been confirmed."""
        return (self._messages or [None, *self.in_flight])[-1]

    def holds(self, message: OutgoingMessage | None) -> bool:
        """Return whether a message has been neither confirmed nor dropped. O(messages)."""
        return message in self._messages or message in self.in_flight

    def is_sent(self, batch: TopicBatch) -> bool:
        """Return whether this is the batch in flight."""
        return self._sent is batch

    @property
    def in_flight(self) -> Collection[OutgoingMessage]:
        """The messages of the batch in flight."""
        return self._sent.messages if self._sent is not None else ()

    def answered(self, untaken: Collection[int] = ()) -> None:
        """Record that the peer has received the batch in flight.

        ``untaken`` is the peer's answer: the indexes of the messages that no subscriber got. See
        `clusterkit.services.topics.batch`.
        """
        batch, self._sent = self._sent, None
        if batch is None:
            return
        self.arrived = batch.changed
        node, missed = self._node, frozenset(untaken)
        for place, message in enumerate(batch.messages):
            if message.receipt is not None:
                if missed and -1 - place in missed:
                    message.receipt.is_declined = True
                message.receipt.settle(node, place not in missed)
        while self._callbacks and self._callbacks[0][0] <= batch.changed:
            self._callbacks.popleft()[1]()

    def give_up(self) -> None:
        """Wake the publishers and subscribers that wait for this peer. The outbox keeps its content, to send later."""
        for message in (*self.in_flight, *self._messages):
            if message.receipt is not None:
                message.receipt.settle(self._node, None)
        callbacks, self._callbacks = self._callbacks, deque()
        for _, callback in callbacks:
            callback()
