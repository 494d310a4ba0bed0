"""Database URLs, and that their passwords stay out of sight."""

import traceback
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from clusterkit import ConfigError, Node
from clusterkit.store.sql.url import find_url, parse_url


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("sqlite:///shop.db", "shop.db"),
        ("sqlite+aiosqlite:///./a%20b.db", "a b.db"),
        ("sqlite:////srv/x.db", "/srv/x.db"),
    ],
)
def test_three_slashes_are_relative_and_four_absolute(text, path):
    assert parse_url(text).path == Path(path).resolve()


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgresql+asyncpg", "postgresql+psycopg2", "pgsql"])
@pytest.mark.parametrize(
    ("written", "password"), [("s3cret", "s3cret"), ("s%403%2F", "s@3/"), ("s@3/#?+:x", "s@3/#?+:x")]
)
def test_the_password_reaches_the_driver_and_nothing_else(scheme, written, password):
    url = parse_url(f"{scheme}://app:{written}@db.internal:6432/shop?ssl=require&connect_timeout=3")
    dsn = urlsplit(url.dsn)
    assert (dsn.username, dsn.hostname, dsn.port, dsn.path) == ("app", "db.internal", 6432, "/shop")
    assert parse_qs(dsn.query) == {"sslmode": ["require"], "password": [password]}
    assert str(url) == "postgresql://app@db.internal:6432/shop"
    assert password not in repr(url) + url.without_secrets(f"refused: {password}")


@pytest.mark.parametrize(
    "text",
    [
        "mysql://app:s3cret@host/shop",
        "app:s3cret@host/shop",
        "postgresql://app:s3cret/shop",
        "postgresql://app:s3cret@host:99999/shop",
        "postgresql://app:s3cret@host/sh\nop",
        "host=db password=s3cret",
        "sqlite://",
        "sqlite://:memory:",
        "sqlite:///:memory:",
        "sqlite://shop.db",
        "sqlite:///shop.db?mode=ro",
        b"postgresql://app:s3cret@host/shop",
        Path("shop.db"),
    ],
)
def test_an_invalid_url_is_refused_without_being_quoted(text):
    with pytest.raises(ConfigError, match="database") as refused:
        Node("shop", database=text)
    assert "s3cret" not in "".join(traceback.format_exception(refused.value))


def test_the_variable_counts_unless_the_argument_is_given():
    environ = {"CLUSTERKIT_DATABASE": "postgres:///shop?host=/run/postgresql&password=s3cret"}
    assert str(find_url(None, environ)) == "postgresql:///shop?host=/run/postgresql"
    assert find_url("", environ) is find_url(None, {}) is None
    with pytest.raises(ConfigError, match="CLUSTERKIT_DATABASE"):
        find_url(None, {"CLUSTERKIT_DATABASE": "shop.db"})
