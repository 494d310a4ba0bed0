"""A disposable store in PostgreSQL: its part of the table of `clusterkit.services.store.sql.postgres.disposable_table`.

Each operation is one statement. While all connections are in use, reads and additions are collected into batches.
Statements that lock several rows do so in the order of their keys, or skip locked rows, so they cannot deadlock.
"""

import asyncio
from collections import Counter
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from copy import copy
from typing import Any

from clusterkit.errors import ClusterError, NoQuorum, StoreError
from clusterkit.runtime import Tasks
from clusterkit.services.store.disposable.postgres_server import TABLE, Server
from clusterkit.services.store.disposable.sweeps import KEPT_SHARE, OVERHEAD, Sweeps
from clusterkit.services.store.disposable.table import KEEP, MAX_NUMBER, PAGE_KEYS, Row, Table, Value, new_version
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.dialect import key_range
from clusterkit.services.store.sql.lane import DatabaseLane, QueuedOperation

# The statements are made of constants and a quoted name. Keys and values are always parameters.
# ruff: noqa: S608

_NOW = "date_part('epoch', statement_timestamp())"
_LIVE = f"(entry.expires IS NULL OR entry.expires > {_NOW})"
_FROM = f"FROM {TABLE} AS entry"
_READ = f"SELECT key, number, value {_FROM} WHERE key = ANY($1::bytea[]) AND {_LIVE}"
_READ_ONE = f"SELECT key, number, value {_FROM} WHERE key = $1 AND {_LIVE}"
_ROW = f"SELECT number, value, version, expires - {_NOW} {_FROM} WHERE key = $1 AND {_LIVE}"
_PAGE = f"SELECT key, number, value {_FROM} WHERE key >= $1 AND key < $2 AND {_LIVE} ORDER BY key LIMIT {PAGE_KEYS}"
_INSERT = f"INSERT INTO {TABLE} AS entry (key, number, value, version, written, expires)"
_ONE = f"{_INSERT} VALUES ($1, $2, $3, $4, {_NOW}, {_NOW} + $5)"
_OVERWRITE = "ON CONFLICT (key) DO UPDATE SET version = excluded.version, written = excluded.written"
_REPLACE = f"{_OVERWRITE}, number = excluded.number, value = excluded.value, expires = excluded.expires"
# The numbers travel as text. The driver would look another type of array up, which is not safe behind a pooler.
_PUT = f"""{_INSERT} SELECT *, $4::bigint, {_NOW}, {_NOW} + $5
    FROM unnest($1::bytea[], $2::text[]::bigint[], $3::bytea[]) ORDER BY 1 {_REPLACE}"""
_CREATE = f"{_ONE} {_REPLACE} WHERE NOT {_LIVE} RETURNING true"
_CHANGE = f"""UPDATE {TABLE} AS entry SET number = $2, value = $3, version = $4, written = {_NOW},
        expires = CASE WHEN $5::float8 = {KEEP} THEN expires ELSE {_NOW} + $5 END
    WHERE key = $1 AND version = $6 AND {_LIVE} RETURNING true"""
_REMOVE = f"DELETE {_FROM} WHERE key = $1 AND version = $2 AND {_LIVE} RETURNING true"
_ADD = f"""UPDATE {TABLE} AS entry SET number = number + $2, version = $3, written = {_NOW}
    WHERE key = $1 AND {_LIVE} AND abs(number + $2) < {MAX_NUMBER} RETURNING number"""
_OR_ADD = f"""{_OVERWRITE}, value = NULL,
        number = excluded.number + CASE WHEN {_LIVE} THEN entry.number ELSE 0 END,
        expires = CASE WHEN {_LIVE} THEN entry.expires ELSE excluded.expires END
    WHERE NOT {_LIVE} OR abs(entry.number + excluded.number) < {MAX_NUMBER} RETURNING number, key"""
_ADD_OR_CREATE = f"{_ONE} {_OR_ADD}"
_ADD_MANY = f"""{_INSERT} SELECT key, amount, NULL, $4::bigint, {_NOW}, {_NOW} + ttl
    FROM unnest($1::bytea[], $2::text[]::bigint[], $3::float8[]) AS additions (key, amount, ttl) ORDER BY 1 {_OR_ADD}"""
_DELETE = f"""DELETE {_FROM} WHERE key = ANY(ARRAY(
    SELECT key {_FROM} WHERE key = ANY($1::bytea[]) ORDER BY key FOR UPDATE))"""
_STEP = 2_000  # rows that one statement removes
# Deletes the first keys in a range that meet a condition. Returns the last one, and counts all and the live ones.
_DELETE_FIRST = f"""WITH gone AS (DELETE {_FROM} WHERE key = ANY(ARRAY(
        SELECT key {_FROM} WHERE key >= $1 AND key < $2 AND CONDITION ORDER BY key LIMIT {_STEP} FOR UPDATE WAITING
    )) RETURNING key, {_LIVE} AS is_live)
    SELECT (array_agg(key ORDER BY key DESC))[1], count(*), count(*) FILTER (WHERE is_live) FROM gone"""
