"""Database URLs, as SQLAlchemy and dj-database-url spell them.

No message of this module quotes a URL: one that cannot be parsed may have its password anywhere.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias
from urllib.parse import parse_qsl, quote, unquote, urlencode

from clusterkit.errors import ConfigError

VARIABLE = "CLUSTERKIT_DATABASE"
_EXAMPLES = "write sqlite:///shop.db or postgresql://user:password@host/name"
_SCHEME = re.compile(r"([A-Za-z0-9]{1,20})(?:\+\w+)?://(.*)", re.DOTALL)
_POSTGRES = ("postgresql", "postgres", "pgsql", "postgis")
_QUERY = re.compile(r"\?(?=\w+=)")
_HOST = re.compile(r"(?:\[[\w:.%]+\]|[\w.%-]*)(?::(\d{1,5}))?")
_SECRETS = ("password", "sslpassword")
# These tune other drivers. asyncpg would send them to the server, which refuses settings that it does not know.
_IGNORED = re.compile(r"connect_timeout|keepalives\w*|tcp_user_timeout|(prepared_)?statement_cache_size|pgbouncer")


@dataclass(frozen=True, slots=True)
class SqliteUrl:
    """The absolute path of a SQLite database, without symbolic links."""

    path: Path

    def __str__(self) -> str:
        return f"sqlite:///{self.path}"


@dataclass(frozen=True, slots=True)
class PostgresUrl:
    """A PostgreSQL database. ``str`` and ``repr`` leave the passwords out."""

    shown: str
    dsn: str = field(repr=False)
    secrets: tuple[str, ...] = field(repr=False)

    def __str__(self) -> str:
        return self.shown

    def without_secrets(self, text: str) -> str:
        """Remove the passwords from a message of the driver or the server."""
        for secret in self.secrets:
            text = text.replace(quote(secret, safe=""), "***").replace(secret, "***")
        return text


DatabaseUrl: TypeAlias = SqliteUrl | PostgresUrl


def find_url(given: str | None, environ: Mapping[str, str]) -> DatabaseUrl | None:
    """Parse ``database=``, or CLUSTERKIT_DATABASE if that is None. An empty string means no database."""
    if given is not None and not isinstance(given, str):
        raise ConfigError(f"database must be a URL in a str, not a {type(given).__name__}: {_EXAMPLES}")
    text = (environ.get(VARIABLE, "") if given is None else given).strip()
    try:
        return parse_url(text) if text else None
    except ConfigError as error:
        raise ConfigError(f"{VARIABLE if given is None else 'database'}: {error}") from None


def parse_url(text: str) -> DatabaseUrl:
    """Parse a URL; raises `ConfigError`.

    >>> print(parse_url("postgres://app:s3cret@db.internal/shop?sslmode=require"))
    postgresql://app@db.internal/shop
    """
    if (match := _SCHEME.fullmatch(text)) is None or not text.isprintable() or "%00" in text:
        raise ConfigError(f"this is not a database URL: {_EXAMPLES}")
    scheme, rest = match[1].lower(), match[2]
    if scheme in ("sqlite", "sqlite3"):
        return _parse_sqlite(rest)
    if scheme in _POSTGRES:
        return _parse_postgres(rest)
    raise ConfigError(f"{scheme}:// is not supported: {_EXAMPLES}")


def _parse_sqlite(rest: str) -> SqliteUrl:
    if rest.removeprefix("/") in ("", ":memory:"):
        raise ConfigError("workers cannot share a SQLite database in memory: name a file, or give no database")
    if not rest.startswith("/"):
        raise ConfigError("a SQLite URL has no host: write sqlite:///relative/path.db or sqlite:////absolute/path.db")
    if "?" in rest:
        raise ConfigError("a SQLite URL takes no options: remove the part from the question mark on")
    return SqliteUrl(Path(os.path.realpath(unquote(rest[1:]))))


def _parse_postgres(rest: str) -> PostgresUrl:
    head, *query = _QUERY.split(rest, maxsplit=1)
    login, _, place = head.rpartition("@")  # so a password may contain @, / and # without escapes
    user, _, password = map(unquote, login.partition(":"))
    hosts, _, name = place.removesuffix("?").partition("/")
    for host in hosts.split(","):
        if (match := _HOST.fullmatch(host)) is None or not 0 < int(match[1] or 1) < 65_536:
            raise ConfigError(f"the host or port is invalid: {_EXAMPLES}, and percent-encode special characters")
    options = {key: value for key, value in parse_qsl("".join(query)) if not _IGNORED.fullmatch(key)}
    if (ssl := options.pop("ssl", None)) is not None:  # SQLAlchemy's name of it for asyncpg
        options.setdefault("sslmode", {"true": "require", "false": "disable"}.get(ssl.lower(), ssl))
    if password:
        options["password"] = password
    login = f"{quote(user, safe='')}@" if user else ""
    socket = f"?host={options['host']}" if "host" in options else ""
    return PostgresUrl(
        shown=f"postgresql://{login}{hosts}/{name}{socket}",
        dsn=f"postgresql://{login}{hosts}/{name}?{urlencode(options)}",
        secrets=tuple(options[key] for key in _SECRETS if key in options),
    )
