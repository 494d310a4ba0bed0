"""The floors of `benchmarks.floors.stored`: pydantic, msgpack, and one table of sqlite3 that syncs each commit.

Where a request goes to another node or comes from a client, the floor also sends its bytes over a `BareLink`.
"""

import pickle
import sqlite3
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from functools import cached_property, partial
from itertools import count
from typing import Any

import msgpack
from pydantic import TypeAdapter

from benchmarks.floors.bare_link import PING, BareLink, open_link, pack
from benchmarks.floors.rows import CLIENTS, Row
from benchmarks.floors.timing import Operation, TakeTurn, leaves, returns, turns_of
from benchmarks.floors.values import VALUES, batch_of, value_of

SCHEMA = "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE t(k TEXT PRIMARY KEY, serial INTEGER, v BLOB)"
RUN_BY_THE_MEMBER = ("keyed_append", "shard_write", "shard_read", "job")


class Scene:
    """Has a method for each feature, which prepares the floor of one row."""

    def __init__(self, row: Row, database: sqlite3.Connection, link: BareLink) -> None:
        self.database, self.link = database, link
        self.name, self.value = row.value, value_of(row.value)
        self.serials = count()  # as in clusterkit, a write changes the row even if the value is the same
        self.is_remote = row.interface in CLIENTS or (row.interface == "child" and row.feature in RUN_BY_THE_MEMBER)
        with database:
            database.execute("DELETE FROM t")

    @cached_property
    def adapter(self) -> TypeAdapter[Any]:
        """The converter of the value's type."""
        return TypeAdapter(VALUES[self.name].hint)

    def dump(self, value: Any) -> bytes:
        """Convert a value to bytes."""
        return bytes(msgpack.packb(self.adapter.dump_python(value)))

    def load(self, data: bytes) -> Any:
        """Convert bytes to a value."""
        return self.adapter.validate_python(msgpack.unpackb(data, strict_map_key=False))

    async def travel(self, data: object) -> None:
        """Make a round trip, with data in one direction, if the row's request needs one."""
        if self.is_remote:
            await self.link.call(PING, pack(data, is_plain=not isinstance(data, bytes) or len(data) <= 4096))

    def commit(self, rows: dict[str, bytes]) -> None:
        """Write some keys in one transaction."""
        serial = next(self.serials)
        with self.database:
            self.database.executemany("REPLACE INTO t VALUES (?, ?, ?)", [(k, serial, v) for k, v in rows.items()])

    def select(self, key: str) -> Any:
        """Return the bytes of one key."""
        return self.database.execute("SELECT v FROM t WHERE k = ?", (key,)).fetchone()[0]

    async def write(self) -> None:
        """Put the value."""
        await self.travel(data := self.dump(self.value))
        self.commit({"key": data})

    async def read(self) -> Any:
        """Get the value."""
        await self.travel(data := self.select("key"))
        return self.load(data)

    async def write_all(self, batch: dict[str, Any]) -> None:
        """Put some keys."""
        await self.travel(rows := {key: self.dump(value) for key, value in batch.items()})
        self.commit(rows)

    async def read_all(self) -> dict[str, Any]:
        """Get all keys."""
        await self.travel(rows := self.database.execute("SELECT k, v FROM t").fetchall())
        return {key: self.load(data) for key, data in rows}

    async def cache_hit(self) -> Operation:
        """Unpack a copy of the value. Bytes cannot be changed, and need no copy."""
        if isinstance(self.value, bytes):
            unpack = partial({"key": self.value}.get, "key")
        elif VALUES[self.name].is_plain:
            unpack = partial(msgpack.unpackb, msgpack.packb(self.value))
        else:
            unpack = partial(pickle.loads, pickle.dumps(self.value, 5))

        async def get() -> Any:
            return unpack()

        return Operation(get, returns(self.value))

    async def keyed_append(self) -> Operation:
        """Append an entry, and write the whole list with msgpack alone."""
        entries: list[Any] = []

        async def reset() -> None:
            entries[:] = self.value

        async def append() -> None:
            await self.travel(msgpack.packb(self.value[0], default=vars))
            entries.append(self.value[0])
            self.commit({"key": msgpack.packb(entries, default=vars)})

        async def check(_result: object, count: int) -> bool:
            return bool(await self.read() == self.value + self.value[:1] * count)

        return Operation(append, check, reset=reset)

    async def put(self) -> Operation:
        """Write one key."""
        return Operation(self.write, leaves(self.value, self.read))

    async def get(self) -> Operation:
        """Read one key."""
        await self.write()
        return Operation(self.read, returns(self.value))

    async def put_many(self) -> Operation:
        """Write a batch of keys."""
        batch = batch_of(self.name)
        return Operation(partial(self.write_all, batch), leaves(batch, self.read_all), items=len(batch))

    async def get_many(self) -> Operation:
        """Read a batch of keys."""
        await self.write_all(batch := batch_of(self.name))
        return Operation(self.read_all, returns(batch), items=len(batch))

    async def delete_many(self) -> Operation:
        """Delete a batch of keys."""
        batch = batch_of(self.name)

        async def delete() -> None:
            await self.travel(list(batch))
            with self.database:
                self.database.executemany("DELETE FROM t WHERE k = ?", [(key,) for key in batch])

        fill = partial(self.write_all, batch)
        return Operation(delete, leaves({}, self.read_all), reset=fill, is_repeatable=False, items=len(batch))

    shard_write, shard_read, watch = put, get, get_many

    async def job(self) -> Operation:
        """Store the argument, mark the job as running, store the result, and read it."""

        async def run() -> Any:
            await self.write()
            self.commit({"state": b"running"})
            self.commit({"key": self.dump(self.load(self.select("key")))})
            return await self.read()

        return Operation(run, returns(self.value))

    async def lock(self) -> Operation:
        """Write a lock's holder, and clear it."""

        async def take() -> bool:
            for holder in (b"holder", b""):
                await self.travel(holder)
                self.commit({"lock": holder})
            return True

        return Operation(take, returns(True))


async def start(stack: AsyncExitStack, _rows: Sequence[Row]) -> TakeTurn:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    database = stack.enter_context(closing(sqlite3.connect(f"{folder}/floor.db")))
    database.executescript(SCHEMA)
    link = await open_link(stack)
    return turns_of(lambda row: getattr(Scene(row, database, link), row.feature)())
