"""The values of the replicated ring: entries about members, and claims about their liveness.

The two are separate. A `MemberEntry` records what an administrator or a join decided, and a `Claim` records what
failure detectors believe. Each change of an entry has a `Dot`: the n-th event of one incarnation of one node. No dot is
used twice, because each incarnation is a separate `Writer`.

An entry has two parts: the member itself writes its address, administrators write its
weight. Concurrent entries stay *siblings* and are resolved when they are read, each part
separately: the address of the highest incarnation, the weight with the highest stamp. If whole entries
competed, a new address could lose to a new weight, or the other way round.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple


class Writer(NamedTuple):
    """One incarnation of one member, as the author of events. A restarted process is a different writer."""

    name: str
    incarnation: int


class Dot(NamedTuple):
    """The n-th event of a writer, from 1."""

    writer: Writer
    n: int


class WriteStamp(NamedTuple):
    """When and by whom a part of an entry was written: a hybrid time of 64 bits, then the writer.

    >>> WriteStamp(5, "a", 1) < WriteStamp(5, "b", 1) < WriteStamp(6, "a", 1)
    True
    """

    time: int
    name: str
    incarnation: int


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """The stored record of a member.

    The member writes ``incarnation``, ``announced``, ``host``, ``port`` and ``meta`` (a packed map, or
    empty); administrators write ``weighed`` and ``weight`` (1 to 1,000).

    >>> MemberEntry(7, WriteStamp(1, "a", 7), "127.0.0.1", 7022, b"", WriteStamp(1, "a", 7), 1).port
    7022
    """

    incarnation: int
    announced: WriteStamp
    host: str
    port: int
    meta: bytes
    weighed: WriteStamp
    weight: int


class Rank(IntEnum):
    """How far an accusation has progressed. For the same incarnation and ``inc``, the higher rank wins."""

    ALIVE = 0
    SUSPECT = 1
    DOWN = 2
    LEFT = 3


class Claim(NamedTuple):
    """A claim about a member's liveness. Claims are compared field by field, and the greatest wins.

    ``inc`` is a counter within one incarnation. Only the member itself raises it: to refute an accusation, and when
    ``ready`` changes. An accusation raises the rank and repeats the rest.

    >>> max(Claim(7, 0, Rank.DOWN, False), Claim(7, 1, Rank.ALIVE, True)).rank
    <Rank.ALIVE: 0>
    """

    incarnation: int
    inc: int
    rank: Rank
    ready: bool


def resolve(siblings: Mapping[Dot, MemberEntry]) -> MemberEntry:
    """Resolve concurrent entries: the newest address of the highest incarnation, and the newest weight.

    No local clock is involved, so all replicas read equal siblings the same way. There must be
    at least one sibling.

    >>> moved = MemberEntry(7, WriteStamp(5, "a", 7), "10.0.0.2", 7022, b"", WriteStamp(1, "a", 7), 1)
    >>> weighed = MemberEntry(7, WriteStamp(1, "a", 7), "10.0.0.1", 7022, b"", WriteStamp(4, "b", 3), 9)
    >>> read = resolve({Dot(Writer("a", 7), 2): moved, Dot(Writer("b", 3), 1): weighed})
    >>> read.host, read.weight
    ('10.0.0.2', 9)
    """
    entries = siblings.values()
    node = max(entries, key=lambda entry: (entry.incarnation, entry.announced))
    weight = max(entries, key=lambda entry: entry.weighed)
    return node if node.weighed == weight.weighed else replace(node, weighed=weight.weighed, weight=weight.weight)
