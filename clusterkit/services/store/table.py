"""The values of a `LocalStore`, and the rules by which they change. This module is pure: the time is an argument.

Rules:

- A `Batch` applies writes in order, each on top of the earlier ones. `Table.apply` makes them visible together, after
  they are on disk, so a value that a reader has seen is never lost.
- Each write has a revision that is higher than all earlier ones, including revisions of other keys and deleted keys. A
  version is a revision as a string, and the version of a missing key is empty. Programs only compare versions.
- A value expires through a delete that the store writes in the first batch after its expiry time. Reads never look at a
  clock, so an expired value cannot come back after a crash.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any, Generic, NamedTuple

from sortedcontainers import SortedDict, SortedSet

from clusterkit.core.values.typed import V
from clusterkit.errors import Conflict
from clusterkit.services.store.counters import add
from clusterkit.services.store.limits import pack_updated, unpack
from clusterkit.services.store.protocol.fencing import stale_token

MAX_EXPIRED = 1_000  # values that expire in one batch; the rest follow in the next


class Record(NamedTuple):
    """The stored record of a key. ``expires`` is a time on the store's own clock."""

    packed: bytes
    revision: int
    expires: float | None = None


class TableChange(NamedTuple):
    """One write: the record of a key before and after it. None means that the key is missing."""

    key: str
    before: Record | None
    after: Record | None
    expired: bool = False

    @property
    def size(self) -> int:
        """The bytes of the new value."""
        return len(self.after.packed) if self.after else 0


@dataclass(frozen=True, slots=True)
class Item(Generic[V]):
    """A value with its metadata.

    A missing key has the value None and ``exists=False``. A `put` with that item's version writes only if the key is
    still missing.
    """

    value: V
    version: str
    """Changes with every write. It is opaque: compare it only for equality, or pass it to `put` or `delete`."""

    ttl: float | None = None
    """Seconds until the value expires, or None if it never does."""

    exists: bool = True

    siblings: tuple[V, ...] = ()
    """Conflicting values from another side of a network split, until the next write. Only in a ring's store."""


def version_of(record: Record | None) -> str:
    """Return the version of a record, or "" for a missing key."""
    return str(record.revision) if record else ""


def item_of(record: Record | None, now: float, key: str = "") -> Item:
    """Convert a record to an `Item`."""
    if record is None:
        return Item(None, "", exists=False)
    ttl = None if record.expires is None else max(0.0, record.expires - now)
    return Item(unpack(record.packed, key), version_of(record), ttl)


