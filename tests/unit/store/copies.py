"""Helpers that build partition replicas with a few changes from one leader."""

from collections.abc import Iterable
from typing import Any

from clusterkit.services.store.limits import pack
from clusterkit.services.store.protocol.entries import Change, StoreEntry, Term
from clusterkit.services.store.protocol.replica import Replica

REIGN = Term(1, "a/1", "1.a/1")


def put(
    replica: Replica, stamp: int, key: str, value: Any, term: Term = REIGN, siblings: Iterable[StoreEntry] = ()
) -> StoreEntry:
    """Write a value."""
    entry = StoreEntry(pack(value), term, stamp, None, tuple(siblings))
    replica.apply(Change(key, entry, term, stamp))
    return entry


def copy_of(**values: Any) -> Replica:
    """Return a copy with some values, whose stamps are 1, 2, ..."""
    replica = Replica()
    replica.adopt(REIGN)
    for stamp, (key, value) in enumerate(values.items(), 1):
        put(replica, stamp, key, value)
    return replica
