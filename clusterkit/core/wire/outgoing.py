"""The kinds of message in a session's outbox, their lanes and states, and the limits of an outbox."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import msgpack

_OWN = "clusterkit."  # the prefix of the names of the library's own actors


class Lane(IntEnum):
    """The queues of an outbox, in the order in which they are emptied."""

    CONTROL = 0  # membership; discarded while no link is open
    URGENT = 1  # small messages of quorums and leases, only while the link is crowded
    REPLY = 2
    REQUEST = 3
    STREAM = 4  # pieces of large messages


class Fate(IntEnum):
    """The state of an outgoing message."""

    NEW = 0  # in no session yet
    QUEUED = 1
    WRITTEN = 2  # and perhaps acknowledged
    WITHDRAWN = 3
    ABANDONED = 4  # written, and its sender gave up: not sent again
    DONE = 5  # reported as lost, or abandoned and dropped


_NEW, _REQUEST = int(Fate.NEW), int(Lane.REQUEST)  # looking up an enum member costs 100 ns


class Rope:
    """A packed message that ends with a long bin, whose content is copied only when a record is made.

    ``packed`` is the message with an empty bin at its end.

    >>> msgpack.unpackb(bytes(Rope(msgpack.packb([4, 7, b""]), [b"ab", b"c"])))
    [4, 7, b'abc']
    """

    __slots__ = ("_size", "parts")

    def __init__(self, packed: bytes, content: Sequence[bytes | memoryview]) -> None:
        size = sum(map(len, content))
        head = packed[:-2] + b"\xc6" + size.to_bytes(4, "big")
        self.parts = head, *content
        self._size = len(head) + size

    @classmethod
    def body(cls, packed: bytes, content: Sequence[bytes | memoryview]) -> Any:
        """Return a rope as the ``body`` of a notice. Nothing unpacks that, so it needs only `len` and `bytes`."""
        return cls(packed, content)

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


class Outgoing:
    """A message to a peer. ``by_name`` is True if a later incarnation of the peer may get it."""

    __slots__ = ("body", "by_name", "fate", "lane", "preface")
    is_notice = False
    preface: bytes  # usually unset: a message that is written directly before this one, in the same record

    def __init__(self, body: bytes, lane: int, by_name: bool = False) -> None:
        self.body = body
        self.lane = lane
        self.by_name = by_name
        self.fate: int = _NEW  # a `Fate`, which the session keeps up to date

    @property
    def receiver(self) -> str | int | None:
        """The actor that a call is for; None for any other message."""
        return None

    @property
    def is_barrier(self) -> bool:
        """Whether no later request may pass this message, because a program regards it as sent while it is queued."""
        return self.lane == _REQUEST and not self.is_notice


class Cast(Outgoing):
    """A cast or an info. Its sender sets ``body`` and ``fate``, because an ``__init__`` makes a cast 2 % slower."""

    __slots__ = ()
    __init__ = object.__init__
    lane = _REQUEST

    @property
    def by_name(self) -> bool:  # type: ignore[override]
        """Whether the cast is for a program's named actor.

        This unpacks the body each time, which is acceptable because it is needed only when the peer restarts.
        """
        return outlives_restart(msgpack.unpackb(self.body)[1])

    @property
    def is_barrier(self) -> bool:
        """Whether no later request may pass this cast, which is so if the cast is for a program's actor.

        The library's own casts are not barriers, because they only wake a receiver that also polls.
        """
        return not str(msgpack.unpackb(self.body)[1]).startswith(_OWN)


class PinnedCast(Cast):
    """A cast or an info for one incarnation of the peer."""

    __slots__ = ()
    by_name = False


def outlives_restart(to: str | int) -> bool:
    """Return whether casts to an actor stay valid if its node restarts. The library's own casts do not.

    >>> outlives_restart("log"), outlives_restart(7), outlives_restart("clusterkit.locks")
    (True, False, False)
    """
    return isinstance(to, str) and not to.startswith(_OWN)


class Notice(Outgoing):
    """A message of the runtime itself. Its loss is not reported, because both sides learn of the event another way."""

    __slots__ = ()
    is_notice = True


class Signal(Notice):
    """A notice about a monitor or a link between actors, such as `Down` or `Exit`."""

    __slots__ = ()
    is_barrier = True


@dataclass(slots=True)
class OutboxLimits:
    """The limits of one session's outbox, for queued and unacknowledged messages together."""

    messages: int = 32_768
    size: int = 16 << 20
    control: int = 256 << 10
