"""Passes messages through the node's database to *strangers*: members that use it too, and that this node has never met.

A member that was met has an outbox, which outlasts a split. So each message takes only one way to each member.

A member's record in the database has a bit for each topic that it has subscribed to, and `subscribe` waits for that
record. Bits are never cleared, so a record changes at most `_BITS` times. A publisher queues all its messages while there
are strangers. It then reads the records, and only after that drops the messages that no stranger reads. So it sees every
subscription that had begun before a message was published. The previous release sets no bits, and is sent nothing.

Nothing is answered. A batch that arrives after its publisher was met counts as lost, because later messages may have
overtaken it. So do the messages that a publisher still has in its queue when it meets a stranger.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from itertools import batched
from typing import Any
from zlib import crc32

from clusterkit.core.identity import NodeId
from clusterkit.store.sql.database import Database
from clusterkit.store.sql.records import RELAYED, Record
from clusterkit.store.sql.relay import TTL, Relay, persist
from clusterkit.store.store import Store
from clusterkit.topics.batch import pack_batch
from clusterkit.topics.delivery import DATABASE, PendingAnswers
from clusterkit.topics.names import is_pattern
from clusterkit.topics.outbox import OutgoingMessage, TopicOutbox

_BITS = 1_021
_IDLE = (
    2 * TTL
)  # seconds without a value after which the watch ends; the next one finds none of the values that it has seen
_MAX_READERS = 8  # that one value names
_ENVELOPE = 1_024  # bytes of a value in addition to the messages of its batch


class Strangers(Relay):
    """Sends this node's messages to strangers, and gives the values that any node has written to ``on_value``.

    A value has two items: the name and incarnation of the publisher and then of each reader, and a packed batch.
    """

    def __init__(
        self,
        node: Any,
        database: Database,
        has_met: Callable[[NodeId], bool],
        on_value: Callable[[Any], object],
        on_gap: Callable[[], object],
    ) -> None:
        self._node = node
        self._database = database
        self._has_met = has_met
        self._outbox = TopicOutbox(0, DATABASE)
        database.roster.on_lapse = lambda: self._records() and on_gap()  # an outage takes no message from a peer
        super().__init__(node.store(RELAYED), "", on_value, database.roster.on_lapse, node._tasks)  # noqa: SLF001

    def _records(self, bits: int = 0) -> list[Record]:
        """Return the records of the strangers that have all these bits."""
        records = getattr(self._database.attendance, "unreached", ())  # it is None until the node has joined
        return [record for record in records if record.topics & bits == bits and not self._has_met(record.node)]

    async def announce(self, topic: str) -> None:
        """Let the strangers know that this node reads a topic or a pattern."""
        self._database.roster.add_topics(_bits_of(topic))
        if self._records():
            await self._database.roster.flush()

    def put(self, message: OutgoingMessage, answers: PendingAnswers | None) -> None:
        """Queue a message. If a stranger is known to read it, ``answers`` waits until the database has it."""
        if answers is not None and self._records(_bits_of(message.topic)) and not self._database.roster.failure:
            answers.waiting.add(DATABASE)
            self._is_awaited.set()
        self._outbox.put(message)
        self.write(self._queued_values)

    def unsent_to(self, node: NodeId) -> list[str]:
        """Return the topics of the queued messages that a stranger will not get, now that it is being met."""
        # A node that is joining has been a stranger to nobody, and a join alone must cause no `Lagged`.
        joined = {
            (one.name, one.incarnation) for one in self._database.roster.records if one.ring and not one.is_joining
        }
        return self._outbox.topics() if (node.name, node.incarnation) in joined else []

    async def _watch(
        self, shared: Store, prefix: str, on_value: Callable[[Any], object], on_gap: Callable[[], object]
    ) -> None:
        """Watch only while the database has values, because a watch polls, and most clusters have no strangers."""

        def take(value: Any) -> None:
            idle.reschedule(asyncio.get_running_loop().time() + _IDLE)
            on_value(value)

        while await self._database.roster.has_relayed.wait():
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE) as idle:
                    await super()._watch(shared, prefix, take, on_gap)
            self._database.roster.has_relayed.clear()

    async def _queued_values(self) -> AsyncIterator[list[Any]]:
        last = self._outbox.last  # later messages wait for the next write, so that they share it
        while self._outbox.holds(last):
            batch: Any = self._outbox.next(self._node.store.max_value - _ENVELOPE)
            await persist(self._database.roster.refresh)

            # Keep what any stranger reads, and address it to those that read some of it.
            topics = {*batch.lost, *(message.topic for message in batch.messages)}
            readers = {topic: self._records(_bits_of(topic)) for topic in topics}
            read = replace(
                batch,
                lost={topic: count for topic, count in batch.lost.items() if readers[topic]},
                messages=[message for message in batch.messages if readers[message.topic]],
            )
            for some in batched(set().union(*readers.values()), _MAX_READERS, strict=False):
                yield [[[run.name, run.incarnation] for run in (self._node.id, *some)], pack_batch(0, read)]
            self._outbox.answered(range(len(batch.messages)))


def _bits_of(name: str) -> int:
    """Return the bit of a topic, and all bits for a pattern."""
    return -is_pattern(name) | 1 << crc32(name.encode()) % _BITS
