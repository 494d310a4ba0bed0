"""`RingWatch`: reads the changes of a `Store`."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, Self

from clusterkit.errors import UsageError
from clusterkit.runtime import uninterrupted
from clusterkit.store.changes import Resynced, StoreEvent, Synced
from clusterkit.store.client.backlog import RESYNCED, SYNCED, WatchBacklog
from clusterkit.store.client.pages import KeyUpdate


class Source(Protocol):
    """A source of updates for one watch."""

    async def next(self) -> KeyUpdate | None:
        """Return the next update as soon as there is one, or None when the node closes."""

    async def aclose(self) -> None:
        """Stop receiving updates."""


class WatchedFeed(Protocol):
    """The changes of one store on one node, from the ring or from a database."""

    is_closed: bool

    async def read(self, watcher: "Watcher", /) -> None:
        """Try to add the next page of the initial state to a watcher's backlog."""

    async def leave(self, watcher: "Watcher", /) -> None:
        """Remove a watcher."""


class Watcher:
    """The `Source` for one watcher of a feed, for the keys that begin with ``prefix``."""

    def __init__(self, feed: WatchedFeed, prefix: str) -> None:
        self.prefix = prefix
        self.backlog = WatchBacklog()
        self.is_due = asyncio.Event()
        """Set when there may be something to read."""
        self._feed = feed

    async def next(self) -> KeyUpdate | None:
        """Return the next update as soon as there is one, or None when the node closes."""
        while (update := self.backlog.take()) is None and not self._feed.is_closed:
            if self.backlog.needs_page:
                await self._feed.read(self)
            else:
                self.is_due.clear()
                await self.is_due.wait()
        return update

    async def aclose(self) -> None:
        """Leave the feed."""
        await self._feed.leave(self)


class RingWatch:
    """Yields a `KeyPut` for each existing key, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change.

    A slow reader misses intermediate values, but never the latest value of a key. If changes were missed, the watch
    starts over with `Resynced`, a `KeyPut` for each existing key, and `Synced`. Any key that does not appear again was
    deleted. The iteration waits while no majority answers, and stops when the node closes. Read it from one task only.
    """

    def __init__(self, begin: Callable[[], Awaitable[Source]], event_of: Callable[[KeyUpdate], StoreEvent]) -> None:
        self._begin = begin
        self._event_of = event_of
        self._has_begun = False
        self._source: Source | None = None

    async def __aenter__(self) -> Self:
        """Start watching. Raises `NoQuorum`, or `UsageError` if this watch was entered before."""
        if self._has_begun:
            raise UsageError("this watch was entered before; call watch() again")
        self._has_begun = True
        self._source = await self._begin()
        return self

    @uninterrupted
    async def __aexit__(self, *_: object) -> None:
        source, self._source = self._source, None
        if source is not None:
            await source.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StoreEvent:
        if self._source is None:
            raise UsageError("a watch begins with `async with store.watch() as changes:`")
        update = await self._source.next()
        if update is None:
            raise StopAsyncIteration
        if update == SYNCED:
            return Synced()
        return Resynced() if update == RESYNCED else self._event_of(update)
