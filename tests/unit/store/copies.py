"""Copies of partitions as tests need them: with a few changes, made by one leader."""

from collections.abc import Iterable
from typing import Any

from clusterkit.store.copy import Copy
from clusterkit.store.entries import CopyChange, Reign, StoreEntry
from clusterkit.store.limits import pack

REIGN = Reign(1, "a/1", "1.a/1")


def put(
    copy: Copy, stamp: int, key: str, value: Any, reign: Reign = REIGN, siblings: Iterable[StoreEntry] = ()
) -> StoreEntry:
    """Write a value."""
    entry = StoreEntry(pack(value), reign, stamp, None, tuple(siblings))
    copy.apply(CopyChange(key, entry, reign, stamp))
    return entry


def copy_of(**values: Any) -> Copy:
    """Return a copy with some values, whose stamps are 1, 2, ..."""
    copy = Copy()
    copy.adopt(REIGN)
    for stamp, (key, value) in enumerate(values.items(), 1):
        put(copy, stamp, key, value)
    return copy
