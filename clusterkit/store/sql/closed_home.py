"""Connecting to PostgreSQL while HOME is a folder that this user may not enter, as after a change of user.

libpq takes the certificates in ``~/.postgresql`` to be absent then. asyncpg raises `PermissionError`, unless it is
given a TLS context. With one it insists on TLS, so the second attempt of ``prefer`` and ``allow`` is made here.
"""

import os
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import asyncpg

from clusterkit.core.redaction import Hidden, hides_variables

_VARIABLES = {
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
    "sslcrl": "PGSSLCRL",
    "sslcert": "PGSSLCERT",
    "sslkey": "PGSSLKEY",
    "ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
}


def is_home_closed() -> bool:
    """Return whether this user cannot even find out which files ``~/.postgresql`` has."""
    try:
        Path("~/.postgresql/postgresql.key").expanduser().stat()
    except (OSError, RuntimeError) as error:
        return isinstance(error, PermissionError)
    return False


async def connect_without_home(dsn: Hidden[str], connect: Callable[..., Awaitable[Any]]) -> Any:
    """Await ``connect(ssl=...)`` as the DSN's ``sslmode`` asks, with only those files that are named."""
    mode, context = _tls_of(dsn)
    if mode not in ("prefer", "allow"):
        return await connect(ssl=context)
    first, second = (context, False) if mode == "prefer" else (False, context)
    try:
        return await connect(ssl=first)
    except asyncpg.InvalidPasswordError:
        raise
    except (asyncpg.InvalidAuthorizationSpecificationError, ConnectionError):  # by pg_hba.conf, or it has no TLS
        return await connect(ssl=second)


@hides_variables
def _tls_of(dsn: Hidden[str]) -> tuple[str, ssl.SSLContext]:
    given = {key: os.environ.get(variable, "") for key, variable in _VARIABLES.items()}
    given |= parse_qsl(dsn.value.partition("?")[2])
    mode = given["sslmode"].replace("_", "-") or "prefer"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = mode == "verify-full"
    context.set_alpn_protocols(["postgresql"])
    if given["sslrootcert"] and mode not in ("prefer", "allow"):
        context.load_verify_locations(given["sslrootcert"])
        if given["sslcrl"]:
            context.load_verify_locations(given["sslcrl"])
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    elif mode.startswith("verify-"):
        raise ValueError(f"sslmode={mode} needs a root certificate, and this user may not enter HOME: set sslrootcert")
    else:
        context.verify_mode = ssl.CERT_NONE
    if given["sslcert"]:
        context.load_cert_chain(given["sslcert"], given["sslkey"] or None, given.get("sslpassword", ""))
    context.minimum_version = ssl.TLSVersion[(given["ssl_min_protocol_version"] or "TLSv1.2").replace(".", "_")]
    if given["ssl_max_protocol_version"]:
        context.maximum_version = ssl.TLSVersion[given["ssl_max_protocol_version"].replace(".", "_")]
    return mode, context
