"""The tables of clusterkit in PostgreSQL, the function that commits to them, and how they are found or created."""

import re
from functools import lru_cache
from hashlib import sha256
from typing import Any

import asyncpg

from clusterkit.errors import StoreError
from clusterkit.store.sql.dialect import SCHEMA_VERSION, check_schema
from clusterkit.store.sql.url import PostgresUrl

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
COMMIT = "SELECT clusterkit_commit($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"
_HAS_TABLES = "SELECT to_regclass('clusterkit_meta') IS NOT NULL"
_META = "SELECT schema_version, id, tableoid::bigint, current_database()::text FROM clusterkit_meta"
# A prepared statement keeps its plan, which must not depend on how small the tables were when it was made.
_PLANNER = """
SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off;
SET jit = off; SET plan_cache_mode = force_generic_plan;
"""
_CREATED_MEANWHILE = ("23505", "42P07")


class Tables:
    """The tables of one node. ``raw`` is a connection of the driver, whose errors the caller explains."""

    def __init__(self, url: PostgresUrl, user: str | None = None) -> None:
        self._url = url
        self._user = user
        self._id: str | None = None  # in clusterkit_meta

    async def configure(self, raw: Any, *, is_direct: bool) -> None:
        """Set a new connection up. Behind a pooler nothing is set, because other programs would inherit it."""
        if is_direct:
            await raw.execute(_PLANNER + (f"SET search_path = {quote_name(self._url.schema)}" * bool(self._url.schema)))

    async def prepare(self, raw: Any) -> str:
        """Create the tables if they are missing, and return the database's identity."""
        if not await raw.fetchval(_HAS_TABLES):
            try:
                await raw.execute(_SCHEMA)  # one message, so one transaction
            except asyncpg.PostgresError as error:
                if error.sqlstate not in _CREATED_MEANWHILE:
                    raise
        version, self._id, table, name = await raw.fetchrow(_META)
        check_schema(version, self._url)
        # A copy has the same id. One that was restored has another table oid, and one from a template another name.
        return f"postgresql-{sha256(f'{self._id} {table} {name}'.encode()).hexdigest()[:12]}"

    async def check(self, raw: Any) -> None:
        """Raise `StoreError` if a new connection leads to other tables than `prepare` found."""
        if self._id is not None and (await raw.fetchrow(_META))[1] != self._id:
            raise StoreError(f"{self._url} has become another database since this node started: restart the node")

    def translate(self, sql: str) -> str:
        """Return what the server runs for `COMMIT`, or for a statement of `clusterkit.store.sql.dialect`."""
        return _translate(sql)


def quote_name(name: str) -> str:
    """Return a name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'


@lru_cache
def _translate(sql: str) -> str:
    return re.sub(r"\bNOW\b", _NOW, sql)
