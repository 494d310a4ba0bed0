"""The requests that replicas send each other, and their replies. Pure.

`clusterkit.services.store.protocol.wire` turns them into plain values. A request that fails or times out has the reply
None.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from clusterkit.services.store.protocol.entries import LogPosition
from clusterkit.services.store.protocol.replica import ReplicaStatus

# -- elections


class Prepare(NamedTuple):
    """Promise to accept no term before this one. Reply: a `ReplicaStatus` or a `TermRefusal` for each partition."""

    leader: str
    terms: Sequence[tuple[int, int]]
    """Partitions, each with the number of the term."""
    insist: bool
    """Whether to promise even if the current leader can be reached."""


class TermRefusal(NamedTuple):
    """The term that a replica has promised or follows instead."""

    number: int
    leader: str


class TakeOver(NamedTuple):
    """The leader asks a voter to campaign immediately. Reply: True."""

    parts: Sequence[int]


# -- replication


class Suffix(NamedTuple):
    """The changes of a partition after ``last``, as flat records, and the term of their sender."""

    part: int
    number: int
    branch: str
    last: LogPosition
    records: Sequence[Any]


class Adopt(NamedTuple):
    """Apply the missing changes, and follow the leader from there. Reply: the partitions that refuse."""

    leader: str
    suffixes: Sequence[Suffix]


class Append(NamedTuple):
    """Apply the next changes, and confirm the leader. Reply: the partitions that refuse.

    ``rows`` are packed. The first has the partitions to confirm, each followed by the number of its term. The others are records.
    """

    leader: str
    rows: bytes


class Download(NamedTuple):
    """Read a whole partition from ``source``, because its log no longer reaches back far enough. Reply: True."""

    part: int
    source: str


# -- reconfiguration


class Release(NamedTuple):
    """Say that a configuration without the receiver is committed. Reply: True.

    The receiver may delete its data, unless ``keep`` is true.
    """

    parts: Sequence[int]
    keep: bool


class ReplicaOffer(NamedTuple):
    """Offer a replica that has data, but that no leader looks after. Reply: True.

    If the receiver leads one of the partitions, it connects the replica as a guest.
    """

    replica: str
    parts: Sequence[int]


# -- reading a replica


class Survey(NamedTuple):
    """Reply: the `ReplicaStatus` of each of these partitions that the receiver knows, by partition."""

    parts: Sequence[int]


class ReadStatus(NamedTuple):
    """Reply: the `ReplicaStatus`."""

    part: int


class ReadOldest(NamedTuple):
    """Reply: the `LogPosition` at which the log begins."""

    part: int


class ReadLog(NamedTuple):
    """Reply: a `LogPage` with the changes after a position."""

    part: int
    after: LogPosition


class LogPage(NamedTuple):
    """As many flat records as fit into a message. ``status`` is None if the log does not have the position."""

    status: ReplicaStatus | None
    records: Sequence[Any] = ()


class ReadKeys(NamedTuple):
    """Reply: the next keys in order, each followed by four fields that identify its version; empty at the end."""

    part: int
    after: str


class ReadValues(NamedTuple):
    """Reply: the packed entries of as many of the keys as fit into a message, at least one; None for a missing key."""

    part: int
    keys: Sequence[str]


class Peek(NamedTuple):
    """A stale read. Reply: as for `ReadValues`, or empty if the receiver has no usable replica."""

    part: int
    key: str


Read: TypeAlias = Survey | ReadStatus | ReadOldest | ReadLog | ReadKeys | ReadValues | Peek
Request: TypeAlias = Prepare | TakeOver | Adopt | Append | Download | Release | ReplicaOffer | Read
