"""Fanout: which members get a piece of news from this node.

With up to 512 members, the origin sends its news directly to each of them: one hop, one message per member. In a
larger ring it sends the news to the first members of two trees, and they forward it. No tree is stored: the sorted
names of the members, rotated by a hash of the news, are read as a 16-ary heap with the origin on top. The second tree
is rotated by a further half circle, so that inner nodes of one tree are leaves of the other. 1,000 members take three
hops and two messages each. If a member fails to forward the news, only its subtree in one tree misses it.

A tree needs links between all members, which a ring that is starting does not have. That is why the limit for direct
sends lies above the largest ring that is supported.

Rules: a member forwards each piece of news once per tree. Members may have different views of the ring, and
anti-entropy repairs any resulting gaps. Sources: the heap layout is Williams's;
trees over a membership list as in Cassandra's and Riak's broadcast, without their state.
"""

from bisect import bisect_left
from collections.abc import Sequence
from hashlib import blake2b

DIRECT = 512  # the largest ring, including this node, in which the origin sends directly to each member
ARITY = 16
TREES = 3  # tree 0 is a direct send; trees 1 and 2 are forwarded
_SEEN = 4_096  # pieces of news that are remembered


class Fanout:
    """Tracks the news that one node has sent and forwarded.

    >>> fanout = Fanout("a", 1)
    >>> number = fanout.next_number()
    >>> sorted(fanout.targets(["a", "b", "c"], number))
    [('b', 0), ('c', 0)]
    """

    def __init__(self, me: str, incarnation: int, direct: int = DIRECT) -> None:
        self._me = me
        self._number = incarnation  # so that two incarnations use different numbers
        self._direct = direct
        self._seen: dict[tuple[str, int, int], None] = {}  # the origin, number and tree of recent news, oldest first

    def next_number(self) -> int:
        """Return the number for a piece of news. Other incarnations of this node use different numbers."""
        self._number = (self._number + 1) % (1 << 64)
        return self._number

    def targets(self, members: Sequence[str], number: int) -> list[tuple[str, int]]:
        """Return the recipients of this node's news, each with its tree number. ``members`` are sorted names."""
        if len(members) <= self._direct:
            return [(name, 0) for name in members if name != self._me]
        return [(name, tree) for tree in (1, 2) for name in children(members, self._me, number, tree, self._me)]

    def pass_on(self, members: Sequence[str], origin: str, number: int, tree: int) -> list[str] | None:
        """Return the members to which this node forwards the news that ``origin`` and ``number`` identify.

        Return None if the news comes from this node, or if this node has already seen it in ``tree``.
        """
        key = (origin, number, tree)
        if key in self._seen or origin == self._me:
            return None
        self._seen[key] = None
        if len(self._seen) > _SEEN:
            del self._seen[next(iter(self._seen))]
        return children(members, origin, number, tree, self._me) if tree else []


def children(members: Sequence[str], origin: str, number: int, tree: int, me: str) -> list[str]:
    """Return the members that ``me`` sends to in one tree; O(log n). ``members`` are sorted names.

    >>> names = [f"n{i:03}" for i in range(300)]
    >>> first = children(names, "n000", 7, 1, "n000")
    >>> len(first), sum(len(children(names, "n000", 7, 1, name)) for name in names)
    (16, 299)
    """
    # The other members fill the places of the heap in order, starting at index `turn`.
    root = _index(members, origin)
    count = len(members) - (root is not None)
    if not count:
        return []
    turn = (_hash(origin, number) + (tree - 1) * (count // 2)) % count

    def at(place: int) -> str:  # the heap's places count from 0, without the origin
        index = (place + turn) % count
        return members[index + (root is not None and index >= root)]

    # The origin sends to places 0 to 15, the member at place 0 to places 16 to 31, and so on.
    if me == origin:
        heap = 0
    else:
        mine = _index(members, me)
        if mine is None:
            return []
        heap = (mine - (root is not None and mine > root) - turn) % count + 1
    first = ARITY * heap
    return [at(place) for place in range(first, min(first + ARITY, count))]


def _index(members: Sequence[str], name: str) -> int | None:
    index = bisect_left(members, name)
    return index if index < len(members) and members[index] == name else None


def _hash(origin: str, number: int) -> int:
    return int.from_bytes(blake2b(origin.encode() + number.to_bytes(8, "big"), digest_size=8).digest(), "big")
