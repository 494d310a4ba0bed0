"""`Server`: runs the statements of the disposable stores of one PostgreSQL database, and creates their table.

It has connections of its own, so that a statement never queues behind a commit that waits for the disk. Nothing is kept
in a session, so a pooler may stand in between.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import asyncpg

from clusterkit.errors import Executed, NoQuorum, StoreError
from clusterkit.store.sql.dialect import Unavailable
from clusterkit.store.sql.disposable_table import TABLE_NAME, create_table
from clusterkit.store.sql.lane import retry_delays
from clusterkit.store.sql.postgres_connections import Connection, Connections, state_of
from clusterkit.store.sql.url import PostgresUrl

TABLE = "{table}"
"""Stands for the table in a statement."""
_SCHEMA = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'clusterkit_entry'::regclass"
_BUSY = 3  # statements under way, for which the pool has connections
# By the beginning of SQLSTATE: https://www.postgresql.org/docs/current/errcodes-appendix.html
_UNKNOWN_OUTCOME = ("08", "57P", "58", "XX")  # the connection or the server failed, perhaps after the commit
_OUTRUN = "40001"  # with an isolation level above READ COMMITTED, another transaction has changed the row
_NO_TABLE, _NOT_ALLOWED = "42P01", "42501"
_CREATED_MEANWHILE = ("23505", "42P07", "42710")


class _Statement:
    """One statement over all its tries. ``executed`` says whether it may have been applied."""

    def __init__(self, sql: str, arguments: Sequence[Any]) -> None:
        self.sql, self.arguments = sql, arguments
        self.executed: Executed = "no"


class Server:
    """Runs the statements of all disposable stores of one database. ``timeout`` is in seconds."""

    def __init__(self, url: PostgresUrl, connections: Connections, timeout: float) -> None:
        self._url, self._connections, self.timeout = url, connections, timeout
        self._prefix = ""  # the schema of the other tables, because a later one in the path may be another program's
        self._running = 0

    @property
    def is_busy(self) -> bool:
        """Whether another statement would have to wait for a connection."""
        return self._running >= _BUSY

    def explain(self, failure: str) -> str:
        """Return the message of a timeout."""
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
                        return await self._connections.use(partial(self._try, statement))
                    except Unavailable as error:
                        failure, delays = str(error), delays or retry_delays()
                    await asyncio.sleep(delays.next())
        except StoreError as error:
            error.executed = statement.executed
            raise
        except TimeoutError:
            pass
        finally:
            self._running -= 1
        raise NoQuorum(self.explain(failure), executed=statement.executed)

    async def _try(self, statement: _Statement, connection: Connection) -> Sequence[Sequence[Any]]:
        if not self._prefix:
            self._prefix = f"{(await connection.fetch(_SCHEMA))[0][0]}."
        sql, before = statement.sql.replace(TABLE, self._prefix + TABLE_NAME), statement.executed
        while True:
            if not sql.startswith("SELECT"):
                statement.executed = "maybe"
            try:
                return await connection.fetch(sql, *statement.arguments)
            except asyncpg.PostgresError as error:
                state = state_of(error)
                if not state.startswith(_UNKNOWN_OUTCOME):
                    statement.executed = before
                if state == _NOT_ALLOWED:
                    raise self._refusal("use", error) from None
                if state not in (_OUTRUN, _NO_TABLE):
                    raise
            if state == _NO_TABLE:
                await self._create(connection)

    async def _create(self, connection: Connection) -> None:
        try:
            await connection.raw.execute(create_table(self._prefix))
        except asyncpg.PostgresError as error:
            if state_of(error) == _NOT_ALLOWED:
                raise self._refusal("create", error) from None
            if state_of(error) not in _CREATED_MEANWHILE:
                raise

    def _refusal(self, verb: str, error: Exception) -> StoreError:
        return StoreError(
            f"cannot {verb} the table {TABLE_NAME} in {self._url}: {self._url.without_secrets(str(error))}. Let an"
            f" administrator run what `clusterkit store ddl --schema {self._prefix[:-1]} --grant ROLE` prints; it keeps"
            " the data"
        )

    async def aclose(self) -> None:
        """Close the connections. A later statement opens one for itself."""
        await self._connections.aclose()