class Batch:
    """Writes that become visible together.

    >>> table = Table()
    >>> batch = table.begin(now=0.0)
    >>> batch.put("ada", pack_updated(1), None, None)
    '1'
    >>> table.get("ada") is None
    True
    >>> table.apply(batch)
    >>> table.get("ada").revision
    1
    """

    def __init__(self, records: Mapping[str, Record], marks: Mapping[str, int], revision: int, now: float) -> None:
        self.changes: list[TableChange] = []
        self.latest: dict[str, Record | None] = {}
        """The record of each changed key after the batch, or None if it was deleted."""
        self.revision = revision
        self.now = now
        self.marks: dict[str, int] = {}
        """The fencing tokens that this batch has raised, by the name of their lock."""
        self._records = records
        self._marks = marks

    def admit(self, name: str, token: int) -> None:
        """Record the token of a writer. Raises `StaleToken` if a higher one was seen before."""
        highest = self.marks.get(name) or self._marks.get(name, 0)
        if token < highest:
            raise stale_token(name, token, highest)
        if token > highest:
            self.marks[name] = token

    def get(self, key: str) -> Record | None:
        """Return the record of a key after the writes so far."""
        return self.latest[key] if key in self.latest else self._records.get(key)

    def put(self, key: str, packed: bytes, ttl: float | None, version: str | None) -> str:
        """Write a value and return its version. Raises `Conflict` if the key does not have the given version."""
        self._check(key, version)
        return self._put(key, packed, None if ttl is None else self.now + ttl)

    def update(self, key: str, function: Callable[[Any], Any], ttl: float | None) -> Any:
        """Call ``function`` on the current value (None for a missing key), then write and return the result.

        Without a ``ttl``, the value keeps its expiry time.
        """
        record = self.get(key)
        value = function(unpack(record.packed, key) if record else None)
        expires = record.expires if record else None
        self._put(key, pack_updated(value), expires if ttl is None else self.now + ttl)
        return value

    def increment(self, key: str, amount: float, ttl: float | None) -> Any:
        """Add to a number and return the sum. A missing key counts as 0, and only a missing key gets the ``ttl``."""
        if self.get(key) is None:
            return self.update(key, lambda _: amount, ttl)
        return self.update(key, lambda value: add(key, value, amount), None)

    def delete(self, key: str, version: str | None) -> None:
        """Delete a key if it exists. Raises `Conflict` if it does not have the given version."""
        self._check(key, version)
        self._delete(key, expired=False)

    def expire(self, key: str) -> None:
        """Delete a key whose value has expired."""
        self._delete(key, expired=True)

    def _check(self, key: str, version: str | None) -> None:
        current = self.get(key)
        if version is not None and version != version_of(current):
            state = f"has version {version_of(current)}" if current else "does not exist"
            expected = f"version {version}" if version else "a missing key"
            raise Conflict(
                f"{key!r:.80} {state}, but the write expected {expected}: read it again",
                item_of(current, self.now, key),
            )

    def _put(self, key: str, packed: bytes, expires: float | None) -> str:
        record = Record(packed, self.revision + 1, expires)
        self._change(TableChange(key, self.get(key), record))
        return version_of(record)

    def _delete(self, key: str, *, expired: bool) -> None:
        if (before := self.get(key)) is not None:
            self._change(TableChange(key, before, None, expired))

    def _change(self, change: TableChange) -> None:
        self.revision += 1
        self.latest[change.key] = change.after
        self.changes.append(change)


class Table:
    """All records by key, in the order of the keys."""

    def __init__(
        self, records: Iterable[tuple[str, Record]] = (), revision: int = 0, marks: Iterable[tuple[str, int]] = ()
    ) -> None:
        self._records: SortedDict[str, Record] = SortedDict(records)
        self._expiries: SortedSet[tuple[float, str]] = SortedSet(
            (record.expires, key) for key, record in self._records.items() if record.expires is not None
        )
        self._revision = revision
        self._marks = dict(marks)

    def __len__(self) -> int:
        return len(self._records)

    def get(self, key: str) -> Record | None:
        """Return the record of a key, or None if it is missing."""
        return self._records.get(key)

    def following(self, prefix: str, after: str) -> tuple[str, Record] | None:
        """Return the first record whose key begins with ``prefix`` and comes after ``after``. O(log n)."""
        start = max(prefix, after)
        key = next(self._records.irange(start, inclusive=(start != after, True)), None)
        return (key, self._records[key]) if key is not None and key.startswith(prefix) else None

    @property
    def next_expiry(self) -> float | None:
        """The time at which the next value expires."""
        return self._expiries[0][0] if self._expiries else None

    def put(self, key: str, packed: bytes) -> Record | None:
        """Write a value without a ttl, four times as fast as through a batch. Return the previous record."""
        before = self._records.get(key)
        if before is not None and before.expires is not None:
            self._expiries.remove((before.expires, key))
        self._revision += 1
        self._records[key] = Record(packed, self._revision)
        return before

    def begin(self, now: float) -> Batch:
        """Begin a batch, which starts with the deletes of expired values."""
        batch = Batch(self._records, self._marks, self._revision, now)
        for _, key in takewhile(lambda expiry: expiry[0] <= now, islice(self._expiries, MAX_EXPIRED)):
            batch.expire(key)
        return batch

    def apply(self, batch: Batch) -> None:
        """Make the writes of the last batch visible."""
        self._revision = batch.revision
        self._marks.update(batch.marks)
        for key, record in batch.latest.items():
            before = self._records.get(key)
            if before is not None and before.expires is not None:
                self._expiries.remove((before.expires, key))
            if record is not None:
                self._records[key] = record
                if record.expires is not None:
                    self._expiries.add((record.expires, key))
            elif before is not None:
                del self._records[key]
