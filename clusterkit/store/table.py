"""The values of a store, and the rules by which they change. Pure: the time comes in as an argument.

Rules:

- A `Batch` decides writes in order, each on top of the earlier ones. `Table.apply` makes them visible all at once, after
  they are on disk. So what a reader has seen is never lost.
- Each write has a revision, greater than all earlier ones, also those of other and of deleted keys. A version is a revision
  as text; the version of a missing key is empty. Programs only compare versions.
- A value expires by a delete that the store itself writes at the first batch after its time. Reading looks at no clock, so
  a value that has expired does not come back after a crash.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any, NamedTuple

from sortedcontainers import SortedDict, SortedSet

from clusterkit.errors import Conflict
from clusterkit.store.counters import add
from clusterkit.store.limits import pack, unpack
from clusterkit.store.protocol.fencing import stale_token

MAX_EXPIRED = 1_000  # values that expire in one batch; the next batch has more


class Record(NamedTuple):
    """What a store keeps for a key. ``expires`` is a time of the store's own clock."""

    packed: bytes
    revision: int
    expires: float | None = None


class TableChange(NamedTuple):
    """One write: what a key had before and has after it; None for nothing."""

    key: str
    before: Record | None
    after: Record | None
    expired: bool = False


@dataclass(frozen=True, slots=True)
class Item:
    """A value with what the store knows of it.

    A missing key has the value None and ``exists=False``; a `put` with its version writes only if it is still missing.
    """

    value: Any
    version: str
    """Changes with each write. Compare it, pass it to `put` and `delete`, and read nothing else from it."""

    ttl: float | None = None
    """Seconds until the value expires; None for never."""

    exists: bool = True

    siblings: tuple[Any, ...] = ()
    """Earlier values that were written on another side of a partition, until the next write. Only in a ring's store."""


def version_of(record: Record | None) -> str:
    """Return the version of what a key has."""
    return str(record.revision) if record else ""


def item_of(record: Record | None, now: float, key: str = "") -> Item:
    """Return what a key has, for programs."""
    if record is None:
        return Item(None, "", exists=False)
    ttl = None if record.expires is None else max(0.0, record.expires - now)
    return Item(unpack(record.packed, key), version_of(record), ttl)


class Batch:
    """Writes that become visible together.

    >>> table = Table()
    >>> batch = table.begin(now=0.0)
    >>> batch.put("ada", pack(1), None, None)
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
        """What each changed key has after the batch; None for a deleted one."""
        self.revision = revision
        self.now = now
        self.marks: dict[str, int] = {}
        """The fencing tokens that this batch has raised, by the name of their lock."""
        self._records = records
        self._marks = marks

    def admit(self, name: str, token: int) -> None:
        """Remember the token of a writer; raises `StaleToken` if a higher one came before."""
        highest = self.marks.get(name) or self._marks.get(name, 0)
        if token < highest:
            raise stale_token(name, token, highest)
        if token > highest:
            self.marks[name] = token

    def get(self, key: str) -> Record | None:
        """Return what a key has after the writes so far."""
        return self.latest[key] if key in self.latest else self._records.get(key)

    def put(self, key: str, packed: bytes, ttl: float | None, version: str | None) -> str:
        """Write a value and return its version; raises `Conflict` if the key has not the given version."""
        self._check(key, version)
        return self._put(key, packed, None if ttl is None else self.now + ttl)

    def update(self, key: str, function: Callable[[Any], Any], ttl: float | None) -> Any:
        """Write what ``function`` returns for the current value, None for a missing key, and return it.

        Without a ``ttl`` the value expires when the former one would have.
        """
        record = self.get(key)
        value = function(unpack(record.packed, key) if record else None)
        expires = record.expires if record else None
        self._put(key, pack(value), expires if ttl is None else self.now + ttl)
        return value

    def increment(self, key: str, amount: float, ttl: float | None) -> Any:
        """Add to a number and return the sum. A missing key counts as 0, and only it gets the ``ttl``."""
        if self.get(key) is None:
            return self.update(key, lambda _: amount, ttl)
        return self.update(key, lambda value: add(key, value, amount), None)

    def delete(self, key: str, version: str | None) -> None:
        """Delete a key if there is one; raises `Conflict` if it has not the given version."""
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
                f"{key!r:.80} {state}, and the write was for {expected}: read it again", item_of(current, self.now, key)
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
        """Return what a key has; None for a missing one."""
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
        """Write a value that does not expire, without a batch, which takes four times as long. Return what the key had."""
        before = self._records.get(key)
        if before is not None and before.expires is not None:
            self._expiries.remove((before.expires, key))
        self._revision += 1
        self._records[key] = Record(packed, self._revision)
        return before

    def begin(self, now: float) -> Batch:
        """Begin a batch, first with the deletes of what has expired."""
        batch = Batch(self._records, self._marks, self._revision, now)
        for _, key in takewhile(lambda each: each[0] <= now, islice(self._expiries, MAX_EXPIRED)):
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
