"""`DisposableStore`: those methods of a `Store` that the cache and the rate limits use, on a `Table`."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from clusterkit.base.warning_limit import WarningLimit
from clusterkit.errors import Conflict, MessageTooLarge, NoQuorum
from clusterkit.runtime import now, until
from clusterkit.services.store.counters import add, check_amount
from clusterkit.services.store.disposable.sqlite import FileTable
from clusterkit.services.store.disposable.table import KEEP, MAX_KEYS, MAX_NUMBER, Table, Value
from clusterkit.services.store.limits import check_ttl, pack, unpack, updated
from clusterkit.services.store.table import Item

logger = logging.getLogger("clusterkit.store")

_BYTES, _PACKED = b"b", b"p"  # the first byte of a value that is no counter
_ENVELOPE = 32  # bytes that a table may add to a value
_ENTRY_SHARE, _BATCH_SHARE = 4, 16  # one value, and one statement, may take the size divided by this
_ROW_BYTES = 4_096  # that a key adds to a statement: its own length, or a page of an index


def _encode(value: Any) -> Value:
    if type(value) is bytes:
        return _BYTES + value
    return value if type(value) is int and abs(value) < MAX_NUMBER else _PACKED + pack(value)


def _decode(value: Value) -> Any:
    if isinstance(value, int):
        return value
    return value[1:] if value.startswith(_BYTES) else unpack(value[1:])


class DisposableStore:
    """A store of at most ``size`` bytes. A value larger than a quarter of ``size`` is not kept, as if it were evicted.

    ``max_value`` is the size of the largest value that one operation can carry. If the store `blocks`, its methods
    never suspend, and any thread may call them. Otherwise they belong to the event loop of its node.
    """

    def __init__(self, table: Table, name: str, size: int, max_value: int, timeout: float) -> None:
        self.table, self.name = table, name
        self._file = table if isinstance(table, FileTable) else None
        self.blocks = self._file is not None
        self._max_value, self._max_entry = max_value - _ENVELOPE, size // _ENTRY_SHARE
        self._max_batch = min(max_value, size // _BATCH_SHARE)
        self._read_keys = min(MAX_KEYS, max_value * 4 // _ROW_BYTES)
        self._timeout = timeout
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._warnings = WarningLimit()

    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default``."""
        found = await self.table.read((key,))
        return _decode(found[key]) if found else default

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of those keys that exist, in the order of ``keys``."""
        listed, found = list(keys), {}
        for start in range(0, len(listed), self._read_keys):
            found.update(await self.table.read(listed[start : start + self._read_keys]))
        return {key: _decode(found[key]) for key in listed if key in found}

    def get_now(self, keys: Sequence[str]) -> dict[str, Any] | None:
        """Return the values of those ``keys`` that exist, in any order. Unlike `get_many`, this is a plain function.

        Return None unless the store `blocks` and there are 1 to `MAX_KEYS` keys.
        """
        if self._file is None or not 0 < len(keys) <= MAX_KEYS:
            return None
        return {key: _decode(value) for key, value, _ in self._file.read_now(keys)}

    async def item(self, key: str) -> Item:
        """Return the value of a key with its version and ttl."""
        row = await self.table.row(key)
        return Item(None, "", exists=False) if row is None else Item(_decode(row.value), row.version, row.ttl)

    async def items(self, prefix: str = "") -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the keys that begin with ``prefix`` and their values, sorted by key."""
        key = ""
        while page := await self.table.page(prefix, key):
            for key, value in page:
                yield key, _decode(value)

    def _fit(self, key: str, value: Any) -> Value | None:
        """Encode a value, or return None if it takes more than a quarter of the store and so is not kept.

        Raises `MessageTooLarge` for any other value that one operation cannot carry.
        """
        encoded = _encode(value)
        size = len(encoded) if isinstance(encoded, bytes) else 0
        if size > self._max_entry:
            if self._warnings.allows():
                text = "the disposable store %r does not keep %.80r: its %d bytes are over a quarter of max_size"
                logger.warning(text, self.name, key, size)
            return None
        if size > self._max_value:
            raise MessageTooLarge(f"the value has {size:,} bytes when packed; the maximum is {self._max_value:,}")
        return encoded

    async def put(self, key: str, value: Any, *, version: str | None = None, ttl: float | None = None) -> None:
        """Write a value. If ``version`` is given, raises `Conflict` unless the key has that version."""
        encoded, ttl = self._fit(key, value), check_ttl(ttl)
        if encoded is None:
            await self.delete(key, version=version)
        elif version is None:
            await self.table.put({key: encoded}, ttl)
        elif not await self.table.swap(key, version, encoded, ttl):
            raise _conflict(key)

    async def put_many(self, values: Mapping[str, Any], *, ttl: float | None = None) -> None:
        """Write several values."""
        encoded, ttl = {key: self._fit(key, value) for key, value in values.items()}, check_ttl(ttl)
        await self.delete_many(key for key, value in encoded.items() if value is None)
        for batch in self._batches({key: value for key, value in encoded.items() if value is not None}):
            await self.table.put(batch, ttl)

    def _batches(self, values: Mapping[str, Value]) -> Iterator[dict[str, Value]]:
        batch: dict[str, Value] = {}
        room = self._max_batch
        for key, value in values.items():
            size = _ROW_BYTES + (len(value) if isinstance(value, bytes) else 0)
            if batch and (size > room or len(batch) == MAX_KEYS):
                yield batch
                batch, room = {}, self._max_batch
            batch[key] = value
            room -= size
        if batch:
            yield batch

    async def delete(self, key: str, *, version: str | None = None) -> None:
        """Delete a key. If ``version`` is given, raises `Conflict` unless the key has that version."""
        if version is None:
            await self.table.delete((key,))
        elif not (await self.table.swap(key, version, None, None) if version else await self.table.row(key) is None):
            raise _conflict(key)

    async def delete_many(self, keys: Iterable[str]) -> None:
        """Delete several keys."""
        for batch in self._batches(dict.fromkeys(keys, 0)):
            await self.table.delete(list(batch))

    async def update(self, key: str, function: Callable[[Any], Any], *, ttl: float | None = None) -> Any:
        """Replace a value with the result of calling ``function`` on it, as `Store.update` does."""
        ttl = check_ttl(ttl)
        return await self._update(key, partial(updated, function), ttl, KEEP if ttl is None else ttl)

    async def _update(self, key: str, function: Callable[[Any], Any], first_ttl: float | None, ttl: float) -> Any:
        """Update a key. It gets ``first_ttl`` if it is missing, and otherwise ``ttl``.

        On an event loop, the updates of a key take turns, because otherwise all but one of them would have to be
        repeated.
        """
        turn = None if self.blocks else self._turns.setdefault(key, asyncio.Lock())
        if turn is not None:
            try:
                await until(now() + self._timeout, turn.acquire())
            except TimeoutError:
                raise NoQuorum(f"the earlier updates of {key!r:.80} were not answered in time") from None
        try:
            while True:
                row = await self.table.row(key)
                value = function(None if row is None else _decode(row.value))
                if (encoded := self._fit(key, value)) is None:
                    raise MessageTooLarge(
                        f"{key!r:.80} needs over a quarter of the store {self.name!r}: raise max_size"
                    )
                if await self.table.swap(key, row.version if row else "", encoded, ttl if row else first_ttl):
                    return value
        finally:
            if turn is not None:
                turn.release()

    async def increment(self, key: str, amount: float = 1, *, ttl: float | None = None) -> Any:
        """Add to a number, as `Store.increment` does."""
        amount, ttl = check_amount(amount), check_ttl(ttl)
        if (total := await self.add_to_counter(key, amount, ttl)) is not None:
            return total
        return await self._update(key, lambda value: add(key, 0 if value is None else value, amount), ttl, KEEP)

    async def add_to_counter(self, key: str, amount: Any, ttl: float | None = KEEP) -> int | None:
        """Add ``amount`` to an integer counter with `Table.add`, and return the sum.

        Return None, and change nothing, if `Table.add` does so, or if ``amount`` is not an int that fits into a
        counter.
        """
        return await self.table.add(key, amount, ttl) if type(amount) is int and abs(amount) < MAX_NUMBER else None


def _conflict(key: str) -> Conflict:
    return Conflict(f"{key!r:.80} does not have the version that the write expected: read it again")
