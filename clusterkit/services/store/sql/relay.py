"""`Relay`: passes values through a database, to the nodes that share it but cannot be reached.

A node writes each value into a store, as a short-lived key, and the other nodes watch those keys. They get the values
of one writer once and in order, because the keys of a writer ascend, and a write is repeated until it has succeeded.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, entropy, wait_for_event
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Resynced, Synced
from clusterkit.services.store.store import Store

_TTL = 120.0  # seconds; a watch that is further behind than the database's log of changes gets `Resynced` sooner
_PAUSE = 0.5  # seconds between two attempts
_REST = 0.25  # seconds after a write in which values are collected, unless a caller waits for them
_CLOSE = 1.0  # seconds to write the last values
logger = logging.getLogger("clusterkit.store")


class Relay:
    """Writes values under a prefix of the store ``shared``, and gives all values there to ``on_value``.

    ``on_gap`` is called if values may have expired before this node has read them.
    """

    def __init__(
        self, shared: Store, prefix: str, on_value: Callable[[Any], object], on_gap: Callable[[], object], parent: Tasks
    ) -> None:
        self._is_due = asyncio.Event()  # there are values for the next write
        self._is_awaited = asyncio.Event()  # the next write is to begin without a rest
        self._is_written = asyncio.Event()  # the database has the latest value
        self._is_written.set()
        self._tasks = Tasks(f"{shared.name}/{prefix}relay", parent)
        self._tasks.spawn(self._watch(shared, prefix, on_value, on_gap), "watch")
        self._tasks.spawn(self._keep_writing(shared, prefix + entropy(12).hex()), "write")

    def write(self, values: Callable[[], AsyncIterator[Any]]) -> None:
        """Soon write what ``values()`` then yields. If a write is due already, that one must cover these values too."""
        if not self._is_due.is_set():
            self._is_due.set()
            self._values, self._is_written = values, asyncio.Event()

    async def flush(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds, and return whether the database has the values from before the call."""
        self._is_awaited.set()
        return await wait_for_event(self._is_written, timeout)

    async def _keep_writing(self, shared: Store, writer: str) -> None:
        numbers = count()
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            self._is_awaited.clear()
            is_written = self._is_written
            async for value in self._values():
                await persist(partial(shared.put, f"{writer}/{next(numbers):012x}", value, ttl=_TTL))
            is_written.set()
            await wait_for_event(self._is_awaited, _REST)

    async def _watch(
        self, shared: Store, prefix: str, on_value: Callable[[Any], object], on_gap: Callable[[], object]
    ) -> None:
        has_gap = False
        seen: set[str] = set()  # a repeated write, and a watch that starts over, report a key again
        while True:
            with suppress(ClusterError, ValueError):
                async with shared.watch(prefix) as events:
                    async for event in events:
                        if isinstance(event, KeyPut) and event.key not in seen:
                            seen.add(event.key)
                            on_value(event.value)
                        elif isinstance(event, KeyDeleted):
                            seen.discard(event.key)
                        elif isinstance(event, Resynced) or (has_gap and isinstance(event, Synced)):
                            on_gap()
            has_gap = True
            await asyncio.sleep(_PAUSE)

    async def aclose(self, timeout: float = 0.0) -> None:
        """Stop, after a moment or up to ``timeout`` seconds for the values that are not written yet."""
        try:
            if not await self.flush(max(timeout, _CLOSE)):
                logger.warning(
                    "members that share only the database may have missed the last messages or invalidations"
                )
        finally:
            await self._tasks.aclose()


async def persist(attempt: Callable[[], Awaitable[object]]) -> object:
    """Repeat an operation on the database until it succeeds."""
    while True:
        with suppress(ClusterError):
            return await attempt()
        await asyncio.sleep(_PAUSE)
