"""The tables of the index of jobs, and all statements about them. `clusterkit.jobs.model.index_plan` explains the rows.

They hold nothing that cannot be derived from the stores. So they are not part of the schema version, earlier releases
ignore them, and they may be dropped while no member runs.
"""

import sqlite3
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from clusterkit.disk.parameters import parameter_limit
from clusterkit.disk.sqlite import transaction
from clusterkit.store.sql.dialect import Quick
from clusterkit.store.sql.sqlite_statements import parameters_of, run_shared

if TYPE_CHECKING:
    from clusterkit.store.sql.database import Database

# The statements are made of the constants in this file alone. Names, ids and keys are always parameters.
# ruff: noqa: S608

JOB_TABLE_NAMES = ("clusterkit_job", "clusterkit_job_summary")
MAX_STEP = 1_000
"""The rows that `IDS_AFTER` and `DUE` return at most."""
MAX_FOUND = 400
"""The ids that `FIND` returns at most."""
_MAX_ACTIVE = 100_000
_IS_READY = "line IS NOT NULL AND due = 0"  # a query must repeat this to use the partial indexes

# -- queries, for both databases

SUMMARY = Quick("SELECT revision, value FROM clusterkit_job_summary")
"""The one row of the summary."""

GROUPS_OF = Quick("SELECT id, state, name, line FROM clusterkit_job WHERE id = ANY($1)")
"""The columns by which the jobs with the ids ``$1`` are counted."""

IDS_AFTER = f"SELECT id FROM clusterkit_job WHERE id > $1 ORDER BY id LIMIT {MAX_STEP}"
"""The first ids after ``$1``."""

DUE = Quick(f"SELECT * FROM clusterkit_job WHERE due > 0 AND due <= $1 ORDER BY due LIMIT {MAX_STEP}")
"""The first scheduled jobs that are due at the time ``$1``."""

NEXT_DUE = Quick("SELECT due FROM clusterkit_job WHERE due > 0 ORDER BY due LIMIT 1")
"""When the first scheduled job is due; no row if there is none."""

COUNT_DUE = "SELECT count(*) FROM clusterkit_job WHERE due > 0 AND due <= $1 AND name >= $2 AND name <= $3"
"""How many scheduled jobs are due at the time ``$1``, among the names from ``$2`` to ``$3``."""

ACTIVE = f"SELECT id FROM clusterkit_job WHERE is_active LIMIT {_MAX_ACTIVE}"
"""The ids of the jobs that a dispatcher has to attend to."""

NEXT_OF_KEY = Quick(f"""
    SELECT * FROM clusterkit_job
    WHERE {_IS_READY} AND line = $1 AND (rank, ready, id) > ($2, $3, $4) AND key IS NOT NULL AND key = $5
    ORDER BY line, key, rank, ready, id LIMIT $6""")
"""The next ``$6`` ready jobs of the line ``$1`` that have the key ``$5``, after the place in ``$2`` to ``$4``."""

NEXT_OF_OTHER_KEYS = f"""
    SELECT * FROM clusterkit_job
    WHERE {_IS_READY} AND line = $1 AND (rank, ready, id) > ($2, $3, $4) AND (key IS NULL OR NOT key = ANY($5))
    ORDER BY line, rank, ready, id LIMIT $6"""
"""The same for the jobs that have none of the keys ``$5``. It may pass over many rows, unless that list is empty."""

FIRST_READY = f"""
    SELECT * FROM (
        SELECT * FROM clusterkit_job WHERE {_IS_READY} AND line = $1 AND rank = 0 ORDER BY ready, id LIMIT 1
    ) AS without_priority UNION ALL SELECT * FROM (
        SELECT * FROM clusterkit_job WHERE {_IS_READY} AND line = $1 AND rank <> 0 ORDER BY ready, id LIMIT 1
    ) AS with_priority"""
"""The ready jobs of the line ``$1`` with the earliest places. Each half is served by another index."""

LAST_READY = f"""
    SELECT * FROM (
        SELECT * FROM clusterkit_job WHERE {_IS_READY} AND line = $1 AND rank = 0 ORDER BY ready DESC, id DESC LIMIT 1
    ) AS without_priority UNION ALL SELECT * FROM (
        SELECT * FROM clusterkit_job WHERE {_IS_READY} AND line = $1 AND rank <> 0 ORDER BY ready DESC, id DESC LIMIT 1
    ) AS with_priority"""
"""The same with the latest places."""

