"""A map with a maximum size in bytes, which evicts the least recently used entries.

The size of an entry is the size given to `put`, plus an estimate of the Python objects around it, so the maximum is
close to the memory used. An entry larger than the maximum is not stored, and evicts nothing.
"""

from collections import OrderedDict
from collections.abc import Iterator

OVERHEAD = 350
"""Bytes that an entry takes in addition to its key and value."""


class Lru[V]:
    """Values by key, the least recently used first.

    >>> lru = Lru[str](2 * (OVERHEAD + 2))
    >>> lru.put("a", "x", 1), lru.put("b", "y", 1), lru.get("a"), lru.put("c", "z", 1)
    (True, True, 'x', True)
    >>> list(lru), lru.evicted
    (['a', 'c'], 1)
    """

    def __init__(self, max_bytes: int) -> None:
        self.size = 0
        """Bytes of all entries."""
        self.evicted = 0
        self.max_bytes = max_bytes
        self._entries: OrderedDict[str, tuple[V, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def newest(self) -> Iterator[str]:
        """Return the keys, the most recently used first."""
        return reversed(self._entries)

    def peek(self, key: str) -> V | None:
        """Return the value of a key, or None. This does not count as a use."""
        found = self._entries.get(key)
        return None if found is None else found[0]

    def get(self, key: str) -> V | None:
        """Return the value of a key, or None, and make it the most recently used."""
        found = self._entries.get(key)
        if found is None:
            return None
        self._entries.move_to_end(key)
        return found[0]

    def put(self, key: str, value: V, size: int) -> bool:
        """Store or replace a value of ``size`` bytes. Return False if it is larger than the maximum."""
        self.drop(key)
        size += (len(key) if key.isascii() else 4 * len(key)) + OVERHEAD
        if size > self.max_bytes:
            return False
        self._entries[key] = value, size
        self.size += size
        while self.size > self.max_bytes:
            _, (_, freed) = self._entries.popitem(last=False)
            self.size -= freed
            self.evicted += 1
        return True

    def drop(self, key: str) -> bool:
        """Remove a key; return whether it was there."""
        found = self._entries.pop(key, None)
        if found is None:
            return False
        self.size -= found[1]
        return True

    def clear(self) -> None:
        """Remove all keys."""
        self._entries.clear()
        self.size = 0