_CLEAR = _DELETE_FIRST.replace("CONDITION", "true").replace("WAITING", "")
_EVICT = _DELETE_FIRST.replace("CONDITION", f"(written <= $3 OR NOT {_LIVE})").replace("WAITING", "SKIP LOCKED")
_BYTES = f"{OVERHEAD} + 2 * length(key) + coalesce(length(value), 0)"
# The time of the latest write that does not fit into $3 bytes. The rows of one statement count one by one.
_CUTOFF = f"""SELECT coalesce(max(written), 0) FROM (
    SELECT written, sum({_BYTES}) OVER (ORDER BY written DESC ROWS UNBOUNDED PRECEDING) AS total
    {_FROM} WHERE key >= $1 AND key < $2 AND {_LIVE}) AS sums WHERE total > $3"""
# It lets new rows take the space of removed ones. For a role that does not own the table, that is left to autovacuum.
_VACUUM = f"VACUUM (SKIP_LOCKED, TRUNCATE false) {TABLE}"
_SHRINK = f"VACUUM (SKIP_LOCKED) {TABLE}"
# Whether the table is far above the limits $1, and half empty. Other processes may have further stores in it.
_IS_BLOATED = f"""SELECT size > 1.5 * $1::float8 AND size > 2 * (SELECT sum({_BYTES}) {_FROM} WHERE {_LIVE})
    FROM pg_table_size((SELECT tableoid {_FROM} ORDER BY key LIMIT 1)) AS size"""
_SWEEP_TIMEOUT = 120.0  # seconds for a statement that reads the whole store


def _columns(value: Value) -> tuple[int | None, bytes | None]:
    return (None, value) if isinstance(value, bytes) else (value, None)