FIND = f"""
    SELECT id FROM clusterkit_job WHERE state = $1 AND id > $2 AND name >= $3 AND name <= $4
    AND coalesce(due, 0) > $5 AND coalesce(due, 0) <= $6 ORDER BY state, id LIMIT {MAX_FOUND}"""
"""The first ids after ``$2`` in the state ``$1``, with names from ``$3`` to ``$4``, due after ``$5`` and until ``$6``.

One name or all are given as a range, which PostgreSQL checks inside the index. For an OR it would fetch each row.
"""

SMALL_RECORDS = Quick("SELECT key, version, value FROM clusterkit_entry WHERE key = ANY($1) AND length(value) < $2")
"""The records of indexed jobs with the whole keys ``$1``, unless they have ``$2`` bytes or more."""

# -- the schema


def _indexes(prefix: str) -> list[str]:
    """Return the statements that create the indexes, which are the same in both databases."""
    table = f"{prefix}clusterkit_job"
    return [
        f"CREATE INDEX IF NOT EXISTS clusterkit_job_state ON {table} (state, id, name, due)",
        f"CREATE INDEX IF NOT EXISTS clusterkit_job_order ON {table} (line, rank, ready, id, key) WHERE {_IS_READY}",
        f"""CREATE INDEX IF NOT EXISTS clusterkit_job_key ON {table} (line, key, rank, ready, id)
    WHERE {_IS_READY} AND key IS NOT NULL""",
        f"CREATE INDEX IF NOT EXISTS clusterkit_job_age ON {table} (line, ready, id) WHERE {_IS_READY} AND rank <> 0",
        f"CREATE INDEX IF NOT EXISTS clusterkit_job_due ON {table} (due, name) WHERE due > 0",
        f"CREATE INDEX IF NOT EXISTS clusterkit_job_active ON {table} (id) WHERE is_active",
    ]


def postgres_job_schema(prefix: str = "") -> str:
    """Return the statements that create what is missing in PostgreSQL. ``prefix`` is a quoted schema and a dot."""
    indexes = ";\n".join(_indexes(prefix))
    return f"""
CREATE TABLE IF NOT EXISTS {prefix}clusterkit_job (
    id bytea PRIMARY KEY, state text NOT NULL, name bytea NOT NULL, line bytea, rank bigint, ready float8, due float8,
    key bytea, version bytea, unfit_since float8, is_active boolean
);
{indexes};
CREATE TABLE IF NOT EXISTS {prefix}clusterkit_job_summary (id integer PRIMARY KEY, revision bytea NOT NULL, value bytea);
INSERT INTO {prefix}clusterkit_job_summary VALUES (1, '0', NULL) ON CONFLICT DO NOTHING;
"""


_SQLITE_SCHEMA = (
    """CREATE TABLE IF NOT EXISTS clusterkit_job (
        id BLOB PRIMARY KEY, state text NOT NULL, name BLOB NOT NULL, line BLOB, rank bigint, ready float8, due float8,
        key BLOB, version BLOB, unfit_since float8, is_active boolean
    ) WITHOUT ROWID""",
    *_indexes(""),
    "CREATE TABLE IF NOT EXISTS clusterkit_job_summary (id integer PRIMARY KEY, revision BLOB NOT NULL, value BLOB)",
    "INSERT INTO clusterkit_job_summary VALUES (1, x'30', NULL) ON CONFLICT DO NOTHING",
)
_COLUMNS = 11  # of clusterkit_job

_SQLITE_EXISTS = f"SELECT count(*) FROM sqlite_master WHERE name IN {JOB_TABLE_NAMES}"
"""How many of the tables exist."""

_POSTGRES_EXISTS = f"""
    SELECT count(*) FROM pg_class WHERE relname IN {JOB_TABLE_NAMES}
    AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'clusterkit_entry'::regclass)"""
"""How many of the tables exist next to the others, which need not be in the first schema of the search path."""

_POSTGRES_CREATE = f"""DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(x'636b6462'::bigint), set_config('search_path',
        (SELECT relnamespace FROM pg_class WHERE oid = 'clusterkit_entry'::regclass)::regnamespace::text, true);
    {postgres_job_schema()} END $$"""
"""Creates the tables there, while no other member does."""

# -- the one write

