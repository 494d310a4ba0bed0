"""The disposable stores of a client: `RemoteTable` sends each operation to a member, where `perform` does it.

A write whose answer is lost is not repeated, because a table does not remember the writes that it has applied.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from clusterkit.errors import CallError, MessageTooLarge, NoQuorum, ProtocolError
from clusterkit.node.client.connector import Connector
from clusterkit.services.store.disposable.sqlite import in_own_thread
from clusterkit.services.store.disposable.store import DisposableStore
from clusterkit.services.store.disposable.table import KEEP, MAX_KEYS, MAX_NUMBER, Row, Table, Value
from clusterkit.services.store.limits import check_ttl

READ, WRITE = "disposable.read", "disposable.write"
_ENVELOPE = 16  # bytes of an entry in a reply besides its key and value


class RemoteTable(Table):
    """The table of a disposable store, as a client reaches it. ``room`` is the maximum size of a reply, in bytes."""

    def __init__(self, connector: Connector, name: str, size: int, room: int) -> None:
        self._connector, self._name, self._size, self._room = connector, name, size, room

    async def _ask(self, operation: str, *request: Any) -> Any:
        try:
            return await self._connector.request(operation, self._name, self._size, list(request))
        except MessageTooLarge:
            raise
        except CallError as error:
            raise NoQuorum(str(error), executed=error.executed if operation == WRITE else "no") from error

    async def read(self, keys: Sequence[str]) -> dict[str, Value]:
        """Return the values of those keys that exist."""
        found: dict[str, Value] = {}
        left = list(keys)
        while left:
            entries, is_whole = await self._ask(READ, "read", left, self._room)
            found.update(entries)
            left = [] if is_whole else [key for key in left if key not in found]
        return found

    async def row(self, key: str) -> Row | None:
        """Return an entry, or None."""
        fields = await self._ask(READ, "row", key)
        return None if fields is None else Row(*fields)

    async def page(self, prefix: str, after: str) -> list[tuple[str, Value]]:
        """Return the first entries that begin with ``prefix`` and follow ``after``."""
        entries, _ = await self._ask(READ, "page", prefix, after, self._room)
        return [(key, value) for key, value in entries]

    async def put(self, values: Mapping[str, Value], ttl: float | None) -> None:
        """Write values."""
        await self._ask(WRITE, "put", list(values), list(values.values()), ttl)

    async def swap(self, key: str, version: str, value: Value | None, ttl: float | None) -> bool:
        """Write or delete a value if the key has ``version``, and return whether the version matched."""
        return bool(await self._ask(WRITE, "swap", key, version, value, ttl))

    async def add(self, key: str, amount: int, ttl: float | None) -> int | None:
        """Add ``amount`` to a counter, and return the sum.

        Return None if the key has no counter, or if the sum would be too large for a counter.
        """
        total: int | None = await self._ask(WRITE, "add", key, amount, ttl)
        return total

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete keys."""
        await self._ask(WRITE, "delete", list(keys))

    async def clear(self) -> int:
        """Delete all keys."""
        return int(await self._ask(WRITE, "clear"))

    async def aclose(self) -> None:
        """Do nothing: the connection belongs to the client."""


async def perform(store: DisposableStore, request: list[Any]) -> Any:
    """Do what a client asks of a member's store, and return the reply."""
    work = partial(_perform, store.table, request)
    return await (in_own_thread(work) if store.blocks else work())


async def _perform(table: Table, request: list[Any]) -> Any:
    match request:
        case ["read", list(keys), int(room)] if _are_keys(keys):
            return _first((await table.read(keys)).items(), room)
        case ["row", str(key)]:
            row = await table.row(key)
            return row and list(row)
        case ["page", str(prefix), str(after), int(room)]:
            return _first(await table.page(prefix, after), room)
        case ["put", list(keys), list(values), ttl] if _are_keys(keys) and all(map(_is_value, values)):
            return await table.put(dict(zip(keys, values, strict=True)), check_ttl(ttl))
        case ["swap", str(key), str(version), value, ttl] if value is None or _is_value(value):
            return await table.swap(key, version, value, ttl if ttl == KEEP else check_ttl(ttl))
        case ["add", str(key), int(amount), ttl] if _is_value(amount):
            return await table.add(key, amount, ttl if ttl == KEEP else check_ttl(ttl))
        case ["delete", list(keys)] if _are_keys(keys):
            return await table.delete(keys)
        case ["clear"]:
            return await table.clear()
    raise ProtocolError("an invalid operation on a disposable store", proven=True)


def _are_keys(keys: list[Any]) -> bool:
    return 0 < len(keys) <= MAX_KEYS and all(type(key) is str for key in keys)


def _is_value(value: Any) -> bool:
    return type(value) is bytes or (type(value) is int and abs(value) < MAX_NUMBER)


def _first(entries: Iterable[tuple[str, Value]], room: int) -> list[Any]:
    """Return ``[first_entries, is_complete]``, with as many entries as fit into ``room`` bytes, but at least one.

    ``is_complete`` is True if no entry was left out.
    """
    taken: list[Any] = []
    for key, value in entries:
        room -= _ENVELOPE + len(key.encode()) + (len(value) if isinstance(value, bytes) else 0)
        if room < 0 and taken:
            return [taken, False]
        taken.append([key, value])
    return [taken, True]
