"""Passes invalidations through the node's database, to the nodes that share it but cannot be reached.

A node writes its invalidations into a store, as short-lived keys, and every node of the group watches those keys. The
node writes them even if it knows no unreachable member, because a member that has just started may already hold a
value. An invalidation that also arrives from the ring is applied once.
"""

import asyncio
from contextlib import suppress

from clusterkit.cache.invalidations import pack_invalidations, unpack_invalidations
from clusterkit.cache.propagation import Propagation
from clusterkit.cache.store import CacheStore
from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, entropy, now, wait_for_event
from clusterkit.store.changes import KeyPut, Resynced, Synced
from clusterkit.store.store import Store

STORE = "clusterkit.cache"
_TTL = 120.0  # seconds; a watch that is further behind than the database's log of changes gets `Resynced` sooner
_PAUSE = 0.5  # seconds between two attempts
_CLOSE = 1.0  # seconds to write the last invalidations


class ChangeLog:
    """Writes this node's invalidations of one group to the store ``shared``, and applies those of the other nodes."""

    def __init__(self, group: str, shared: Store, cache: CacheStore, propagation: Propagation, parent: Tasks) -> None:
        self.is_written = asyncio.Event()
        """Set while the database has all of this node's invalidations."""
        self.is_written.set()
        self._prefix = f"{group}/"
        self._shared = shared
        self._cache = cache
        self._propagation = propagation
        self._tasks = Tasks(f"cache/{group}/database", parent)
        self._tasks.spawn(self._watch(), "watch")

    def write(self, after: int) -> None:
        """Begin to write this node's invalidations after a `seq`, and keep trying until the database has them."""
        if self.is_written.is_set():
            self.is_written.clear()
            self._tasks.spawn(self._write(after), "write")

    async def _write(self, after: int) -> None:
        while True:
            invalidations, seq = self._cache.log.after(after, own=True)
            if not invalidations:
                break
            try:
                await self._shared.put(self._prefix + entropy(12).hex(), pack_invalidations(invalidations), ttl=_TTL)
                after = seq
            except ClusterError:
                await asyncio.sleep(_PAUSE)
        self.is_written.set()

    async def _watch(self) -> None:
        has_gap = False
        while True:
            with suppress(ClusterError, ValueError):
                async with self._shared.watch(self._prefix) as events:
                    async for event in events:
                        if isinstance(event, KeyPut):
                            self._propagation.apply(unpack_invalidations(event.value))
                        elif isinstance(event, Resynced) or (has_gap and isinstance(event, Synced)):
                            self._cache.forget_all(now())  # the missed invalidations may have expired
            has_gap = True
            await asyncio.sleep(_PAUSE)

    async def aclose(self) -> None:
        """Stop, after a moment for the invalidations that are not written yet."""
        try:
            await wait_for_event(self.is_written, _CLOSE)
        finally:
            await self._tasks.aclose()
