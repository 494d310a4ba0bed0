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
_REST = 0.25  # seconds after a write in which invalidations are collected, unless a caller waits for them
_CLOSE = 1.0  # seconds to write the last invalidations


class ChangeLog:
    """Writes this node's invalidations of one group to the store ``shared``, and applies what other nodes write."""

    def __init__(self, group: str, shared: Store, cache: CacheStore, propagation: Propagation, parent: Tasks) -> None:
        self._is_due = asyncio.Event()  # there are invalidations for the next write
        self._after = 0  # the `seq` before them
        self._is_awaited = asyncio.Event()  # the next write is to begin without a rest
        self._is_written = asyncio.Event()  # the database has the latest invalidation
        self._is_written.set()
        self._prefix = f"{group}/"
        self._shared = shared
        self._cache = cache
        self._propagation = propagation
        self._tasks = Tasks(f"cache/{group}/database", parent)
        self._tasks.spawn(self._watch(), "watch")
        self._tasks.spawn(self._keep_writing(), "write")

    def write(self, after: int) -> None:
        """Add this node's invalidations after a `seq` to the next write."""
        if not self._is_due.is_set():
            self._is_due.set()
            self._after, self._is_written = after, asyncio.Event()

    async def flush(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until the database has the invalidations that were made before the call."""
        self._is_awaited.set()
        await wait_for_event(self._is_written, timeout)

    async def _keep_writing(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            self._is_awaited.clear()
            is_written = self._is_written
            await self._write(self._after, self._cache.log.seq)
            is_written.set()
            await wait_for_event(self._is_awaited, _REST)

    async def _write(self, after: int, end: int) -> None:
        while after < end:
            invalidations, seq = self._cache.log.after(after, own=True)
            try:
                await self._shared.put(self._prefix + entropy(12).hex(), pack_invalidations(invalidations), ttl=_TTL)
                after = seq
            except ClusterError:
                await asyncio.sleep(_PAUSE)

    async def _watch(self) -> None:
        has_gap = False
        while True:
            with suppress(ClusterError, ValueError):
                async with self._shared.watch(self._prefix) as events:
                    async for event in events:
                        if isinstance(event, KeyPut):
                            self._propagation.apply(map(self._cache.log.tell_apart, unpack_invalidations(event.value)))
                        elif isinstance(event, Resynced) or (has_gap and isinstance(event, Synced)):
                            self._cache.forget_all(now())  # the missed invalidations may have expired
            has_gap = True
            await asyncio.sleep(_PAUSE)

    async def aclose(self) -> None:
        """Stop, after a moment for the invalidations that are not written yet."""
        try:
            await self.flush(_CLOSE)
        finally:
            await self._tasks.aclose()
