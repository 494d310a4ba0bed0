"""A disposable store without a database: an ordinary store of the ring, whose oldest entries are evicted.

Each value is kept as ``[Unix time of its write, value]``.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

from clusterkit.errors import Conflict
from clusterkit.runtime import in_batches, wall_time
from clusterkit.services.store.disposable.sweeps import KEPT_SHARE, Sweeps, size_of
from clusterkit.services.store.disposable.table import KEEP, MAX_KEYS, MAX_NUMBER, PAGE_KEYS, Row, Table, Value
from clusterkit.services.store.store import Store

_MIN_TTL = 0.001  # seconds


class _NoCounter(Exception):
    """Aborts the update in `RingTable.add`: the key is missing or holds no counter, or the sum would be too large."""


def store_name(name: str) -> str:
    """Return the name of the ring's store that has the entries of the disposable store ``name``."""
    return f"clusterkit.disposable.{sha256(name.encode()).hexdigest()[:12]}"


class RingTable(Table):
    """The entries of the disposable store ``name``, in ``store``."""

    def __init__(self, store: Store, name: str, size: int) -> None:
        self._store, self._size = store, size
        self._sweeps = Sweeps(name, size, self._sweep)

    async def read(self, keys: Sequence[str]) -> dict[str, Value]:
        """Return the values of those keys that exist."""
        return {key: value for key, (_, value) in (await self._store.get_many(keys)).items()}

    async def row(self, key: str) -> Row | None:
        """Return the value, version and ttl of a key, or None if the key is missing."""
        item = await self._store.item(key)
        return Row(item.value[1], item.version, item.ttl) if item.exists else None

    async def page(self, prefix: str, after: str) -> list[tuple[str, Value]]:
        """Return the first entries that begin with ``prefix`` and follow ``after``."""
        found = []
        async for key, (_, value) in self._store.items(prefix, after=after):
            found.append((key, value))
            if len(found) == PAGE_KEYS:
                break
        return found

    async def put(self, values: Mapping[str, Value], ttl: float | None) -> None:
        """Write values."""
        await self._store.put_many({key: [wall_time(), value] for key, value in values.items()}, ttl=ttl)
        await self._sweeps.wrote(values)

    async def swap(self, key: str, version: str, value: Value | None, ttl: float | None) -> bool:
        """Write a value if the key has ``version``, and return whether it had. A ``value`` of None deletes the key."""
        if ttl == KEEP:
            left = (await self._store.item(key)).ttl
            ttl = None if left is None else max(left, _MIN_TTL)
        try:
            if value is None:
                await self._store.delete(key, version=version)
            else:
                await self._store.put(key, [wall_time(), value], version=version, ttl=ttl)
        except Conflict:
            return False
        await self._sweeps.wrote({key: value})
        return True

    async def add(self, key: str, amount: int, ttl: float | None) -> int | None:
        """Add to a counter, and return the sum, or None in the cases that `Table.add` names.

        Concurrent additions to one key on the same member share a write.
        """

        def increase(stored: Any) -> list[Any]:
            if stored is None or not isinstance(stored[1], int) or abs(stored[1] + amount) >= MAX_NUMBER:
                raise _NoCounter(stored)
            return [wall_time(), stored[1] + amount]

        while True:
            try:
                total: int = (await self._store.update(key, increase))[1]
            except _NoCounter as error:
                if error.args[0] is not None or ttl == KEEP:
                    return None
            else:
                return total
            if await self.swap(key, "", amount, ttl):
                return amount

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete keys."""
        await self._store.delete_many(keys)

    async def clear(self) -> int:
        """Delete all keys, and return how many there were."""
        keys = [key async for key, _ in self._store.items()]
        await self.delete(keys)
        return len(keys)

    async def _sweep(self) -> None:
        """Evict the oldest entries, so that the rest fit into `KEPT_SHARE` of the size limit.

        The ring's store removes expired entries itself.
        """
        found = [(written, key, size_of(key, value)) async for key, (written, value) in self._store.items()]
        room, evicted = self._size * KEPT_SHARE, []
        for written, key, size in sorted(found, reverse=True):
            room -= size
            if room < 0:
                evicted.append((key, written))
        await in_batches(MAX_KEYS, (self._evict(key, written) for key, written in evicted))

    async def _evict(self, key: str, written: float) -> None:
        item = await self._store.item(key)
        if item.exists and item.value[0] == written:
            with suppress(Conflict):
                await self._store.delete(key, version=item.version)

    async def aclose(self) -> None:
        """End the background work."""
        await self._sweeps.aclose()
