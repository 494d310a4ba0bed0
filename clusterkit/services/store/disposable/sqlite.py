"""A disposable store in a SQLite file of its own, next to the database: ``shop.db-pages.disposable``.

Each write is one statement. An increment reads first, because with RETURNING, SQLite would keep its write lock while
the thread waits for the GIL. There is no background work: a writer that finds the file full makes room.

``position`` is the order of the writes. While the file is less than half full, a counter keeps its position when it
changes, which saves writing two indexes. SQLite does not notice damage inside a value, so each row has a ``checksum``
of its key and value.
"""

import sqlite3
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import quote
from zlib import crc32

from clusterkit.core.disk.disposable_file import DisposableFile, Unfit
from clusterkit.errors import StoreError
from clusterkit.runtime import environment, in_thread, in_thread_or_here
from clusterkit.runtime.loops import finish
from clusterkit.services.store.disposable.table import KEEP, MAX_KEYS, PAGE_KEYS, Row, Table, Value, new_version

# The statements are made of constants. Keys and values are always parameters.
# ruff: noqa: S608


_SCHEMA = (
    """CREATE TABLE entry (
        position INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, version INTEGER NOT NULL, expires REAL,
        checksum INTEGER NOT NULL, value BLOB NOT NULL)""",
    "CREATE INDEX entry_expires ON entry (expires) WHERE expires IS NOT NULL",
)
_LIVE = "(expires IS NULL OR expires > ?)"
_ROW = f"SELECT key, value, checksum, version, expires FROM entry WHERE key = ? AND {_LIVE}"
_PAGE = f"SELECT key, value, checksum FROM entry WHERE key >= ? AND key != ? AND {_LIVE} ORDER BY key LIMIT {PAGE_KEYS}"
_COLUMNS = "entry (key, value, checksum, version, expires)"
_CREATE = f"""REPLACE INTO {_COLUMNS} SELECT ?1, ?2, ?3, ?4, ?5
    WHERE NOT EXISTS (SELECT 1 FROM entry WHERE key = ?1 AND {_LIVE})"""
_UNCHANGED = f"WHERE key = ? AND version = ? AND {_LIVE}"
_CHANGE, _MOVE = (
    "UPDATE entry SET value = ?, checksum = ?, version = ?",
    "position = (SELECT max(position) + 1 FROM entry)",
)
_CHANGE_IN_PLACE, _CHANGE_VALUE = f"{_CHANGE} {_UNCHANGED}", f"{_CHANGE}, {_MOVE} {_UNCHANGED}"
_CHANGE_ALL = f"{_CHANGE}, {_MOVE}, expires = ? {_UNCHANGED}"
_REMOVE = f"DELETE FROM entry {_UNCHANGED}"
_EXPIRE = "DELETE FROM entry WHERE position IN (SELECT position FROM entry WHERE expires <= ? LIMIT ?)"
_OLDEST = "SELECT position, length(key) + length(value) FROM entry ORDER BY position LIMIT ?"
_EVICTED_SHARE = 0.01  # of the size, in one step


@lru_cache(MAX_KEYS)
def _select(count: int) -> str:
    return f"SELECT key, value, checksum FROM entry WHERE key IN ({', '.join('?' * count)}) AND {_LIVE}"


@lru_cache(MAX_KEYS)
def _replace(count: int) -> str:
    return f"REPLACE INTO {_COLUMNS} VALUES {', '.join(['(?, ?, ?, ?, ?)'] * count)}"


def _checksum(key: str, value: Value) -> int:
    return crc32(value if isinstance(value, bytes) else b"%d" % value, crc32(key.encode()))


def _columns(key: str, value: Value) -> tuple[int | bytearray, int, int]:
    """Return the columns ``value``, ``checksum`` and ``version`` of an entry.

    Bytes become a bytearray, which is bound without the adapters that the program may have registered for bytes.
    """
    return bytearray(value) if isinstance(value, bytes) else value, _checksum(key, value), new_version()


def _checked(rows: list[Any]) -> list[Any]:
    try:
        for row in rows:
            if row[2] != _checksum(row[0], row[1]):
                raise ValueError
    except ValueError, TypeError, AttributeError:  # damage may also change the type of a column
        raise Unfit("an entry has a wrong checksum") from None
    return rows


