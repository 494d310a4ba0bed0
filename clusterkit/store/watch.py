"""`LocalWatch`: reads the changes of a `LocalStore`."""

from collections.abc import Callable
from typing import Self

from clusterkit.errors import UsageError
from clusterkit.kernel.listeners import EventStream
from clusterkit.store.changes import StoreEvent, event_of
from clusterkit.store.table import TableChange


class LocalWatch:
    """Yields a `KeyPut` for each existing key, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change.

    A slow reader misses intermediate values, but never the latest value of a key. The iteration stops when the store
    closes, and raises `StoreError` if the store has failed. Read it from one task only.
    """

    def __init__(self, begin: Callable[[], EventStream[TableChange]], check: Callable[[], None]) -> None:
        self._begin = begin
        self._check = check
        self._stream: EventStream[TableChange] | None = None

    async def __aenter__(self) -> Self:
        """Start watching. Raises `UsageError` if this watch was entered before."""
        if self._stream is not None:
            raise UsageError("this watch was entered before; call watch() again")
        self._stream = self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._stream is not None:
            await self._stream.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StoreEvent:
        if self._stream is None:
            raise UsageError("a watch begins with `async with store.watch() as changes:`")
        try:
            change = await anext(self._stream)
        except StopAsyncIteration:
            self._check()
            raise
        assert isinstance(change, TableChange)  # its queue merges changes, and drops none
        return event_of(change)
