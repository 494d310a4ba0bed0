"""A reader of the changes of a ring's store: ``async with store.watch("a") as changes: async for change in changes``."""

from collections.abc import Awaitable, Callable
from typing import Protocol, Self

from clusterkit.errors import UsageError
from clusterkit.runtime import uninterrupted
from clusterkit.store.changes import Resynced, StoreEvent, Synced
from clusterkit.store.client.backlog import RESYNCED, SYNCED
from clusterkit.store.client.pages import KeyUpdate


class Source(Protocol):
    """Where the updates come from."""

    async def next(self) -> KeyUpdate | None:
        """Return the next update, as soon as there is one; None when the node closes."""

    async def aclose(self) -> None:
        """Let no more updates come."""


class RingWatch:
    """A `KeyPut` for each key that is there, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change.

    A reader that is too slow misses intermediate values, and never the last one of a key. If changes were lost, all comes again:
    `Resynced`, a `KeyPut` for each key that is there, `Synced`; what did not come again was deleted. The iteration waits while no
    majority answers, and ends when the node closes. Read it from one task only.
    """

    def __init__(self, begin: Callable[[], Awaitable[Source]], event_of: Callable[[KeyUpdate], StoreEvent]) -> None:
        self._begin = begin
        self._event_of = event_of
        self._has_begun = False
        self._source: Source | None = None

    async def __aenter__(self) -> Self:
        """Begin. Raises `NoQuorum`, and `UsageError` if this watch was entered before."""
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
