"""The rules by which a subscriber learns of messages that never entered an outbox, or were lost with one.

A publisher has no outbox for a member that is down when it first sees it, was removed, or is not heard of yet. So each
node keeps a *note* of when it last published on each topic, and sends its notes to each new peer. A node that closes or
leaves hands its notes to the members that it reaches. Those keep the notes as their own, and send each of their peers
the notes that it is `owed`.

Times travel as ages, so no clocks are compared. A delay on the way makes a note seem later, which can add a `Lagged`
but never hides a gap.

A publisher that ends while it is cut off or silent hands its notes to nobody. So each node also records the topics on
which a peer's messages have arrived, and sends a `Lagged` on those once the peer has *ended*: it has restarted, is no
longer a member, or its address refuses a dial. Silence alone is no end, because the outbox survives a network split.
There is no such `Lagged` if the peer's notes have arrived, or if it has crashed on a healthy link. Then its connection
ends while it is not suspect, and the next dial soon shows that it has ended. A node that has just stalled cannot
tell whether the link was healthy: the peer may have marked it down, and kept its messages in the outbox. Nor is a link
healthy just after a reconnection. A machine that loses power and answers again before it is suspect resets the
connection as a killed process does, so that counts as a crash on a healthy link.
"""

from collections.abc import Mapping
from math import inf

ALL = "*"  # in a note, stands for all topics; after a prefix, for all that begin with it
_INTRODUCTION = 2.0  # seconds in which the members learn of a node that joins; a join alone must cause no `Lagged`
_MAX_SIZE = 16 << 10  # bytes, so that all notes fit into one message of the smallest `Config.message_limit`
_NOTE_COST = 32  # approximate overhead of a note, in bytes


class Notes:
    """The time of the last publication on each topic. Too many notes are merged by the prefixes of their topics."""

    def __init__(self) -> None:
        self.times: dict[str, float] = {}  # for each note that was added, one that covers it has at least its time
        self.size = 0  # at least their packed size in bytes; 0 only without notes
        self._prefix = 64  # characters that a merge keeps; it only shrinks, so most merges take one pass

    def add(self, topic: str, time: float) -> None:
        """Record that a message was published on ``topic`` at ``time``. This runs for every message."""
        if topic not in self.times:
            self.times[topic] = time
            self.size += _NOTE_COST + len(topic.encode())
            if self.size > _MAX_SIZE:
                self._merge()
        elif time > self.times[topic]:
            self.times[topic] = time

    def _merge(self) -> None:
        notes = sorted(self.times.items(), key=lambda note: note[1])  # so that the latest time of each prefix stays
        while True:
            self.times = {topic[: self._prefix].rstrip(ALL) + ALL: time for topic, time in notes}
            self.size = sum(_NOTE_COST + len(topic.encode()) for topic in self.times)
            if self.size <= _MAX_SIZE // 4:
                return
            self._prefix = self._prefix * 3 // 4


def overlaps(prefix: str, topic: str) -> bool:
    """Return whether ``topic`` begins with ``prefix``, or is a pattern that can match a name with that prefix."""
    head, star, _ = topic.partition(ALL)
    return head.startswith(prefix) or (bool(star) and prefix.startswith(head))


def owed(ages: Mapping[str, float], served: float, time: float) -> list[tuple[str, float]]:
    """Return the topic and time of each note about a publication that a node may have missed.

    The node has every message that is older than ``served`` seconds. ``ages`` has the age of each topic's note. Both
    ``ages`` and ``served`` are counted back from ``time``.
    """
    return [(topic, time - age) for topic, age in ages.items() if age <= served]


def is_missed(time: float, subscribed_at: float, met_at: float) -> bool:
    """Return whether a subscriber gets a `Lagged` for a note of a publication at ``time``.

    ``met_at`` is when the subscriber's node got its first peer. An infinite ``time`` concerns even a node without one.
    """
    return time >= subscribed_at and (time == inf or time > met_at + _INTRODUCTION)
