"""Passes messages through the node's database to *strangers*: its other users, which this node has never met.

A member that was met has an outbox, which outlasts a split. So each message takes only one way to each member.

A member's record in the database has a bit for each topic that it has subscribed to, and `subscribe` waits for that
record. Bits are never cleared, so a record changes at most `_BITS` times. A publisher queues all its messages while
there are strangers. It then reads the records, and only after that drops the messages that no stranger reads. So it
sees every subscription that had begun before a message was published. The previous release sets no bits, and is sent
nothing.

Nothing is answered. A batch that arrives after its publisher was met counts as lost, because later messages may have
overtaken it. So do the messages that a publisher still has in its queue when it meets a stranger. A stranger whose
record lapses may have ended with a queue too, which causes a `Lagged` on the topics that strangers have published here.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from itertools import batched
from math import inf
from typing import Any
from zlib import crc32

from clusterkit.base.identity import NodeId
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.records import RELAYED, Record
from clusterkit.services.store.sql.relay import Relay, persist
from clusterkit.services.topics.batch import pack_batch
from clusterkit.services.topics.delivery import DATABASE, PendingAnswers
from clusterkit.services.topics.names import is_pattern
from clusterkit.services.topics.notes import ALL, Notes
from clusterkit.services.topics.outbox import OutgoingMessage, TopicOutbox

_BITS = 1_021
_MAX_READERS = 8  # that one value names
_ENVELOPE = 1_024  # bytes of a value in addition to the messages of its batch


class Strangers(Relay):
    """Sends this node's messages to strangers, and gives the values that any node has written to ``on_value``.

    ``on_value`` adds the topics of the messages that it delivers to its `Notes`. ``on_gap`` is called with a note.
    A value has two items: the name and incarnation of the publisher and then of each reader, and a packed batch.
    """

    def __init__(
        self,
        node: Any,
        database: Database,
        has_met: Callable[[NodeId], bool],
        on_value: Callable[[Any, Notes], object],
        on_gap: Callable[[str, float], object],
    ) -> None:
        def report_lapse(record: Record | None = None) -> None:
            """Report that the node of a record, by default this node, was cut off from the database."""
            if record in (None, database.roster.me) and self._records():
                on_gap(ALL, inf)
            elif record is None or not has_met(record.node):  # an outage takes no message from a peer
                for topic in heard.times:
                    on_gap(topic, inf)

        heard = Notes()
        self._node = node
        self._database = database
        self._has_met = has_met
        self._outbox = TopicOutbox(0, DATABASE)
        database.roster.on_lapse = report_lapse
        tasks = node._tasks  # noqa: SLF001 - hidden from programs
        super().__init__(node.store(RELAYED), "", lambda value: on_value(value, heard), report_lapse, tasks)

    async def _watch(self, *arguments: Any, **options: Any) -> None:
        await self._database.roster.has_relayed.wait()  # a watch polls, and most clusters never have a stranger
        await super()._watch(*arguments, **options)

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
        if answers is not None and self._records(_bits_of(message.topic)):
            answers.waiting.add(DATABASE)
            self._is_awaited.set()
            if self._database.roster.failure:
                answers.settle(DATABASE, None)
        self._outbox.put(message)
        self.write(self._queued_values)

    def unsent_to(self, node: NodeId) -> list[str]:
        """Return the topics of the queued messages that a node will not get, because it ceases to be a stranger."""
        return [
            topic
            for record in self._database.roster.records
            if (record.name, record.incarnation) == (node.name, node.incarnation)
            if record.ring and not record.is_joining  # a join alone must cause no `Lagged`
            for topic in self._outbox.topics()
        ]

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