class PostgresTable(Table):
    """The entries of the disposable store ``name``."""

    def __init__(self, server: Server, name: str, size: int) -> None:
        self._server, self._run, self._size = server, server.run, size
        self._first, self._end = key_range(f"{name}\0")
        self._sweeps = Sweeps(name, size, self._sweep)
        self._tasks = Tasks("disposable")
        self._shrinking: asyncio.Task[None] | None = None
        server.limits[name] = size
        self._reads = DatabaseLane(self._read_batch, server.explain, self._tasks, server.timeout)
        self._additions = DatabaseLane(self._add_batch, server.explain, self._tasks, server.timeout)
        self._adding: Sequence[QueuedOperation] = ()  # the batch of additions that is running
        self._has_added = asyncio.Event()

    def _key(self, key: str) -> bytes:
        return self._first + key.encode()

    def _entries(self, rows: Sequence[Sequence[Any]]) -> list[tuple[str, Value]]:
        start = len(self._first)
        return [(key[start:].decode(), number if value is None else value) for key, number, value in rows]

    async def read(self, keys: Sequence[str]) -> dict[str, Value]:
        """Return the values of those keys that exist."""
        if not self._server.is_busy:
            return await self._read(keys)
        reads = self._reads.add_many([KeyOperation("get", 0, key) for key in keys], self._server.timeout)
        return {key: value for key, value in zip(keys, await asyncio.gather(*reads), strict=True) if value is not None}

    async def _read(self, keys: Sequence[str]) -> dict[str, Value]:
        if len(keys) == 1:
            return dict(self._entries(await self._run(_READ_ONE, self._key(keys[0]))))
        return dict(self._entries(await self._run(_READ, [*map(self._key, keys)])))

    async def _read_batch(self, batch: Sequence[QueuedOperation]) -> list[Value | None]:
        keys = [queued.operation.key for queued in batch]
        return [*map((await self._read(keys)).get, keys)]

    async def row(self, key: str) -> Row | None:
        """Return the value, version and ttl of a key, or None if the key is missing."""
        for number, value, version, ttl in await self._run(_ROW, self._key(key)):
            return Row(number if value is None else value, str(version), ttl)
        return None

    async def page(self, prefix: str, after: str) -> list[tuple[str, Value]]:
        """Return the first entries that begin with ``prefix`` and follow ``after``."""
        first = self._key(prefix)
        return self._entries(await self._run(_PAGE, max(first, self._key(after) + b"\0"), first + b"\xff"))

    async def _write(self, values: Mapping[str, Value], sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement that stores values. If the disk is full, delete all entries of this store and try again."""
        try:
            rows = await self._run(sql, *arguments, may_repeat=sql is _PUT)
        except StoreError as error:
            if error.reason != "full":
                raise
            await self._delete_all(_CLEAR, self._first, self._end)
            rows = await self._run(sql, *arguments, may_repeat=sql is _PUT)
        await self._sweeps.wrote(values)
        return rows

    async def _settle(self, keys: Container[str] | None = None) -> None:
        """Wait for the running additions to these keys, or to any key, whose callers have given up.

        Their batch continues for the other callers, and must not take effect after a later write.
        """
        if any(queued.future.done() and (keys is None or queued.operation.key in keys) for queued in self._adding):
            await self._has_added.wait()

    async def put(self, values: Mapping[str, Value], ttl: float | None) -> None:
        """Write values."""
        await self._settle(values)
        numbers = [str(value) if isinstance(value, int) else None for value in values.values()]
        data = [value if isinstance(value, bytes) else None for value in values.values()]
        await self._write(values, _PUT, [*map(self._key, values)], numbers, data, new_version(), ttl)

    async def swap(self, key: str, version: str, value: Value | None, ttl: float | None) -> bool:
        """Write a value if the key has ``version``, and return whether it had. A ``value`` of None deletes the key."""
        await self._settle([key])
        if value is None:
            return bool(await self._run(_REMOVE, self._key(key), int(version), may_repeat=False))
        columns = self._key(key), *_columns(value), new_version()
        if not version:
            return bool(await self._write({key: value}, _CREATE, *columns, None if ttl == KEEP else ttl))
        return bool(await self._write({key: value}, _CHANGE, *columns, ttl, int(version)))

    async def add(self, key: str, amount: int, ttl: float | None) -> int | None:
        """Add to a counter in one statement, and return the sum, or None in the cases that `Table.add` names."""
        if ttl == KEEP:
            rows = await self._write({key: amount}, _ADD, self._key(key), amount, new_version())
        elif self._server.is_busy:
            return await self._additions.add(KeyOperation("put", 0, key, b"%d" % amount, ttl), self._server.timeout)
        else:
            rows = await self._write({key: amount}, _ADD_OR_CREATE, self._key(key), amount, None, new_version(), ttl)
        return rows[0][0] if rows else None

    async def _add_batch(self, batch: Sequence[QueuedOperation]) -> list[int | None]:
        """Apply many additions in one statement, and return the sum after each.

        The result is None where the key has a value that is no counter, or the sum would be too large for one.
        """
        # One statement can change a row only once, so the amounts of each key are added up first.
        additions = [(queued.operation.key, int(queued.operation.packed or b"")) for queued in batch]
        amounts: Counter[str] = Counter()
        for key, amount in additions:
            amounts[key] += amount
        fitting = {key: amount for key, amount in amounts.items() if abs(amount) < MAX_NUMBER}
        ttls = {queued.operation.key: queued.operation.ttl for queued in reversed(batch)}  # the first one creates it
        columns = [*map(self._key, fitting)], [*map(str, fitting.values())], [ttls[key] for key in fitting]

        for queued in batch:
            queued.executed = "maybe"  # if it times out while the statement runs
        self._adding, self._has_added = batch, asyncio.Event()
        try:
            rows = await self._write(fitting, _ADD_MANY, *columns, new_version())
        except (ClusterError, asyncio.CancelledError) as error:  # the lane would repeat the batch after a timeout
            for queued in batch:
                unknown = NoQuorum(self._server.explain(""), executed="maybe")
                queued.fail(copy(error) if isinstance(error, ClusterError) else unknown)
            raise
        finally:
            self._adding = ()
            self._has_added.set()

        # The statement returns only each key's last sum. Work out the sum after each single addition.
        totals = {key[len(self._first) :].decode(): total for total, key in rows}
        results: list[int | None] = []
        for key, amount in additions:
            amounts[key] -= amount  # what the later ones have added
            results.append(totals[key] - amounts[key] if key in totals else None)
        return results

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete keys."""
        await self._settle(keys)
        await self._run(_DELETE, [*map(self._key, keys)])

    async def clear(self) -> int:
        """Delete all keys, and return how many there were."""
        await self._settle()
        return await self._delete_all(_CLEAR, self._first, self._end)

    async def _sweep(self) -> None:
        kept = int(self._size * KEPT_SHARE)
        [(cutoff,)] = await self._run(_CUTOFF, self._first, self._end, kept, timeout=_SWEEP_TIMEOUT)
        await self._delete_all(_EVICT, self._first, self._end, cutoff)
        if self._shrinking is None or self._shrinking.done():
            self._shrinking = self._tasks.spawn(self._shrink(), "shrink")

    async def _shrink(self) -> None:
        """Return the free space at the end of the table to the disk, if the table far exceeds its stores' limits.

        A table grows like that during a long transaction. Shrinking it needs an exclusive lock, for which the server
        polls for seconds. So it is not part of a sweep, because writes wait for sweeps. Standbys replay that lock,
        which can cancel a dump there, so a table of the usual size is left alone.
        """
        with suppress(ClusterError):
            [(is_bloated,)] = await self._run(_IS_BLOATED, sum(self._server.limits.values()), timeout=_SWEEP_TIMEOUT)
            if is_bloated:  # the expired entries of a store that is seldom swept would keep the end from being empty
                await self._delete_all(_EVICT, *key_range(""), 0.0, vacuum=_SHRINK)

    async def _delete_all(self, sql: str, first: bytes, end: bytes, *arguments: Any, vacuum: str = _VACUUM) -> int:
        count, total = _STEP, 0
        while count == _STEP:
            [(first, count, live)] = await self._run(sql, first, end, *arguments, timeout=_SWEEP_TIMEOUT)
            total += live
        with suppress(ClusterError):
            await self._run(vacuum, timeout=_SWEEP_TIMEOUT)
        return total

    async def aclose(self) -> None:
        """End the background work."""
        await self._tasks.aclose()
        self._reads.close()
        self._additions.close()
        await self._sweeps.aclose()
