"""The application's connections of psycopg, asyncpg and SQLAlchemy.

None of these libraries is imported unless the program has done so.

The methods for a blocking connection never suspend, so that the same code serves blocking callers.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any, TypeVar

from clusterkit.errors import ConfigError, UsageError
from clusterkit.jobs.model.outbox import Row

T = TypeVar("T")

AFTER_COMMIT = "On any database, submit(..., after_commit=session) enqueues after the commit of a SQLAlchemy session"
"""The advice for a connection that cannot reach the outbox."""
_INSERT = "INSERT INTO {} (id, job_id, record) VALUES ({})"


class Driver(ABC):
    """A connection of the application. Its methods raise the errors of its library."""

    def __init__(self, connection: Any, *, is_async: bool) -> None:
        self.is_async = is_async
        self._connection = connection

    @abstractmethod
    async def is_in_transaction(self) -> bool:
        """Return whether the next statement would wait for a commit."""

    @abstractmethod
    async def fetch(self, query: str) -> Any:
        """Return the only row of a query, as a tuple."""

    @abstractmethod
    async def insert(self, table: str, rows: Sequence[Row]) -> None:
        """Insert rows."""


class _Psycopg(Driver):
    """A connection of psycopg 3.

    This creates its own cursors, because the application may have chosen another style of parameters or of rows.
    """

    async def is_in_transaction(self) -> bool:
        idle = sys.modules["psycopg"].pq.TransactionStatus.IDLE
        return not self._connection.autocommit or self._connection.info.transaction_status != idle

    def _cursor(self) -> Any:
        psycopg = sys.modules["psycopg"]
        kind = psycopg.AsyncCursor if self.is_async else psycopg.Cursor
        return kind(self._connection, row_factory=import_module("psycopg.rows").tuple_row)

    async def fetch(self, query: str) -> Any:
        if self.is_async:
            async with self._cursor() as cursor:
                return await (await cursor.execute(query, prepare=False)).fetchone()
        with self._cursor() as cursor:
            return cursor.execute(query, prepare=False).fetchone()

    async def insert(self, table: str, rows: Sequence[Row]) -> None:
        # One statement that is not prepared: `executemany` prepares, which a pooler may not support.
        statement = _INSERT.format(table.replace("%", "%%"), "), (".join(["%s, %s, %b"] * len(rows)))
        values = [value for row in rows for value in row[:3]]
        if self.is_async:
            async with self._cursor() as cursor:
                await cursor.execute(statement, values, prepare=False)
        else:
            with self._cursor() as cursor:
                cursor.execute(statement, values, prepare=False)


class _Asyncpg(Driver):
    async def is_in_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction())

    async def fetch(self, query: str) -> Any:
        return tuple(await self._connection.fetchrow(query))

    async def insert(self, table: str, rows: Sequence[Row]) -> None:
        await self._connection.executemany(_INSERT.format(table, "$1, $2, $3"), [row[:3] for row in rows])


class _SqlAlchemy(Driver):
    async def _use(self, work: Callable[[Any], T]) -> T:
        """Call ``work`` with a blocking ``Connection``.

        For a session, it is the connection of the session's transaction.
        """

        def use(blocking: Any) -> T:
            return work(blocking if is_one_of(blocking, "sqlalchemy.engine", "Connection") else _of_session(blocking))

        if not self.is_async:
            return use(self._connection)
        is_scoped = is_one_of(self._connection, "sqlalchemy.ext.asyncio", "async_scoped_session")
        result: T = await (self._connection() if is_scoped else self._connection).run_sync(use)
        return result

    async def is_in_transaction(self) -> bool:
        def look(connection: Any) -> bool:
            if (dialect := connection.dialect.name) != "postgresql":
                raise ConfigError(
                    f"the connection leads to {dialect}, but it must lead to the node's PostgreSQL. {AFTER_COMMIT}"
                )
            return not getattr(connection.connection.dbapi_connection, "autocommit", False)

        return await self._use(look)

    async def fetch(self, query: str) -> Any:
        return await self._use(lambda connection: tuple(connection.execute(_text(query)).one()))

    async def insert(self, table: str, rows: Sequence[Row]) -> None:
        statement = _text(_INSERT.format(table.replace(":", r"\:"), ":id, :job_id, :record"))
        await self._use(lambda connection: connection.execute(statement, [row._asdict() for row in rows]).close())


def _of_session(session: Any) -> Any:
    """Return the connection of a session that has a default engine, or only one in its ``binds``."""
    session = session() if is_one_of(session, "sqlalchemy.orm", "scoped_session") else session
    with suppress(sys.modules["sqlalchemy.exc"].UnboundExecutionError):
        return session.connection()
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # private in SQLAlchemy 2.0
    if len(engines := set(binds.values())) != 1:
        raise UsageError(
            f"the session has {len(engines) or 'no'} engines and no default, so the job's transaction is unknown: give"
            " connection=session.connection(bind_arguments={'mapper': Model}), with a model in the node's database"
        )
    return session.connection(bind_arguments={"bind": engines.pop()})


def _text(statement: str) -> Any:
    return sys.modules["sqlalchemy"].text(statement)


_KINDS: tuple[tuple[type[Driver], bool, str, tuple[str, ...]], ...] = (
    (_Psycopg, False, "psycopg", ("Connection",)),
    (_Psycopg, True, "psycopg", ("AsyncConnection",)),
    (_Asyncpg, True, "asyncpg", ("Connection",)),
    (_SqlAlchemy, False, "sqlalchemy.engine", ("Connection",)),
    (_SqlAlchemy, False, "sqlalchemy.orm", ("Session", "scoped_session")),
    (_SqlAlchemy, True, "sqlalchemy.ext.asyncio", ("AsyncConnection", "AsyncSession", "async_scoped_session")),
)


def is_one_of(value: object, module: str, *classes: str) -> bool:
    """Return whether a value is of one of these classes, without importing their module."""
    return isinstance(value, tuple(getattr(sys.modules.get(module), name, ()) for name in classes))


def driver_of(connection: object) -> Driver:
    """Return the driver of a connection or a session. Raises `TypeError`."""
    for driver, is_async, module, classes in _KINDS:
        if is_one_of(connection, module, *classes):
            return driver(connection, is_async=is_async)
    raise TypeError(
        f"connection= is a {type(connection).__module__}.{type(connection).__qualname__}: give the connection that has the"
        " transaction, and not a pool, an engine or a cursor. It may be one of Django, psycopg 3 or asyncpg, or a"
        " connection or session of SQLAlchemy"
    )


def outside_transaction() -> UsageError:
    """Return the error for a connection that commits each statement."""
    return UsageError(
        "the connection is not in a transaction, so the job would not depend on any: begin one on this connection first,"
        " or leave connection= out"
    )
