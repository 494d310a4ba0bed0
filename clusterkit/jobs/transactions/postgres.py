"""The outbox in the node's PostgreSQL: creating it, inserting through the application's connection, and reading it."""

from typing import NamedTuple

from clusterkit.errors import ConfigError, StoreError
from clusterkit.jobs.model.outbox import Row

# The statements are made of constants, numbers, and a name that the server has quoted.
# ruff: noqa: S608
from clusterkit.jobs.transactions.drivers import AFTER_COMMIT
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.postgres.outbox_table import OUTBOX_TABLE, OUTBOX_TABLE_NAME

NAME = "database"

_HOME = "SELECT relnamespace FROM pg_class WHERE oid = 'clusterkit_entry'::regclass"
_SERVER = "CAST(CAST(date_part('epoch', pg_postmaster_start_time()) * 1000 AS bigint) AS text)"
_DESCRIBE = f"""
    SELECT current_database()::text, {_SERVER}, relnamespace::regnamespace::text, relnamespace::bigint, oid::bigint,
        has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'UPDATE') AND has_table_privilege(oid, 'DELETE')
    FROM pg_class WHERE relname = '{OUTBOX_TABLE_NAME}' AND relnamespace = ({_HOME})"""
_CREATE = f"""DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(x'636b6462'::bigint), set_config('search_path', ({_HOME})::regnamespace::text, true);
    {OUTBOX_TABLE} END $$"""
_READ = f"SELECT id, job_id, record, mark FROM {OUTBOX_TABLE_NAME} WHERE id > $1 ORDER BY id LIMIT $2"
_ROWS_OF = f"SELECT id, job_id, record, mark FROM {OUTBOX_TABLE_NAME} WHERE job_id = $1 ORDER BY id"
_MARK = f"""
    UPDATE {OUTBOX_TABLE_NAME} SET mark = CASE mark WHEN '' THEN $2 ELSE mark END WHERE id = ANY($1) RETURNING id, mark"""
_REMEDY = "let an administrator run what `clusterkit store ddl --outbox --grant ROLE` prints"


class Address(NamedTuple):
    """Where the outbox's table is. An address is outdated after a restart of the server, and after a restore."""

    database: str
    server: str
    """When the server has started. Of all that any role may read, only this tells a server from a copy of its files."""
    schema: str
    """The name of the schema, quoted if it needs to be."""
    schema_oid: int
    table_oid: int

    def probe(self) -> str:
        """Return the query for `problem_in`. It cannot fail, since a failure would abort the application's transaction.

        The functions that it calls see the table even if it is newer than the snapshot of that transaction.
        """
        return f"""
            SELECT CAST(current_database() AS text), {_SERVER}, CAST(current_user AS text),
                has_table_privilege(CAST({self.table_oid:d} AS oid), 'INSERT'),
                has_schema_privilege(CAST({self.schema_oid:d} AS oid), 'USAGE')"""

    def problem_in(self, answer: tuple[str, str, str, bool | None, bool | None]) -> str:
        """Return why the connection that has answered the `probe` cannot insert; empty if it can."""
        database, server, role, may_insert, may_use = answer
        if (database, server) != (self.database, self.server) or may_insert is None:
            where = "another server" if server != self.server else "the same server"
            return (
                f"the connection leads to the database {database!r} on {where}, but the node keeps its jobs in"
                f" {self.database!r}: no worker would find the job there. {AFTER_COMMIT}"
            )
        if not (may_insert and may_use):
            return f"the role {role!r} may not insert into {self.table}: grant it INSERT, and USAGE on the schema"
        return ""

    @property
    def table(self) -> str:
        """The qualified name, because the application may have another search path."""
        return f"{self.schema}.{OUTBOX_TABLE_NAME}"


async def set_up(database: Database | None) -> Address:
    """Find or create the table.

    This uses the node's own connection, so that no transaction of the application holds a lock.
    """
    if database is None or database.sqlite is not None:
        kept = "on the ring" if database is None else "in SQLite"
        raise ConfigError(
            f"a connection of psycopg, asyncpg or SQLAlchemy must lead to the node's PostgreSQL, but jobs are kept {kept}:"
            f" give the node database='postgresql://...'. {AFTER_COMMIT}"
        )
    if not (found := await database.query(_DESCRIBE)):
        try:
            await database.execute(_CREATE)
        except StoreError as error:
            raise StoreError(f"cannot create {OUTBOX_TABLE_NAME} ({error}): {_REMEDY}", reason=error.reason) from error
        found = await database.query(_DESCRIBE)
    *fields, may_drain = found[0]
    if not may_drain:
        raise StoreError(f"the role of {database.url} may not read and change {OUTBOX_TABLE_NAME}: {_REMEDY}")
    return Address(*fields)


class PostgresOutbox:
    """Implements `clusterkit.jobs.transactions.draining.Outbox` with the node's connections."""

    name = NAME

    def __init__(self, database: Database) -> None:
        self.is_missing = True
        self._database = database

    async def read(self, after: str, limit: int) -> list[Row]:
        """Return the first ``limit`` rows whose ids follow ``after``."""
        try:
            self.is_missing = self.is_missing and not await self._database.query(_DESCRIBE)
            return [] if self.is_missing else [Row(*row) for row in await self._database.query(_READ, after, limit)]
        except StoreError:
            self.is_missing = not await self._database.query(_DESCRIBE)
            if self.is_missing:
                return []
            raise

    async def rows_of(self, job_id: str) -> list[Row]:
        """Return the rows of one job id, in their order."""
        return [Row(*row) for row in await self._database.query(_ROWS_OF, job_id)]

    async def may_drain(self) -> bool:
        """Return whether the table exists, and the node's role may read and change it."""
        found = await self._database.query(_DESCRIBE)
        self.is_missing = not found
        return bool(found and found[0][-1])

    async def count(self) -> int:
        """Return the number of rows."""
        return int((await self._database.query(f"SELECT count(*) FROM {OUTBOX_TABLE_NAME}"))[0][0])

    async def mark(self, ids: list[str], mark: str) -> dict[str, str]:
        """Give ``mark`` to each of these rows that has no mark yet. Return the mark of each row that exists."""
        return {row[0]: row[1] for row in await self._database.query(_MARK, ids, mark)}

    async def delete(self, ids: list[str]) -> None:
        """Delete rows."""
        await self._database.execute(f"DELETE FROM {OUTBOX_TABLE_NAME} WHERE id = ANY($1)", ids)

    def close(self) -> None:
        """Do nothing: the connections are the node's."""
