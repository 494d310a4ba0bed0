"""The events of a watch (the current values, then `Synced`, then each change), and the queue of a `LocalWatch`.

This module is pure. The initial state is read from the table as the reader consumes it, so it costs no memory. Changes
to keys that the reader has passed wait until after `Synced`. Changes to later keys are part of the state that is still
to come.

A reader that falls behind gets only the latest value of each key. At most one change then waits for each key that
exists or that the reader knows, and it shares its value with the table. A key that was created and deleted in the
meantime costs nothing.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any, TypeAlias

from clusterkit.store.limits import unpack
from clusterkit.store.table import Record, Table, TableChange, version_of

MAX_CHANGES = 1_000  # changes that may wait for a reader before it gets only the latest for each key
MAX_WAITING = 16 << 20  # bytes of their values
_KNOWN = Record(b"", 0)  # a placeholder for the reader's record of a key, so that old values are freed


@dataclass(frozen=True, slots=True)
class KeyPut:
    """A key has this value, because it was just written or because it existed when the watch began."""

    key: str
    value: Any
    version: str


@dataclass(frozen=True, slots=True)
class KeyDeleted:
    """A key was deleted, or its value has expired."""

    key: str
    expired: bool = False


@dataclass(frozen=True, slots=True)
class Synced:
    """All keys that existed when the watch began have been reported. Only changes follow."""


@dataclass(frozen=True, slots=True)
class Resynced:
    """Some changes were missed, so discard your state. All current values follow, then `Synced`.

    A `LocalStore` never sends this event.
    """


StoreEvent: TypeAlias = KeyPut | KeyDeleted | Synced | Resynced
SYNCED = TableChange("", None, None)  # represents `Synced` in the queue; no real key is empty


def event_of(change: TableChange) -> StoreEvent:
    """Convert a change to the event that programs receive."""
    if change.after is not None:
        return KeyPut(change.key, unpack(change.after.packed, change.key), version_of(change.after))
    return Synced() if change == SYNCED else KeyDeleted(change.key, change.expired)


class WatchQueue:
    """The unread changes of one watcher, of the keys that begin with ``prefix``.

    >>> from clusterkit.store.limits import pack
    >>> table = Table([("ada", Record(pack(1), 1))])
    >>> queue = WatchQueue(table, "a")
    >>> event_of(queue.take()), event_of(queue.take()), queue.take()
    (KeyPut(key='ada', value=1, version='1'), Synced(), None)
    """

    def __init__(self, table: Table, prefix: str, limit: int = MAX_CHANGES) -> None:
        self._table = table
        self._prefix = prefix
        self._limit = limit
        self._passed: str | None = ""  # the last key of the state that was taken; None after `Synced`
        self._changes: deque[TableChange] = deque()
        self._size = 0  # bytes of the values in them
        self._merged: dict[str, TableChange] = {}  # the last change of each key, once the reader is behind

    def __len__(self) -> int:
        """Count the waiting changes."""
        return len(self._changes) + len(self._merged)

    def put(self, event: TableChange) -> None:
        """Add a change, after the table has it."""
        if not event.key.startswith(self._prefix) or (self._passed is not None and event.key > self._passed):
            return
        if self._merged:
            self._merge(event)
            return
        self._changes.append(event._replace(before=event.before and _KNOWN))
        self._size += _size(event)
        if len(self._changes) > self._limit or self._size > MAX_WAITING:
            for change in self._changes:
                self._merge(change)
            self._changes.clear()
            self._size = 0

    def _merge(self, change: TableChange) -> None:
        former = self._merged.get(change.key)
        before = former.before if former else change.before and _KNOWN
        if before or change.after:
            self._merged[change.key] = TableChange(change.key, before, change.after, change.expired)
        else:
            self._merged.pop(change.key, None)

    def take(self) -> TableChange | None:
        """Remove and return the next change, or None if the reader is up to date."""
        if self._passed is not None:
            return self._take_state(self._passed)
        if self._merged:
            return self._merged.pop(next(iter(self._merged)))
        if not self._changes:
            return None
        change = self._changes.popleft()
        self._size -= _size(change)
        return change

    def _take_state(self, passed: str) -> TableChange:
        found = self._table.following(self._prefix, passed)
        if found is None:
            self._passed = None
            return SYNCED
        self._passed, record = found
        return TableChange(self._passed, None, record)


def _size(change: TableChange) -> int:
    return len(change.after.packed) if change.after else 0