_POSTGRES_WRITE = """
    WITH summary AS (
        UPDATE clusterkit_job_summary SET revision = $2, value = $3 WHERE revision = $1
        RETURNING set_config('synchronous_commit', 'off', true)
    ), removed AS (
        DELETE FROM clusterkit_job WHERE id = ANY($4) AND EXISTS (SELECT FROM summary)
    ), written AS (
        INSERT INTO clusterkit_job
        SELECT * FROM unnest(
            $5::bytea[], $6::text[], $7::bytea[], $8::bytea[], $9::bigint[], $10::float8[], $11::float8[],
            $12::bytea[], $13::bytea[], $14::float8[], $15::boolean[]
        ) WHERE EXISTS (SELECT FROM summary)
        ON CONFLICT (id) DO UPDATE SET
            state = excluded.state, name = excluded.name, line = excluded.line, rank = excluded.rank,
            ready = excluded.ready, due = excluded.due, key = excluded.key, version = excluded.version,
            unfit_since = excluded.unfit_since, is_active = excluded.is_active
    ) SELECT count(*) FROM summary"""
"""Applies a `Write`, whose rows are given as one array for each column. It returns 0 if the revision has changed."""

_SQLITE_STAGE = (
    """CREATE TEMP TABLE IF NOT EXISTS clusterkit_staged (
        id, state, name, line, rank, ready, due, key, version, unfit_since, is_active
    )""",
    """CREATE TEMP TRIGGER IF NOT EXISTS clusterkit_unstage AFTER UPDATE ON clusterkit_job_summary BEGIN
        DELETE FROM clusterkit_job WHERE id IN (SELECT id FROM clusterkit_staged WHERE state IS NULL);
        INSERT OR REPLACE INTO clusterkit_job SELECT * FROM clusterkit_staged WHERE state IS NOT NULL;
    END""",
    "DELETE FROM clusterkit_staged",
)
"""Prepare an empty table for the rows of a `Write`. One without a state removes its job."""

_SQLITE_WRITE = "UPDATE clusterkit_job_summary SET revision = ?, value = ? WHERE revision = ?"
"""Replaces the summary if it has the former revision, and so applies the staged rows."""


class Write(NamedTuple):
    """One atomic change of the index, which applies only if the summary still has the revision ``former``."""

    former: bytes
    revision: bytes
    summary: bytes
    removed: list[bytes]
    rows: Sequence[Sequence[Any]]


async def create_job_tables(database: "Database") -> None:
    """Create the tables unless they exist. Raises `NoQuorum`, and `StoreError` if that is not allowed."""
    if (await database.query(_SQLITE_EXISTS if database.sqlite else _POSTGRES_EXISTS))[0][0] < len(JOB_TABLE_NAMES):
        await (database.transact(create_in_sqlite) if database.sqlite else database.execute(_POSTGRES_CREATE))


async def write_job_rows(database: "Database", write: Write) -> bool:
    """Apply a write atomically, or return False if the summary has another revision."""
    if database.sqlite:
        return await database.transact(partial(write_in_sqlite, write))
    columns = list(zip(*write.rows, strict=True)) or [()] * _COLUMNS
    arguments = write.former, write.revision, write.summary, write.removed
    return bool((await database.query(_POSTGRES_WRITE, *arguments, *columns))[0][0])


def create_in_sqlite(db: sqlite3.Connection) -> None:
    """Create the tables with a connection to SQLite."""
    with transaction(db):
        for statement in _SQLITE_SCHEMA:
            db.execute(statement)


def query_in_sqlite(db: sqlite3.Connection, statement: str, arguments: Sequence[Any]) -> list[Any]:
    """Run a statement that is written as for PostgreSQL, and does not use the time."""
    return run_shared(db, statement, arguments).fetchall()


def write_in_sqlite(write: Write, db: sqlite3.Connection) -> bool:
    """Do what `write_job_rows` does with a connection to SQLite.

    The rows are staged in a temporary table, so that one statement applies them. SQLite's lock is then never held by a
    thread that waits for the GIL.
    """
    for statement in _SQLITE_STAGE:
        db.execute(statement)
    rows = [*write.rows, *((row_id, *[None] * (_COLUMNS - 1)) for row_id in write.removed)]
    while rows:  # in powers of two, so that few statements have to be compiled
        size = 1 << min(len(rows), parameter_limit(db) // _COLUMNS).bit_length() - 1
        db.execute(_stage(size), parameters_of(chain.from_iterable(rows[:size])))
        del rows[:size]
    return bool(db.execute(_SQLITE_WRITE, (write.revision, write.summary, write.former)).rowcount)


@lru_cache
def _stage(rows: int) -> str:
    row = f"({', '.join('?' * _COLUMNS)})"
    return f"INSERT INTO clusterkit_staged VALUES {', '.join([row] * rows)}"
