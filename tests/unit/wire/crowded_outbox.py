"""A session with numbered messages of each kind that the rules for a crowded link distinguish."""

from clusterkit.core.wire.outgoing import Lane, OutboxLimits, Outgoing
from clusterkit.core.wire.session import Session

KINDS = ("reply", "call", "cast", "piece", "vote", "vote reply", "write", "large write")
LANES = {"reply": Lane.REPLY, "vote reply": Lane.REPLY, "piece": Lane.STREAM}
RECEIVERS = {"call": "files", "vote": "voter", "write": "store", "large write": "store"}


class Message(Outgoing):
    receiver, is_barrier = None, False

    def __init__(self, kind, number, size):
        super().__init__(number.to_bytes(4).ljust(size), LANES.get(kind, Lane.REQUEST))
        self.kind, self.number = kind, number
        self.receiver, self.is_barrier = RECEIVERS.get(kind), kind == "cast"


class CrowdedOutbox:
    def __init__(self, **limits):
        self.session = Session(1, OutboxLimits(**limits))
        self._messages = []

    def put(self, kind, size=10):
        """Return the queued message, or None if it was refused."""
        self._messages.append(message := Message(kind, len(self._messages), size))
        put = self.session.put_urgent if kind in ("vote", "vote reply", "write") else self.session.put
        return message if put(message) else None

    def write(self):
        """Write and acknowledge one record, and return its messages."""
        bodies = self.session.take(64 << 10, 1 << 20)
        self.session.acknowledge(self.session.written)
        return [self._messages[int.from_bytes(body[:4])] for body in bodies]

    def write_all(self):
        return [message for record in iter(self.write, []) for message in record]
