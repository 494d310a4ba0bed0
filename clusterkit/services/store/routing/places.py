"""Finds the partition of a key."""

from collections.abc import Callable
from zlib import crc32

from clusterkit.services.store.limits import check_key
from clusterkit.services.store.protocol.placement import PARTITIONS, partition_of


def key_places(name: str, copies: int) -> Callable[[str], tuple[str, int]]:
    """Return a function that maps a store's key to its full backend key and its partition."""
    prefix, first = f"{name}\0", partition_of(copies, 0)

    def place(key: str) -> tuple[str, int]:
        whole = prefix + check_key(key)
        return whole, first + crc32(whole.encode()) % PARTITIONS

    return place
