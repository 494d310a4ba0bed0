"""Parsing of database URLs. Passwords never appear in messages."""

import inspect
import os
import traceback
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest
import trustme

from clusterkit import ConfigError, Node
from clusterkit.services.store.sql.url import find_url, parse_url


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
    [dsn] = map(urlsplit, url.dsns)
    assert (dsn.netloc, dsn.path) == ("app@", "/shop")
    assert dict(parse_qsl(dsn.query)) == {
        "host": "db.internal",
        "port": "6432",
        "sslmode": "require",
        "password": password,
    }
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


def test_database_argument_overrides_the_environment_variable():
    environ = {"CLUSTERKIT_DATABASE": "postgres:///shop?host=/run/postgresql&password=s3cret"}
    assert str(find_url(None, environ)) == "postgresql:///shop?host=/run/postgresql"
    assert find_url("", environ) is find_url(None, {}) is None
    with pytest.raises(ConfigError, match="CLUSTERKIT_DATABASE"):
        find_url(None, {"CLUSTERKIT_DATABASE": "shop.db"})


@pytest.fixture(autouse=True)
def _no_variables_of_libpq(monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


def as_the_driver_reads(text):
    """Return the addresses that asyncpg would try, and its parameters. Nothing is connected."""
    parse = pytest.importorskip("asyncpg.connect_utils")._parse_connect_dsn_and_args
    unset = dict.fromkeys(inspect.signature(parse).parameters)
    results = [parse(**unset | {"dsn": dsn}) for dsn in parse_url(text).dsns]
    return [addresses[0] for addresses, _ in results], results[0][1]


@pytest.mark.parametrize(
    ("rest", "addresses"),
    [
        ("a:1,b/shop", [("a", 1), ("b", 5432)]),
        ("a,b/shop?port=7", [("a", 7), ("b", 7)]),
        ("/shop?host=a:1&host=b:2", [("a", 1), ("b", 2)]),
        ("/shop?host=a,b&port=1,2", [("a", 1), ("b", 2)]),
        ("a:1/shop?host=/run/pg&port=2", ["/run/pg/.s.PGSQL.2"]),
        ("a:1/shop?host=b", [("b", 1)]),
        (":7/shop", ["/run/postgresql/.s.PGSQL.7"]),
        ("%2Frun%2Fpg:7/shop", ["/run/pg/.s.PGSQL.7"]),
        ("%2Fcloudsql%2Fa%3Ab%3Ac/shop", ["/cloudsql/a:b:c/.s.PGSQL.5432"]),
        ("/shop?host=/cloudsql/a:b:c", ["/cloudsql/a:b:c/.s.PGSQL.5432"]),
        ("/shop?unix_sock=/run/pg/.s.PGSQL.7", ["/run/pg/.s.PGSQL.7"]),
        ("[::1]:7/shop", [("::1", 7)]),
        ("/shop?host=::1&port=7", [("::1", 7)]),
        ("?hostaddr=127.0.0.1&dbname=shop", [("127.0.0.1", 5432)]),
    ],
)
def test_hosts_and_ports_are_read_as_other_clients_read_them(rest, addresses):
    found, parameters = as_the_driver_reads(f"postgresql://app@{rest}")
    assert (found, parameters.user, parameters.database) == (addresses, "app", "shop")


def test_the_hosts_of_the_environment_are_tried_one_by_one(monkeypatch):
    monkeypatch.setenv("PGHOST", "a,b")
    monkeypatch.setenv("PGPORT", "1,2")
    assert as_the_driver_reads("postgresql:///shop")[0] == [("a", 1), ("b", 2)]


def test_only_server_settings_are_sent_to_the_server():
    text = (
        "postgresql://a/sh#op?user=app&password=a+b&sslmode=require&channel_binding=prefer&gssencmode=disable&sslsni=1"
        "&connection_limit=1&schema=Blog&connect_timeout=3&fallback_application_name=web&options=-c+work_mem%3D1MB"
    )
    _, parameters = as_the_driver_reads(text)
    assert parameters.server_settings == {"application_name": "web", "options": "-c work_mem=1MB"}
    assert (parameters.user, parameters.password, parameters.database) == ("app", "a+b", "sh#op")
    assert (parameters.sslmode.name, parse_url(text).schema, parse_url(text).connect_timeout) == ("require", "Blog", 3)


def test_the_certificates_of_the_system_imply_full_verification(tmp_path, monkeypatch):
    trustme.CA().cert_pem.write_to_path(tmp_path / "system.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    _, parameters = as_the_driver_reads("postgresql://a/shop?sslrootcert=system")
    assert (parameters.ssl.check_hostname, len(parameters.ssl.get_ca_certs())) == (True, 1)


@pytest.mark.parametrize(
    "query",
    [
        "channel_binding=require",
        "gssencmode=require",
        "require_auth=scram-sha-256",
        "requirepeer=postgres",
        "sslcrldir=/etc/crl",
        "sslrootcert=system&sslmode=require",
        "ssl=verify-full&sslmode=require",
        "ssl=true&sslmode=disable",
        "hostaddr=127.0.0.1",
        "dbname=other",
        "port=1,2",
        "port=s3cret",
        "host=a%20b",
        "connect_timeout=soon",
        "target_session_attrs=standby",
    ],
)
def test_a_parameter_that_cannot_be_honoured_is_refused_by_name(query):
    with pytest.raises(ConfigError, match=query.partition("=")[0]) as refused:
        parse_url(f"postgresql://app:s3cret@a/shop?{query}")
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize("query", ["ssl", "user=app&ssl"])
def test_a_parameter_without_a_value_is_not_dropped(query):
    with pytest.raises(ConfigError, match="needs a value"):
        parse_url(f"postgresql://a/shop?{query}")


def test_security_settings_from_the_environment_are_not_ignored(monkeypatch):
    monkeypatch.setenv("PGREQUIRESSL", "1")
    monkeypatch.setenv("PGCHANNELBINDING", "require")
    with pytest.raises(ConfigError, match="PGCHANNELBINDING"):
        parse_url("postgresql://a/shop")
    assert as_the_driver_reads("postgresql://a/shop?channel_binding=prefer")[1].sslmode.name == "require"


@pytest.mark.parametrize(("port", "shown"), [(5432, ""), (6543, "&port=6543")])
def test_a_port_among_the_parameters_is_shown_unless_it_is_the_default(port, shown):
    assert str(find_url(f"postgresql:///shop?host=db&port={port}", {})) == f"postgresql:///shop?host=db{shown}"
