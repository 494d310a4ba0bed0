"""One way to open a connection, run a statement and end a transaction for each kind that ``connection=`` accepts."""

import inspect
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache

import asyncpg
import psycopg
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

BLOCKING = ("psycopg", "sqlalchemy", "sqlalchemy-session")
ASYNC = ("psycopg-async", "asyncpg", "sqlalchemy-async", "sqlalchemy-async-session")


async def done(value):
    return await value if inspect.isawaitable(value) else value


class Transaction:
    """For a blocking connection, the methods never suspend."""

    def __init__(self, kind, connection):
        self.kind = kind
        self.connection = connection

    async def execute(self, statement):
        await done(self.connection.execute(sqlalchemy.text(statement) if "sqlalchemy" in self.kind else statement))

    async def end(self, verb):
        await done(self.connection.execute(verb) if self.kind == "asyncpg" else getattr(self.connection, verb)())


@cache
def engine(kind, url, autocommit=False):
    options = {"poolclass": sqlalchemy.NullPool, **({"isolation_level": "AUTOCOMMIT"} if autocommit else {})}
    if kind == "sqlalchemy-async-session":
        url = url.replace("postgresql:", "postgresql+asyncpg:").replace("sslmode", "ssl")
    else:
        url = url.replace("postgresql:", "postgresql+psycopg:")
    return (create_async_engine if "async" in kind else sqlalchemy.create_engine)(url, **options)


@asynccontextmanager
async def transaction(kind, url, *, autocommit=False):
    async with AsyncExitStack() as stack:
        if kind == "psycopg":  # with placeholders and rows that differ from the defaults
            options = {"cursor_factory": psycopg.RawCursor, "row_factory": dict_row, "autocommit": autocommit}
            connection = psycopg.connect(url, **options)
        elif kind == "psycopg-async":
            connection = await psycopg.AsyncConnection.connect(url, autocommit=autocommit)
        elif kind == "asyncpg":
            connection = await asyncpg.connect(url, statement_cache_size=0)
            await connection.execute("SELECT 1" if autocommit else "BEGIN")
        elif kind.endswith("session"):
            connection = (AsyncSession if "async" in kind else Session)(engine(kind, url, autocommit))
        else:
            connection = await done(engine(kind, url, autocommit).connect())
        stack.push_async_callback(lambda: done(connection.close()))
        yield Transaction(kind, connection)
