"""The events of a watch (the current values, then `Synced`, then each change), and its unread changes. Pure.

The initial state is read in the order of the keys, as the reader consumes it. Changes to keys that the reader has passed
wait until after `Synced`. Changes to later keys are part of the state that is still to come. A reader that falls behind
gets only the latest value of each key.

`WatchQueue` applies these rules to a `LocalStore`, and `clusterkit.services.store.routing.backlog` to all other stores.
"""

from collections import deque
from dataclasses import dataclass
from typing import Generic, Protocol, TypeAlias

from clusterkit.core.values.typed import V
from clusterkit.services.store.limits import unpack
from clusterkit.services.store.table import Record, Table, TableChange, version_of

MAX_CHANGES = 1_000  # changes that may wait for a reader before it gets only the latest for each key
MAX_WAITING = 16 << 20  # bytes of their values
_KNOWN = Record(b"", 0)  # a placeholder for the reader's record of a key, so that old values are freed


@dataclass(frozen=True, slots=True)
class KeyPut(Generic[V]):
    """A key has this value, because it was just written or because it existed when the watch began."""

    key: str
    value: V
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


class _Change(Protocol):
    @property
    def key(self) -> str: ...

    @property
    def size(self) -> int: ...


class UnreadChanges[C: _Change]:
    """The changes that wait for a reader.

    All changes are kept up to ``limit`` changes or ``max_size`` bytes. Beyond that, only each key's last change is
    kept.
    """

    def __init__(self, limit: int, max_size: int) -> None:
        self._limit = limit
        self._max_size = max_size
        self._changes: deque[C] = deque()
        self._merged: dict[str, C] = {}  # replaces `_changes` until the reader has caught up
        self._size = 0  # bytes of the changes in both

    def __len__(self) -> int:
        """Count the waiting changes."""
        return len(self._changes) + len(self._merged)

    def _wait(self, change: C) -> None:
        self._size += change.size
        if self._merged:
            self._merge(change)
            return
        self._changes.append(change)
        if len(self._changes) > self._limit or self._size > self._max_size:
            while self._changes:
                self._merge(self._changes.popleft())

    def _merge(self, change: C) -> None:
        if (former := self._merged.get(change.key)) is not None:
            self._size -= former.size
        self._merged[change.key] = change

    def _take_change(self) -> C | None:
        if self._changes:
            change = self._changes.popleft()
        elif self._merged:
            change = self._merged.pop(next(iter(self._merged)))
        else:
            return None
        self._size -= change.size
        return change


class WatchQueue(UnreadChanges[TableChange]):
    """The unread changes of one watcher of a `LocalStore`.

    The watcher follows the keys that begin with ``prefix``, or with ``is_key`` only the key that equals ``prefix``.

    The initial state is read from the table, so it costs no memory. For a reader that is behind, at most one change
    waits for each key that exists or that the reader knows, and that change shares its value with the table. A key that
    was created and deleted in the meantime costs nothing.

    >>> from clusterkit.services.store.limits import pack
    >>> table = Table([("ada", Record(pack(1), 1))])
    >>> queue = WatchQueue(table, "a")
    >>> event_of(queue.take()), event_of(queue.take()), queue.take()
    (KeyPut(key='ada', value=1, version='1'), Synced(), None)
    """

    def __init__(self, table: Table, prefix: str, limit: int = MAX_CHANGES, *, is_key: bool = False) -> None:
        super().__init__(limit, MAX_WAITING)
        self._table = table
        self._prefix = prefix
        self._matches = str.__eq__ if is_key else str.startswith
        self._passed: str | None = ""  # the last key of the state that was taken; None after `Synced`

    def put(self, event: TableChange) -> None:
        """Queue a change if the reader needs it. The change must already have been applied to the table."""
        if self._matches(event.key, self._prefix) and (self._passed is None or event.key <= self._passed):
            self._wait(event._replace(before=event.before and _KNOWN))

    def _merge(self, change: TableChange) -> None:
        before = self._merged.get(change.key, change).before
        super()._merge(change._replace(before=before))
        if not (before or change.after):
            del self._merged[change.key]

    def take(self) -> TableChange | None:
        """Remove and return the next change, or None if the reader is up to date."""
        if self._passed is None:
            return self._take_change()
        found = self._table.following(self._prefix, self._passed)
        if found is None or not self._matches(found[0], self._prefix):
            self._passed = None
            return SYNCED
        self._passed, record = found
        return TableChange(self._passed, None, record)
