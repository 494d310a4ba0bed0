"""The database that a client names. It says where members are, and whether a member uses that same database.

A client opens it only while it connects, so it holds no connection to it afterwards. It never creates a SQLite file.
"""

from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from clusterkit.client.connection import Connection
from clusterkit.config import Config
from clusterkit.errors import NoQuorum, StoreError, WrongDatabase
from clusterkit.runtime import entropy, in_thread
from clusterkit.store.limits import pack
from clusterkit.store.protocol.operations import KeyOperation
from clusterkit.store.protocol.placement import USUAL_COPIES, partition_of, slot_of
from clusterkit.store.sql.database import Database
from clusterkit.store.sql.dialect import lasting_part
from clusterkit.store.sql.opening import open_database
from clusterkit.store.sql.records import REMOVE, WRITE, Record
from clusterkit.store.sql.secret import read_secret
from clusterkit.store.sql.url import DatabaseUrl, SqliteUrl

_PROBES = "clusterkit.probes"  # the store in which a client leaves a key for a moment
_REMOVE_TIMEOUT = 0.5  # seconds


class Recorded(NamedTuple):
    """The members of a ring that have a live record."""

    addresses: list[str]
    """Of those that this process may dial."""
    secret: bytes | None
    """The secret that belongs to a SQLite database, if it has one."""


async def recorded_members(url: DatabaseUrl, ring: str, config: Config) -> Recorded:
    """Read the members of a ring from a database. Raises `StoreError`, `NoQuorum`, `StateError` and `ConfigError`."""
    if await _is_missing(url):
        return Recorded([], None)
    async with aclosing(await open_database(url, config)) as database:
        records = await database.roster.refresh()
    me = Record.of_this_process(ring, "client", "")
    wanted = ring, lasting_part(database.identity)  # a copy of a database has the records of the original
    members = (record for record in records if (record.ring, record.database) == wanted)
    addresses = [str(record.node) for record in members if me.can_dial(record) and not me.has_seen_exit(record)]
    if addresses and isinstance(url, SqliteUrl):
        return Recorded(addresses, await in_thread(partial(read_secret, url, None)))
    return Recorded(addresses, None)


async def check_database(url: DatabaseUrl, connection: Connection, config: Config) -> None:
    """Raise `WrongDatabase` unless a member uses this very database, and not a copy of it."""
    if not connection.hello.has_database:
        problem = "has no database"
    elif await _is_missing(url):
        problem = "has another database, because that file does not exist"
    else:
        async with aclosing(await open_database(url, config)) as database:
            for _ in range(2):  # a failover of the database may lose the first probe
                if await _sees_probe(database, connection, config.call_timeout):
                    return
        problem = "has another database, or another copy of it"
    raise WrongDatabase(
        f"this client names {url}, but {connection.member.name} of ring {connection.hello.ring!r} {problem}. Give the client"
        " the members' database= or CLUSTERKIT_DATABASE. If they belong to different sites, such as staging and production,"
        " give each site its own group name"
    )


async def _sees_probe(database: Database, connection: Connection, timeout: float) -> bool:
    """Write a new key, and return whether the member finds it. That is an ordinary read, so every release answers it."""
    key, version = f"{_PROBES}\0{entropy(16).hex()}", entropy(12)
    read = KeyOperation("get", partition_of(USUAL_COPIES, slot_of(key)), key)
    try:
        await database.execute(WRITE, key.encode(), version, pack(True))
        _, value, *_ = (await connection.request("store.read", (timeout, list(read)), 2 * timeout)).result()
    finally:
        with suppress(NoQuorum, StoreError):  # the key expires
            await database.execute(REMOVE, key.encode(), version, timeout=_REMOVE_TIMEOUT)
    return value is not None


async def _is_missing(url: DatabaseUrl) -> bool:
    return isinstance(url, SqliteUrl) and not await in_thread(url.path.exists)
