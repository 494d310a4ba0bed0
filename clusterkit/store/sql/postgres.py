"""The PostgreSQL dialect, through asyncpg.

Every statement is a transaction of its own, and a commit is one call of the function ``clusterkit_commit``. So the write
lock is held only while the server works: a worker that is stopped, busy or cut off delays nobody. Nothing is kept in a
session, apart from prepared statements on direct connections, so a pooler in transaction mode may stand in between.

Errors of the driver are never chained to ours, and their text is searched for the password.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import Any, Self, TypeVar

import asyncpg

from clusterkit.errors import ClusterError, StoreError
from clusterkit.store.sql.dialect import SCHEMA_VERSION, Attempt, Unavailable, check_schema
from clusterkit.store.sql.plan import Plan
from clusterkit.store.sql.url import PostgresUrl

T = TypeVar("T")

_CONNECTIONS = 3  # per node: for reads, for writes and for locks
_CLOSE = 1.0  # seconds
_NOW = "date_part('epoch', statement_timestamp())"
_SCHEMA = f"""
SELECT pg_advisory_xact_lock(x'636b6462'::bigint);
CREATE TABLE clusterkit_meta (schema_version integer PRIMARY KEY, id text NOT NULL);
INSERT INTO clusterkit_meta VALUES ({SCHEMA_VERSION}, gen_random_uuid());
CREATE TABLE clusterkit_entry (key bytea PRIMARY KEY, version bytea NOT NULL, expires float8, value bytea NOT NULL)
    WITH (fillfactor = 85);
CREATE INDEX clusterkit_entry_expires ON clusterkit_entry (expires) WHERE expires IS NOT NULL;
CREATE TABLE clusterkit_change (
    stamp bigint PRIMARY KEY, written float8 NOT NULL, key bytea NOT NULL, request bytea NOT NULL,
    expired boolean NOT NULL, value bytea
);
CREATE TABLE clusterkit_request (stamp bigint PRIMARY KEY, id bytea NOT NULL UNIQUE);
CREATE FUNCTION clusterkit_commit(
    attempt bytea, valid_until float8, guard_keys bytea[], guard_versions bytea[],
    new_keys bytea[], new_values bytea[], requests bytea[], expiries float8[], are_expired boolean[],
    are_kept boolean[], deleted_keys bytea[]
) RETURNS boolean LANGUAGE plpgsql
-- The plans are kept, and must not depend on how small the tables were when they were made.
SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off
SET plan_cache_mode = force_generic_plan
-- Otherwise the statements of callers that have given up would pile up behind a foreign lock.
SET lock_timeout = '2s' AS $$
DECLARE
    newest bigint;
    locked_at float8;
BEGIN
    LOCK TABLE clusterkit_meta IN EXCLUSIVE MODE;  -- until the commit; it does not block readers or pg_dump
    locked_at := date_part('epoch', clock_timestamp());
    IF cardinality(guard_keys) > 0 THEN
        IF locked_at >= valid_until OR EXISTS (SELECT FROM clusterkit_request WHERE id = attempt) OR EXISTS (
            SELECT FROM unnest(guard_keys, guard_versions) AS guard (key, version)
            LEFT JOIN clusterkit_entry AS entry ON entry.key = guard.key
            WHERE CASE guard.version WHEN '' THEN entry.key IS NULL ELSE entry.version IS DISTINCT FROM guard.version END
        ) THEN
            RETURN false;
        END IF;
    END IF;
    SELECT coalesce(max(stamp), 0) INTO newest FROM clusterkit_change;
    -- A request that was applied before violates the unique index, which rolls everything back.
    INSERT INTO clusterkit_request SELECT newest + generate_subscripts(requests, 1), unnest(requests);
    INSERT INTO clusterkit_change SELECT newest + generate_subscripts(requests, 1), locked_at,
        unnest(new_keys), unnest(requests), unnest(are_expired), unnest(new_values);
    INSERT INTO clusterkit_entry SELECT key, request, expires, value FROM (
        SELECT unnest(new_keys), unnest(requests), unnest(expiries), unnest(new_values), unnest(are_kept)
    ) AS batch (key, request, expires, value, is_kept) WHERE is_kept
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value;
    IF cardinality(deleted_keys) > 0 THEN
        DELETE FROM clusterkit_entry WHERE key = ANY(deleted_keys);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN true;