async def in_own_thread[T](work: Callable[[], Awaitable[T]]) -> T:
    """Run ``work`` in a worker thread, and return its result.

    ``work`` is an async function that uses a `FileTable`. Its methods block, so they must not run on an event loop.
    """
    return await in_thread(lambda: finish(work()))


class FileTable(Table):
    """The entries of the disposable store ``name``, in its own file. ``owner`` identifies the database.

    The methods block instead of suspending, and any thread may call them.
    """

    def __init__(self, database: Path, owner: str, name: str, size: int) -> None:
        path = Path(f"{database}-{quote(name, safe='')}.disposable")
        self._file = DisposableFile(path, size, _SCHEMA, owner, database)
        self._evicted_bytes = size * _EVICTED_SHARE
        self._evicted_rows = min(self._file.log_pages // 4, 128)  # each may add two pages to the log
        self._now = environment().wall_time

    def _read(self, sql: str, arguments: Sequence[Any]) -> list[Any]:
        try:
            return self._file.run(lambda db: _checked(db.execute(sql, arguments).fetchall()))
        except StoreError as error:
            if error.reason != "full":
                raise
        return []  # there is no room even for an empty file

    def _write(self, sql: str, arguments: Sequence[Any]) -> bool:
        return self._file.run(lambda db: db.execute(sql, arguments).rowcount > 0, self._make_room)

    def _make_room(self, db: sqlite3.Connection) -> bool:
        if db.execute(_EXPIRE, (self._now(), self._evicted_rows)).rowcount:
            return True
        last, freed = None, 0
        for position, size in db.execute(_OLDEST, (self._evicted_rows,)).fetchall():
            if freed < self._evicted_bytes:
                last, freed = position, freed + (size or 0)
        db.execute("DELETE FROM entry WHERE position <= ?", (last,))
        return last is not None

    def read_now(self, keys: Sequence[str]) -> list[Any]:
        """Return ``(key, value, checksum)`` for each of ``keys`` that exists. Unlike `read`, this is not async."""
        return self._read(_select(len(keys)), (*keys, self._now()))

    async def read(self, keys: Sequence[str]) -> dict[str, Value]:
        """Return the values of those keys that exist."""
        return {key: value for key, value, _ in self.read_now(keys)}

    async def row(self, key: str) -> Row | None:
        """Return the value, version and ttl of a key, or None if the key is missing."""
        now = self._now()
        for _, value, _, version, expires in self._read(_ROW, (key, now)):
            return Row(value, str(version), None if expires is None else expires - now)
        return None

    async def page(self, prefix: str, after: str) -> list[tuple[str, Value]]:
        """Return the first entries that begin with ``prefix`` and follow ``after``."""
        rows = self._read(_PAGE, (max(prefix, after), after, self._now()))
        return [(key, value) for key, value, _ in rows if key.startswith(prefix)]

    async def put(self, values: Mapping[str, Value], ttl: float | None) -> None:
        """Write values."""
        expires = None if ttl is None else self._now() + ttl
        arguments: list[Any] = []
        for key, value in values.items():
            arguments += (key, *_columns(key, value), expires)
        self._write(_replace(len(values)), arguments)

    async def swap(self, key: str, version: str, value: Value | None, ttl: float | None) -> bool:
        """Write a value if the key has ``version``, and return whether it had. A ``value`` of None deletes the key."""
        now = self._now()
        if value is None:
            return self._write(_REMOVE, (key, int(version), now))
        columns, expires = _columns(key, value), None if ttl is None or ttl == KEEP else now + ttl
        if not version:
            return self._write(_CREATE, (key, *columns, expires, now))
        if ttl == KEEP:
            sql = _CHANGE_VALUE if self._file.is_half_full else _CHANGE_IN_PLACE
            return self._write(sql, (*columns, key, int(version), now))
        return self._write(_CHANGE_ALL, (*columns, expires, key, int(version), now))

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete keys."""
        self._write(f"DELETE FROM entry WHERE key IN ({', '.join('?' * len(keys))})", keys)

    async def clear(self) -> int:
        """Delete all keys by discarding the file, which also frees its disk space. Return how many keys there were."""
        count, sql = 0, f"SELECT count(*) FROM entry WHERE {_LIVE}"
        with suppress(StoreError):
            [(count,)] = self._file.run(lambda db: db.execute(sql, (self._now(),)).fetchall())
        self._file.discard()
        return count

    async def aclose(self) -> None:
        """Close the connections. Unlike the other methods, this method needs an event loop."""
        await in_thread_or_here(self._file.close)
