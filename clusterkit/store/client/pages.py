"""The keys of a store in order, over all partitions. Pure.

Each member reads a page from the partitions that it leads: the first keys after the last page. `Gathering` makes one page of
theirs, which ends where the first of them ends. It is complete when each partition that exists was read at its leader.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, NamedTuple

from clusterkit.store.protocol.entries import StoreEntry, Term
from clusterkit.store.protocol.operations import outcome_of
from clusterkit.store.protocol.replica import Replica

PAGE_KEYS = 1_000  # of one member
_UPDATE = 100  # bytes beside key and value


class Scope(NamedTuple):
    """The keys that begin with ``prefix``, which has the name of their store in front, among all with so many copies."""

    copies: int
    prefix: str


ALL = Scope(0, "")
"""The keys of all stores, for reports."""


class KeyUpdate(NamedTuple):
    """What a key has now. A deleted key has no ``packed`` value."""

    part: int
    key: str
    packed: bytes | None
    version: str = ""
    siblings: list[Any] | None = None
    stamp: int = 0
    """That of the change; 0 in a page."""
    expired: bool = False

    @property
    def size(self) -> int:
        """About how many bytes it has."""
        size = _UPDATE + len(self.key) + len(self.packed or b"")
        if self.siblings:
            size += sum(len(packed) + (len(base[0]) if base else 0) for packed, *_, base in self.siblings)
        return size


class Position(NamedTuple):
    """How far a partition was read: up to a change of this term or of an earlier one."""

    term: Term
    stamp: int


def update_of(
    part: int, key: str, entry: StoreEntry | None, now: float, stamp: int = 0, *, expired: bool = False
) -> KeyUpdate:
    """Return what a key has, as an update."""
    _, packed, version, _, siblings = outcome_of(entry, now)
    return KeyUpdate(part, key, packed, version, siblings, stamp, expired)


def updates_in(fields: Sequence[Any]) -> Iterator[KeyUpdate]:
    """Cut a flat sequence into updates.

    >>> list(updates_in([768, "ada", b"x", "1", None, 0, False]))
    [KeyUpdate(part=768, key='ada', packed=b'x', version='1', siblings=None, stamp=0, expired=False)]
    """
    return map(KeyUpdate._make, zip(*[iter(fields)] * len(KeyUpdate._fields), strict=True))


def page_of(
    copies: Mapping[int, Replica], prefix: str, after: str, now: float, room: int
) -> tuple[list[KeyUpdate], str]:
    """Return what the first keys after one have, and the last of these keys; empty if there are no more.

    They fit into ``room`` bytes, apart from a single large value. O(partitions) for the first key, and O(log partitions) for each.
    """
    start = max(prefix, after)
    found: list[KeyUpdate] = []
    size = 0
    for key, part in merge(*(_keys(part, replica, start, after) for part, replica in copies.items())):
        if not key.startswith(prefix):
            break
        update = update_of(part, key, copies[part].entries[key], now)
        size += update.size
        if len(found) == PAGE_KEYS or (size > room and found):
            return found, found[-1].key
        found.append(update)
    return found, ""


def _keys(part: int, replica: Replica, start: str, after: str) -> Iterator[tuple[str, int]]:
    for key in replica.entries.irange(start, inclusive=(start != after, True)):
        yield key, part


class MemberPage(NamedTuple):
    """What one member read, as it sends it."""

    holder: str
    known: Sequence[int]
    """The partitions of which it has a replica. Only release 0.1 reads this."""
    read: Sequence[Any]
    """Those that it leads, each with the number, leader and branch of its term, and its last stamp."""
    fields: Sequence[Any]
    """Updates, flat."""
    last: str


class Page(NamedTuple):
    """Some keys in order, and what they have."""

    updates: list[KeyUpdate]
    positions: dict[int, Position]
    """How far each partition had come when it was read."""
    last: str
    """The last key that was looked for; empty if there are no more."""


class Gathering:
    """The pages of all members, until each of ``parts`` was read."""

    def __init__(self, parts: Iterable[int]) -> None:
        self._missing = list(parts)
        self._read: dict[int, tuple[Position, int]] = {}  # with the number of the page
        self._pages: list[MemberPage] = []

    def add(self, pages: Iterable[MemberPage]) -> list[int]:
        """Add pages, and return the partitions that are still missing."""
        for page in pages:
            for at in range(0, len(page.read), 5):
                part, *term, stamp = page.read[at : at + 5]
                position = Position(Term(*term), stamp)
                if part not in self._read or position.term.ballot > self._read[part][0].term.ballot:
                    self._read[part] = position, len(self._pages)
            self._pages.append(page)
        self._missing = [part for part in self._missing if part not in self._read]
        return self._missing

    def page(self) -> Page:
        """Return one page. A partition that changed its leader, and was read at both, counts at the later one."""
        last = min((page.last for page in self._pages if page.last), default="")
        updates = [
            update
            for number, page in enumerate(self._pages)
            for update in updates_in(page.fields)
            if self._read[update.part][1] == number and (not last or update.key <= last)
        ]
        updates.sort(key=itemgetter(1))  # the key
        return Page(updates, {part: position for part, (position, _) in self._read.items()}, last)