END $$;
"""  # noqa: S608 - made of constants
_COMMIT = "SELECT clusterkit_commit($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"
_HAS_TABLES = "SELECT to_regclass('clusterkit_meta') IS NOT NULL"
_META = "SELECT schema_version, id, tableoid::bigint, current_database()::text FROM clusterkit_meta"
_GREETING = "SELECT pg_backend_pid(), pg_is_in_recovery(), $1::bytea[], $2::float8[], $3::boolean[]"

# By the beginning of SQLSTATE: https://www.postgresql.org/docs/current/errcodes-appendix.html
_UNKNOWN_OUTCOME = ("08", "57P", "58", "XX")  # the connection or the server failed, perhaps after the commit
_PASSING = ("08", "25006", "40", "53200", "53300", "55P03", "57")  # 25006: a former primary is read-only now
# A request is known, or an isolation level above READ COMMITTED has shown the function an old snapshot.
_OUTRUN = ("23505", "40001")
_CREATED_MEANWHILE = ("23505", "42P07")


class _Connection:
    """A connection of the driver. It prepares statements only if it leads to the server itself."""

    def __init__(self, raw: Any, *, is_direct: bool) -> None:
        self.raw = raw
        self._prepared: dict[str, Any] | None = {} if is_direct else None

    async def fetch(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement and return its rows."""
        if self._prepared is None:
            return list(await self.raw.fetch(sql, *arguments))
        if sql not in self._prepared:
            self._prepared[sql] = await self.raw.prepare(sql, name=f"clusterkit_{len(self._prepared)}")
        return list(await self._prepared[sql].fetch(*arguments))


