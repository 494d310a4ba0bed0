"""What programs do with the keys of a Portal. All values are text, and a missing key has no `PortalItem`.

`PortalKeys` is the interface. `clusterkit.portal.client.PortalClient` has it over the network, and `StoreKeys` on a store of this process:

    keys = StoreKeys(node.store("portal"))  # or a LocalStore, which is enough for tests
    await keys.set("hosts/one", "up", ttl=10)
    async with keys.watch("hosts/") as changes:
        async for change in changes:
            ...
"""

from collections import deque
from typing import Protocol, Self, TypeAlias

from clusterkit.errors import Conflict, UsageError
from clusterkit.portal.catch_up import CatchUp, KeyEvent
from clusterkit.portal.items import PortalItem, check_value, conflict_of, item_of
from clusterkit.store.changes import StoreEvent
from clusterkit.store.client.watch import RingWatch
from clusterkit.store.local import LocalStore
from clusterkit.store.store import Store
from clusterkit.store.watch import LocalWatch
from clusterkit.transport.capacity import throttled_logger
from clusterkit.wire.payload import PayloadError

logger = throttled_logger("clusterkit.portal.keys")

AnyStore: TypeAlias = LocalStore | Store


class Changes(Protocol):
    """A watch: ``async with keys.watch("hosts/") as changes: async for change in changes``.

    It has a `KeyPut` for each key that is there, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change. A reader that
    is too slow misses intermediate values, and never the last one of a key. Read it from one task only.
    """

    async def __aenter__(self) -> Self:
        """Begin."""

    async def __aexit__(self, *_: object) -> None:
        """End."""

    def __aiter__(self) -> Self:
        """Return itself."""

    async def __anext__(self) -> KeyEvent:
        """Return the next event, as soon as there is one."""


class PortalKeys(Protocol):
    """Keys with text values. Keys have 1 byte to 1 KiB, and values up to 1 MiB less 4 KiB in UTF-8."""

    async def get(self, key: str) -> PortalItem | None:
        """Return the value of a key; None for a missing one."""

    async def set(self, key: str, value: str, *, ttl: float | None = None, version: str | None = None) -> str:
        """Write a value and return its version. It expires after ``ttl`` seconds, or stays until it is deleted.

        With the ``version`` of an `PortalItem`, it writes only if the key still has it; with ``""`` only if the key is missing. Else it
        raises `Conflict`, whose ``current`` is the `PortalItem` that is there now, or None.
        """

    async def delete(self, key: str, *, version: str | None = None) -> None:
        """Delete a key; a missing one is no error. With a ``version`` it raises `Conflict` as `set` does."""

    def watch(self, prefix: str = "") -> Changes:
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change."""


class StoreKeys:
    """`PortalKeys` of a store in this process, without a network in between. Raises what the store raises."""

    def __init__(self, store: AnyStore) -> None:
        self._store = store

    async def get(self, key: str) -> PortalItem | None:
        """Return the value of a key; None for a missing one."""
        return item_of(key, await self._store.item(key))

    async def set(self, key: str, value: str, *, ttl: float | None = None, version: str | None = None) -> str:
        """Write a value and return its version; see `PortalKeys.set`."""
        try:
            return await self._store.put(key, check_value(value), version=version, ttl=ttl)
        except Conflict as conflict:
            raise conflict_of(key, conflict) from None

    async def delete(self, key: str, *, version: str | None = None) -> None:
        """Delete a key; see `PortalKeys.delete`."""
        try:
            await self._store.delete(key, version=version)
        except Conflict as conflict:
            raise conflict_of(key, conflict) from None

    def watch(self, prefix: str = "") -> "StoreChanges":
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change."""
        return StoreChanges(self._store.watch(prefix))


class StoreChanges:
    """The `Changes` of a store in this process. The iteration ends when the store or its node closes."""

    def __init__(self, watch: LocalWatch | RingWatch) -> None:
        self._watch = watch
        self._catch_up = CatchUp()
        self._ready: deque[KeyEvent] = deque()

    async def __aenter__(self) -> Self:
        await self._watch.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._watch.__aexit__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyEvent:
        while not self._ready:
            if (event := await next_event(self._watch)) is None:
                raise StopAsyncIteration
            self._ready += self._catch_up.take(event)
        return self._ready.popleft()


async def next_event(watch: LocalWatch | RingWatch) -> StoreEvent | None:
    """Return the next event of a store's watch; None at its end. A value that cannot be decoded here is skipped."""
    while True:
        try:
            return await anext(watch, None)
        except UsageError as error:
            if not isinstance(error.__cause__, PayloadError):
                raise
            logger.warning("a watch skips a value: %s", error)
