"""PostgreSQL by name: busy default threads, a silent address, the password file, and a refused further connection."""

import asyncio
import getpass
import logging
import sys
from itertools import cycle

import pytest

from clusterkit.errors import StoreError
from clusterkit.services.store.sql.dialect import Unavailable
from clusterkit.services.store.sql.postgres.connections import Connections
from clusterkit.services.store.sql.url import parse_url
from tests.support.names import SILENT, busy_threads, set_records, silent_address
from tests.support.postgres import PASSWORD, database_name, run_postgres

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")]

NAME = "db.test"


@pytest.fixture
def url(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for variable in ("PGPASSWORD", "PGDATABASE", "PGUSER"):
        monkeypatch.delenv(variable, raising=False)
    set_records(monkeypatch, NAME, lambda: ["127.0.0.1"])
    return postgres.new_database().replace("127.0.0.1", NAME)


@pytest.fixture
def passfile(tmp_path):
    (path := tmp_path / ".pgpass").touch(0o600)
    return path


async def reach(url, timeout=30):
    """Return the name of the database."""
    pool = Connections(parse_url(url), timeout, lambda _: asyncio.sleep(0))
    try:
        return await pool.use(lambda connection: connection.raw.fetchval("SELECT current_database()"))
    finally:
        await pool.aclose()


async def test_a_server_is_reached_while_the_default_threads_are_busy(url, monkeypatch, caplog):
    async with busy_threads():
        assert await reach(url) == database_name(url)
        monkeypatch.setenv("PGPASSWORD", PASSWORD)
        assert await reach(url.replace(f":{PASSWORD}", "")) == database_name(url)
    assert not caplog.records


@pytest.mark.parametrize("rotates", [False, True])
async def test_a_server_is_reached_past_a_silent_address(postgres, url, monkeypatch, rotates):
    order = [SILENT, "127.0.0.1"]
    set_records(monkeypatch, NAME, cycle([order, order[::-1] if rotates else order]).__next__)
    with silent_address(postgres.port):
        assert await reach(url) == database_name(url)


async def test_a_password_file_and_a_silent_address(postgres, url, passfile, tmp_path, monkeypatch):
    (tmp_path / ".postgresql").mkdir()
    passfile.write_text(f"{NAME}:*:*:app:{PASSWORD}\n")
    set_records(monkeypatch, NAME, lambda: [SILENT, "127.0.0.1"])
    with silent_address(postgres.port):
        async with busy_threads():
            assert await reach(url.replace(f":{PASSWORD}", "")) == database_name(url)


async def test_the_name_is_checked_and_not_the_address(url, authority):
    async with busy_threads():  # the certificate is for 127.0.0.1
        with pytest.raises(StoreError, match="certificate is not valid for 'db.test'"):
            await reach(f"{url}?sslmode=verify-full&sslrootcert={authority[1]}")


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_the_name_is_verified_past_a_silent_address(authority, passfile, monkeypatch, library):
    monkeypatch.setenv("HOME", str(passfile.parent))
    monkeypatch.delenv("PGPASSWORD", raising=False)
    passfile.write_text(f"{NAME}:*:*:app:{PASSWORD}\n")
    set_records(monkeypatch, NAME, lambda: [SILENT, "127.0.0.1"])
    certificate = authority[0].issue_cert(NAME).private_key_and_cert_chain_pem.bytes()
    with run_postgres(certificate=certificate) as server, silent_address(server.port):
        url = f"postgresql://app@{NAME}:{server.port}/postgres?sslmode=verify-full&sslrootcert={authority[1]}"
        assert asyncio.run(reach(url), loop_factory=pytest.importorskip(library).new_event_loop) == "postgres"


@pytest.mark.parametrize("source", ["url", "PGUSER", "system"])
async def test_the_password_file_works_with_a_url_that_names_no_database(postgres, url, passfile, monkeypatch, source):
    user = database_name(url)
    postgres.sql(f"CREATE ROLE {user} LOGIN PASSWORD '{PASSWORD}'")
    passfile.write_text(f"{NAME}:{postgres.port}:{user}:{user}:{PASSWORD}\n")
    monkeypatch.setenv("PGUSER", user if source == "PGUSER" else "")
    monkeypatch.setattr(getpass, "getuser", lambda: user if source == "system" else "nobody")
    login = f"{user}@" if source == "url" else ""
    assert await reach(f"postgresql://{login}{NAME}:{postgres.port}") == user


async def test_a_refused_further_connection_is_logged(postgres, url, caplog):
    caplog.set_level(logging.DEBUG, "clusterkit.store")
    postgres.sql(f"ALTER DATABASE {database_name(url)} CONNECTION LIMIT 1")
    pool = Connections(parse_url(url), 30, lambda _: asyncio.sleep(0))
    try:
        with pytest.raises(Unavailable):
            await pool.use(lambda _: pool.use(lambda _: asyncio.sleep(0)))
    finally:
        await pool.aclose()
    assert "too many connections" in caplog.text
