"""The latest changes of a replica, for watchers and for replicas that have fallen behind. This module is pure.

A member remembers a quarter of a million changes. As objects they would make the garbage collector block the loop
repeatedly, so their fields are stored in one flat queue and become objects only when they are read.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any

from clusterkit.store.protocol.entries import RECORD, Change, LogPosition, StoreEntry, size_of, written

MAX_LOG = 1_000  # changes
_MAX_BYTES = 256 << 10
_MIN_LOG = 4  # changes, however large they are
_WIDTH = 7  # size, term, stamp, key, expiry, request; and the value of a plain put, or else the whole change


class ChangeLog:
    """Changes in order. ``oldest`` is the last one before them."""

    def __init__(self, oldest: LogPosition) -> None:
        self.oldest = oldest
        self._fields: deque[Any] = deque()
        self._count = self._bytes = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Change]:
        return reversed([*reversed(self)])

    def __reversed__(self) -> Iterator[Change]:
        for value, request, expires, key, stamp, term, _ in zip(*[reversed(self._fields)] * _WIDTH, strict=True):
            yield value if type(value) is Change else written(key, value, term, stamp, expires, None, request)

    def append(self, change: Change) -> None:
        """Add a change, and forget the oldest ones if there are too many."""
        key, entry, term, stamp, request, _, _, _ = change
        if entry is not None and entry.stamp == stamp and entry.term is term and not (entry.siblings or entry.base):
            self.put(key, entry, request)
        else:
            self._add((size_of(change), term, stamp, key, None, request, change))

    def put(self, key: str, entry: StoreEntry, request: bytes) -> None:
        """Add the change that wrote an entry without siblings or base."""
        packed, term, stamp, expires, _, _ = entry
        self._add((RECORD + len(key) + len(packed), term, stamp, key, expires, request, packed))

    def _add(self, fields: tuple[Any, ...]) -> None:
        self._fields.extend(fields)
        self._count += 1
        self._bytes += fields[0]
        while self._count > MAX_LOG or (self._bytes > _MAX_BYTES and self._count > _MIN_LOG):
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        take = self._fields.popleft
        self._count -= 1
        self._bytes -= take()
        self.oldest = LogPosition(take(), take())
        for _ in range(_WIDTH - 3):
            take()
