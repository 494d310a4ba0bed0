"""Connecting to PostgreSQL while HOME is a folder that this user may not enter, as after a change of user.

libpq takes the certificates in ``~/.postgresql`` to be absent then. asyncpg raises `PermissionError`, unless it is
given a TLS context. With a context, asyncpg insists on TLS, so the second attempt of ``prefer`` and ``allow`` is made
here.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import asyncpg

from clusterkit.base.redaction import Hidden
from clusterkit.core.transport.postgres_tls import tls_of


def is_home_closed() -> bool:
    """Return whether this user cannot even find out which files ``~/.postgresql`` has."""
    try:
        Path("~/.postgresql/postgresql.key").expanduser().stat()
    except (OSError, RuntimeError) as error:
        return isinstance(error, PermissionError)
    return False


async def connect_without_home(dsn: Hidden[str], connect: Callable[..., Awaitable[Any]]) -> Any:
    """Await ``connect(ssl=...)`` as the DSN's ``sslmode`` asks, with only those files that are named."""
    mode, context = tls_of(dsn)
    if mode not in ("prefer", "allow"):
        return await connect(ssl=context)
    first, second = (context, False) if mode == "prefer" else (False, context)
    try:
        return await connect(ssl=first)
    except asyncpg.InvalidPasswordError:
        raise
    except asyncpg.InvalidAuthorizationSpecificationError, ConnectionError:  # by pg_hba.conf, or it has no TLS
        return await connect(ssl=second)
