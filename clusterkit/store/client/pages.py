"""Lists the keys of a store in order, across all partitions. This module is pure.

Each member reads a page from the partitions that it leads: the first keys after the previous page. `Gathering` combines
their pages into one, which ends where the shortest of them ends. It is complete when every existing partition has been
read at its leader.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, NamedTuple

from clusterkit.store.protocol.entries import StoreEntry, Term
from clusterkit.store.protocol.operations import outcome_of
from clusterkit.store.protocol.replica import Replica

PAGE_KEYS = 1_000  # of one member
_UPDATE = 100  # bytes in addition to key and value


class Scope(NamedTuple):
    """The keys that begin with ``prefix``, which includes the store's name, in the partitions for ``copies``."""

    copies: int
    prefix: str


ALL = Scope(0, "")
"""The keys of all stores, for reports."""


class KeyUpdate(NamedTuple):
    """The current state of a key. A deleted key has no ``packed`` value."""

    part: int
    key: str
    packed: bytes | None
    version: str = ""
    siblings: list[Any] | None = None
    stamp: int = 0
    """The stamp of the change, or 0 in a page."""
    expired: bool = False

    @property
    def size(self) -> int:
        """Its approximate size in bytes."""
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
    """Convert an entry to an update."""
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
    """Return the first keys after ``after``, and the last of these keys ("" if there are no more).

    They fit into ``room`` bytes, except for a single large value. The first key costs O(partitions), and each further
    key O(log partitions).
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
    """The page that one member read, in the form in which it is sent."""

    holder: str
    known: Sequence[int]
    """The partitions of which it has a replica. Only release 0.1 reads this."""
    read: Sequence[Any]
    """The partitions that it leads, each with the number, leader and branch of its term, and its last stamp."""
    fields: Sequence[Any]
    """Updates, flat."""
    last: str


class Page(NamedTuple):
    """Some keys in order, with their values."""

    updates: list[KeyUpdate]
    positions: dict[int, Position]
    """The position of each partition when it was read."""
    last: str
    """The last key that the page covers, or "" if there are no more."""


class Gathering:
    """Collects the pages of all members, until each of ``parts`` has been read."""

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
        """Return the combined page. If a partition was read at two leaders, the later leader counts."""
        last = min((page.last for page in self._pages if page.last), default="")
        updates = [
            update
            for number, page in enumerate(self._pages)
            for update in updates_in(page.fields)
            if self._read[update.part][1] == number and (not last or update.key <= last)
        ]
        updates.sort(key=itemgetter(1))  # the key
        return Page(updates, {part: position for part, (position, _) in self._read.items()}, last)
