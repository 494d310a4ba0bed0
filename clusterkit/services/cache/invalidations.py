"""The invalidations that one node knows, and whether a value that it fetched may be stored.

Two rules keep old values out:

- A node never stores a value if its key was invalidated after the node began to fetch it (`is_stale`).
- A node that asks another for a value sends the invalidations of the key that it knows (`about`). The other node
  applies them before it answers.

So a node that knows an invalidation holds no older value, whichever way a value travels.

The log remembers each node's newest invalidation of each key and prefix, for an hour and up to 50,000 in total. A node
that may have missed forgotten invalidations gets an invalidation of everything (`after`). A value whose fetch began
before a forgotten invalidation counts as stale.

Three simpler designs do not work: a version per key at its owner (owners change and lose their memory), wall-clock
times, and sending everything twice (an old value can still travel over three nodes).
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from sortedcontainers import SortedDict

KEEP = 3_600.0
MAX_COUNT = 50_000
RECENT = 600.0
"""Seconds for which an invalidation is sent with requests about its key, and to new nodes."""
KEY, PREFIX, ALL = 0, 1, 2
_PARTS = 5
_MAX_TEXT = 1_024
_COST = 320  # bytes that an invalidation takes in addition to its text: a node name and three numbers


class Invalidation(NamedTuple):
    """One invalidation: the name and incarnation of the node that made it, its number there, and the invalid keys."""

    name: str
    incarnation: int
    number: int
    kind: int
    text: str

    def covers(self, key: str) -> bool:
        """Return whether a key is invalidated.

        >>> Invalidation("a", 7, 1, PREFIX, "user:").covers("user:ada")
        True
        """
        return self.kind == ALL or (key == self.text if self.kind == KEY else key.startswith(self.text))


@dataclass(slots=True)
class _Record:
    invalidation: Invalidation
    seq: int
    at: float


_Makers = dict[str, _Record]
_NOBODY: _Makers = {}


class InvalidationLog:
    """The invalidations that one node knows, numbered by ``seq`` in the order in which they arrived.

    A fetch notes ``seq`` when it begins. ``name`` and ``incarnation`` identify this node, and ``new_number`` returns a
    new number at each call. The log keeps invalidations for ``keep`` seconds and at most ``max_count`` of them.
    ``max_message`` is the maximum size of one message, in bytes.

    >>> log = InvalidationLog("b", 8, iter(range(1, 99)).__next__)
    >>> began = log.seq
    >>> log.apply(Invalidation("a", 7, 1, KEY, "x"), 1.0), log.apply(Invalidation("a", 7, 1, KEY, "x"), 2.0)
    (True, False)
    >>> log.is_stale("x", began), log.is_stale("y", began), log.is_stale("x", log.seq)
    (True, False, False)
    """

    def __init__(
        self,
        name: str,
        incarnation: int,
        new_number: Callable[[], int],
        *,
        keep: float = KEEP,
        max_count: int = MAX_COUNT,
        max_message: int = 64 << 10,
    ) -> None:
        self.seq = 0
        self._name = name
        self.incarnation = incarnation
        """The current incarnation of this node."""
        self._new_number = new_number
        self._keep = keep
        self._max_count = max_count
        self._max_message = max_message
        self._by_seq: SortedDict[int, _Record] = SortedDict()
        self._places: tuple[dict[str, _Makers], ...] = ({}, {}, {})  # by kind and text
        self._lengths: Counter[int] = Counter()  # how many prefixes have each length
        self._last_by: dict[str, int] = {}  # the last `seq` of each node
        self._overtaken = 0  # a fetch that began before this `seq` may have missed a forgotten invalidation
        self._forgotten = 0  # `seq` of the last forgotten invalidation, and when it arrived
        self._forgotten_at = -inf
        self._own_forgotten, self._own_forgotten_at = 0, -inf  # the same for those made here
        self._replacement: Invalidation | None = None  # sent in place of forgotten ones

    def __len__(self) -> int:
        return len(self._by_seq)

    # -- adding

    def make(self, kind: int, text: str, now: float) -> Invalidation:
        """Return a new invalidation by this node, and remember it."""
        invalidation = Invalidation(self._name, self.incarnation, self._new_number(), kind, text)
        self._note(invalidation, now)
        return invalidation

    def apply(self, invalidation: Invalidation, now: float) -> bool:
        """Remember an invalidation that another node has sent, and return whether the invalidation is new.

        An invalidation is not new if this incarnation made it, or if the log has the same or a later invalidation of
        the same keys, made by the same node.
        """
        if (invalidation.name, invalidation.incarnation) == (self._name, self.incarnation):
            return False
        before = self._makers(invalidation).get(invalidation.name)
        if before is not None and (before.invalidation.incarnation, before.invalidation.number) >= (
            invalidation.incarnation,
            invalidation.number,
        ):
            return False
        self._note(invalidation, now)
        return True

    def tell_apart(self, invalidation: Invalidation) -> Invalidation:
        """Rename the maker of an invalidation if `apply` would confuse it with another node of the same name.

        A ring has one node of each name, but nodes that share only a database may have the same name.

        >>> log = InvalidationLog("b", 8, iter(range(1, 99)).__next__)
        >>> log.apply(Invalidation("a", 7, 1, KEY, "x"), 1.0)
        True
        >>> makers = ("a", 6), ("a", 7), ("a", 8), ("b", 8), ("b", 9), ("c", 1)
        >>> [log.tell_apart(Invalidation(*maker, 1, KEY, "x")).name for maker in makers]
        ['a/6', 'a', 'a', 'b', 'b/9', 'c']
        """
        name, incarnation = invalidation.name, invalidation.incarnation
        before = self._makers(invalidation).get(name)
        is_outranked = before is not None and before.invalidation.incarnation > incarnation
        if is_outranked or (name == self._name and incarnation != self.incarnation):
            return invalidation._replace(name=f"{name}/{incarnation}")
        return invalidation

    def start_again(self) -> None:
        """Reset for another ring: make all current fetches stale, and clear the record of forgotten invalidations."""
        self.seq += 1
        self._overtaken = self.seq
        self._forgotten_at = self._own_forgotten_at = -inf

    def _makers(self, invalidation: Invalidation) -> _Makers:
        return self._places[invalidation.kind].get(invalidation.text) or {}

    def _note(self, invalidation: Invalidation, now: float) -> None:
        self._drop(self._makers(invalidation).get(invalidation.name))
        self.seq += 1
        record = self._by_seq[self.seq] = _Record(invalidation, self.seq, now)
        self._last_by[invalidation.name] = self.seq
        self._places[invalidation.kind].setdefault(invalidation.text, {})[invalidation.name] = record
        if invalidation.kind == PREFIX:
            self._lengths[len(invalidation.text)] += 1
        while len(self._by_seq) > self._max_count or self._by_seq.peekitem(0)[1].at < now - self._keep:
            _, gone = self._by_seq.peekitem(0)
            self._drop(gone)
            self._forgotten, self._forgotten_at = gone.seq, gone.at
            if gone.invalidation.name == self._name:
                self._own_forgotten, self._own_forgotten_at = gone.seq, gone.at
            self._overtaken = max(self._overtaken, gone.seq)
            self._replacement = None

    def _drop(self, record: _Record | None) -> None:
        if record is None:
            return
        invalidation = record.invalidation
        makers = self._makers(invalidation)
        del self._by_seq[record.seq], makers[invalidation.name]
        if not makers:
            del self._places[invalidation.kind][invalidation.text]
        if invalidation.kind == PREFIX:
            self._lengths[len(invalidation.text)] -= 1
            if not self._lengths[len(invalidation.text)]:
                del self._lengths[len(invalidation.text)]
        if self._last_by[invalidation.name] == record.seq:
            del self._last_by[invalidation.name]

    # -- checking

    def is_stale(self, key: str, began: int) -> bool:
        """Return whether a key may have been invalidated since the `seq` ``began``. O(length of the key)."""
        if began == self.seq:
            return False
        return began < self._overtaken or any(record.seq > began for record in self._covering(key))

    def _covering(self, key: str) -> Iterator[_Record]:
        keys, prefixes, everything = self._places
        yield from keys.get(key, _NOBODY).values()
        for length in self._lengths:
            if length <= len(key):
                yield from prefixes.get(key[:length], _NOBODY).values()
        yield from everything.get("", _NOBODY).values()

    # -- sending

    def about(self, key: str, now: float, behind: int | None = None) -> list[Invalidation]:
        """Return the invalidations of ``key`` that must be sent with a request for that key.

        These are the recent invalidations and, if ``behind`` is given, all invalidations after the `seq` ``behind``.
        The cost is O(length of the key).
        """
        if not self._by_seq:
            return []
        after = self.seq if behind is None else behind
        invalidations = [
            record.invalidation for record in self._covering(key) if record.at > now - RECENT or record.seq > after
        ]
        return [*invalidations, self._all()] if after < self._forgotten else invalidations

    def _all(self) -> Invalidation:
        """Return an invalidation of all keys, which is sent in place of invalidations that the log has forgotten.

        This node does not apply the returned invalidation to its own entries.
        """
        if self._replacement is None:
            self._replacement = Invalidation(self._name, self.incarnation, self._new_number(), ALL, "")
        return self._replacement

    def before(self, at: float, *, own: bool = False) -> int:
        """Return the last `seq` before the time ``at``. With ``own``, only this node's invalidations count."""
        seqs = self._by_seq.keys()
        if earlier := bisect_left(seqs, at, key=lambda seq: self._by_seq[seq].at):
            return seqs[earlier - 1]
        if own:
            return self._own_forgotten - (self._own_forgotten_at >= at)
        return self._forgotten - (self._forgotten_at >= at)

    @property
    def oldest(self) -> int:
        """The `seq` just before the oldest remembered invalidation."""
        return self._forgotten

    def lately(self, now: float) -> int:
        """Return the `seq` just before the oldest recent invalidation that is still remembered."""
        return max(self.before(now - RECENT), self._forgotten)

    def lately_by(self, name: str, now: float) -> int | None:
        """Return the `seq` just before a node's oldest recent invalidation, or None. O(recent invalidations)."""
        lately = self.lately(now)
        recent = self._by_seq.irange(lately + 1) if self._last_by.get(name, 0) > lately else ()
        return next((seq - 1 for seq in recent if self._by_seq[seq].invalidation.name == name), None)

    def after(self, seq: int, *, own: bool = False) -> tuple[list[Invalidation], int]:
        """Return as many invalidations after ``seq`` as fit into one message, and the `seq` to continue from.

        With ``own``, only this node's invalidations are returned. If some have been forgotten, the result is a single
        invalidation of everything.
        """
        if seq < (self._own_forgotten if own else self._forgotten):
            return [self._all()], self._forgotten
        invalidations: list[Invalidation] = []
        size = 0
        for number in self._by_seq.irange(seq + 1):
            invalidation = self._by_seq[number].invalidation
            if not own or invalidation.name == self._name:
                size += packed_size(invalidation)
                if invalidations and size > self._max_message:
                    return invalidations, seq
                invalidations.append(invalidation)
            seq = number
        return invalidations, self.seq