class PostgresDialect:
    """An open PostgreSQL database; see `clusterkit.store.sql.dialect.Dialect`. Create it with `open`."""

    def __init__(self, url: PostgresUrl, connect_timeout: float) -> None:
        self.identity = ""
        self.device = 0
        self.local_host = ""
        self._url = url
        self._connect_timeout = connect_timeout
        self._idle: list[_Connection] = []
        self._places = asyncio.Semaphore(_CONNECTIONS)
        self._id: str | None = None  # in clusterkit_meta
        self._is_closed = False

    @classmethod
    async def open(cls, url: PostgresUrl, connect_timeout: float) -> Self:
        """Connect, and create the tables if they are missing. Raises `StoreError` and `Unavailable`."""
        self = cls(url, connect_timeout)
        await self._use(self._prepare)
        return self

    async def _prepare(self, connection: _Connection) -> None:
        raw = connection.raw
        if not await raw.fetchval(_HAS_TABLES):
            try:
                await raw.execute(_SCHEMA)  # one message, so one transaction
            except asyncpg.PostgresError as error:
                if error.sqlstate not in _CREATED_MEANWHILE:
                    raise
        version, self._id, table, name = await raw.fetchrow(_META)
        check_schema(version, self._url)
        # A copy has the same id. One that was restored has another table oid, and one from a template another name.
        self.identity = f"postgresql-{sha256(f'{self._id} {table} {name}'.encode()).hexdigest()[:12]}"

    async def _connect(self) -> _Connection:
        raw = await asyncpg.connect(self._url.dsn, timeout=self._connect_timeout, statement_cache_size=0)
        try:
            # asyncpg changes a setting and restores it while it looks the array types up. The transaction keeps a pooler
            # from sending those statements to different server connections.
            async with raw.transaction():
                pid, is_standby, *_ = await raw.fetchrow(_GREETING, None, None, None)
            if is_standby:
                raise Unavailable("the server is a standby, and clusterkit needs the primary")
            if self._id is not None and (await raw.fetchrow(_META))[1] != self._id:
                raise StoreError(f"{self._url} has become another database since this node started: restart the node")
        except BaseException:
            raw.terminate()
            raise
        self.local_host = _local_host(raw)
        return _Connection(raw, is_direct=pid == raw.get_server_pid())

    async def _use(self, work: Callable[[_Connection], Awaitable[T]]) -> T:
        """Do something with a connection. After an error or a cancellation, continue with new connections.

        What has cut one off, such as a failover, has probably done the same to the idle ones.
        """
        async with self._places:
            connection = None
            try:
                self._idle = [idle for idle in self._idle if not idle.raw.is_closed()]
                connection = self._idle.pop() if self._idle else await self._connect()
                result = await work(connection)
            except BaseException as error:
                if connection is not None:
                    for suspect in (connection, *self._idle):
                        suspect.raw.terminate()
                if isinstance(error, ClusterError) or not isinstance(error, Exception):
                    raise
                failure = self._explain(error)
            else:
                self._idle.append(connection)
                if self._is_closed:
                    await self.aclose()
                return result
        raise failure  # outside of the handler, so that it has no context

    def _explain(self, error: Exception) -> ClusterError:
        text = self._url.without_secrets(str(error) or type(error).__name__)
        state = _state_of(error)
        # An error that is also a ValueError is an invalid option or a certificate that is not trusted.
        is_lost = isinstance(error, OSError | asyncpg.InterfaceError | asyncpg.InternalClientError)
        is_setup = isinstance(error, ValueError | FileNotFoundError | PermissionError)
        if state.startswith(_PASSING) or (is_lost and not is_setup):
            return Unavailable(text)
        reason = {"53100": "full", "XX001": "damaged", "XX002": "damaged"}.get(state, "unusable")
        return StoreError(f"cannot use database {self._url}: {text}", reason=reason)

    def query_blocking(self, sql: str, *arguments: Any) -> None:
        """Return None: the connections belong to the event loop."""

    async def query(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement that reads."""
        return await self._use(lambda connection: connection.fetch(_translate(sql), *arguments))

    async def execute(self, sql: str, *arguments: Any) -> None:
        """Run a statement that writes."""
        await self.query(sql, *arguments)

    async def commit(self, plan: Plan, attempt: Attempt) -> bool:
        """Apply a plan if its guards hold."""
        guards = list(plan.guards), list(plan.guards.values())
        latest = {change.key: change for change in plan.changes}  # a statement can update a row only once
        are_kept = [change.value is not None and latest[change.key] is change for change in plan.changes]
        deleted = [key for key, change in latest.items() if change.value is None]
        arguments = attempt.id, plan.valid_until, *guards, *zip(*plan.changes, strict=True), are_kept, deleted

        async def call(connection: _Connection) -> bool:
            attempt.begin()
            try:
                return bool((await connection.fetch(_COMMIT, *arguments))[0][0])
            except asyncpg.PostgresError as error:
                attempt.is_rolled_back = not _state_of(error).startswith(_UNKNOWN_OUTCOME)
                if error.sqlstate in _OUTRUN:
                    return False
                raise

        return await self._use(call)

    def obstacle(self) -> str:
        """Return nothing: only the server knows what a statement waits for."""
        return ""

    async def aclose(self) -> None:
        """Close the idle connections now, and the others when their statements have ended."""
        self._is_closed = True
        idle, self._idle = self._idle, []
        try:
            for connection in idle:
                with suppress(Exception):
                    await connection.raw.close(timeout=_CLOSE / _CONNECTIONS)
        finally:
            for connection in idle:
                connection.raw.terminate()


def _local_host(raw: Any) -> str:
    """Ask the socket, which the driver does not expose: the server sees the address of a pooler or a NAT gateway."""
    transport = getattr(raw, "_transport", None)
    address = None if transport is None else transport.get_extra_info("sockname")
    return str(address[0]) if isinstance(address, tuple) else ""


def _state_of(error: Exception) -> str:
    return str(getattr(error, "sqlstate", None) or "")


@lru_cache
def _translate(sql: str) -> str:
    return re.sub(r"\bNOW\b", _NOW, sql)
