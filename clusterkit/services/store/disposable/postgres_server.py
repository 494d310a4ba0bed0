"""`Server`: runs the statements of the disposable stores of one PostgreSQL database.

It has its own share of the connections in the node's pool, so that a statement never queues behind a commit that waits
for the disk. No state is kept in a database session, so a connection pooler may be used.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import asyncpg

from clusterkit.errors import Executed, NoQuorum, StoreError
from clusterkit.services.store.sql.dialect import Unavailable
from clusterkit.services.store.sql.lane import retry_delays
from clusterkit.services.store.sql.postgres.connections import PostgresConnection, state_of
from clusterkit.services.store.sql.postgres.dialect import PostgresDialect
from clusterkit.services.store.sql.postgres.disposable_table import TABLE_NAME
from clusterkit.services.store.sql.postgres.places import Places
from clusterkit.services.store.sql.url import PostgresUrl

TABLE = "{table}"
"""Stands for the table in a statement."""
_SCHEMA = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'clusterkit_entry'::regclass"
_PLACES = 3  # statements that have a connection at the same time
# By the beginning of SQLSTATE: https://www.postgresql.org/docs/current/errcodes-appendix.html
_UNKNOWN_OUTCOME = ("08", "57P", "58", "XX")  # the connection or the server failed, perhaps after the commit
_OUTRUN = "40001"  # with an isolation level above READ COMMITTED, another transaction has changed the row
_NO_TABLE, _NOT_ALLOWED = "42P01", "42501"


class _Statement:
    """A statement that may be tried several times. ``executed`` says whether any try may have been applied."""

    def __init__(self, sql: str, arguments: Sequence[Any]) -> None:
        self.sql, self.arguments = sql, arguments
        self.executed: Executed = "no"


class Server:
    """Runs the statements of all disposable stores of one database. ``timeout`` is in seconds."""

    def __init__(self, url: PostgresUrl, dialect: PostgresDialect, timeout: float) -> None:
        self._url, self._dialect, self.timeout = url, dialect, timeout
        self.limits: dict[str, int] = {}
        """The size in bytes of each store that this node has opened."""
        self._places = Places(_PLACES)
        self._prefix = ""  # the schema of the other tables, because a later one in the path may be another program's
        self._running = 0

    @property
    def is_busy(self) -> bool:
        """Whether another statement would have to wait for a connection."""
        return self._running >= _PLACES

    def explain(self, failure: str) -> str:
        """Return the error message for a database that did not answer. ``failure`` is the cause, if known."""
        return f"database {self._url} did not answer{f': {failure}' if failure else ' in time'}"

    async def run(
        self, sql: str, *arguments: Any, may_repeat: bool = True, timeout: float | None = None
    ) -> Sequence[Sequence[Any]]:
        """Run a statement, and return its rows. Without ``may_repeat`` it is not sent again if it may have run."""
        statement, delays, failure = _Statement(sql, arguments), None, ""
        self._running += 1
        try:
            async with asyncio.timeout(timeout or self.timeout):
                while may_repeat or statement.executed == "no":
                    try:
                        result = await self._dialect.use(partial(self._try, statement), self._places)
                        if isinstance(result, StoreError):
                            raise result
                        return result
                    except Unavailable as error:
                        failure, delays = str(error), delays or retry_delays()
                    await asyncio.sleep(delays.next())
        except StoreError as error:
            # Whichever try failed, the error must say whether any of them may have been applied.
            error.executed = statement.executed
            raise
        except TimeoutError:
            pass
        finally:
            self._running -= 1
        raise NoQuorum(self.explain(failure), executed=statement.executed)

    async def _try(self, statement: _Statement, connection: PostgresConnection) -> Sequence[Sequence[Any]] | StoreError:
        """Run a statement on a connection, and return its rows, or a `StoreError` if the table is missing or forbidden.

        That error is returned and not raised, because an exception would close the connections that durable data needs
        too.
        """
        if not self._prefix:
            self._prefix = f"{(await connection.fetch(_SCHEMA))[0][0]}."
        sql, before = statement.sql.replace(TABLE, self._prefix + TABLE_NAME), statement.executed
        has_checked = False

        # Repeat the statement if another transaction was faster, and once after trying to restore a missing table.
        while True:
            if not sql.startswith("SELECT"):
                statement.executed = "maybe"
            try:
                return await connection.fetch(sql, *statement.arguments)
            except asyncpg.PostgresError as error:
                state = state_of(error)
                if not state.startswith(_UNKNOWN_OUTCOME):
                    statement.executed = before
                if state == _NOT_ALLOWED or (state == _NO_TABLE and has_checked):
                    return self._refusal(error)
                if state not in (_OUTRUN, _NO_TABLE):
                    raise
            if state == _NO_TABLE:
                await self._dialect.check(connection)  # it brings back a table that was dropped
                has_checked = True

    def _refusal(self, error: Exception) -> StoreError:
        return StoreError(
            f"cannot use the table {TABLE_NAME} in {self._url}: {self._url.without_secrets(str(error))}. Let an"
            f" administrator run what `clusterkit store ddl --schema {self._prefix[:-1]} --grant ROLE` prints; it keeps"
            " the data"
        )