def packed_size(invalidation: Invalidation) -> int:
    """Return the maximum size of an invalidation in a message, in bytes."""
    return len(invalidation.text.encode()) + _COST


def pack_invalidations(invalidations: Iterable[Invalidation]) -> list[Any]:
    """Return invalidations as a flat list, for a message.

    >>> unpack_invalidations(pack_invalidations([Invalidation("a", 7, 1, KEY, "x")]))
    [Invalidation(name='a', incarnation=7, number=1, kind=0, text='x')]
    """
    return [part for invalidation in invalidations for part in invalidation]


def unpack_invalidations(invalidations: object) -> list[Invalidation]:
    """Return the invalidations in a list from `pack_invalidations`; raises `ValueError` if it is invalid."""
    if type(invalidations) is not list or len(invalidations) % _PARTS or len(invalidations) > _PARTS * MAX_COUNT:
        raise ValueError("not a list of invalidations")
    return [_read(*invalidations[at : at + _PARTS]) for at in range(0, len(invalidations), _PARTS)]


def _read(name: object, incarnation: object, number: object, kind: object, text: object) -> Invalidation:
    if type(name) is not str or type(text) is not str or type(incarnation) is not int or type(number) is not int:
        raise ValueError("not an invalidation")
    if len(name) > _MAX_TEXT or len(text) > _MAX_TEXT:
        raise ValueError("an invalidation has a name or key that is too long")
    if type(kind) is not int or not KEY <= kind <= ALL:
        raise ValueError(f"unknown kind of invalidation: {kind!r}")
    return Invalidation(name, incarnation, number, kind, "" if kind == ALL else text)
