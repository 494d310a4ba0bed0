"""PostgreSQL with a HOME that cannot be entered, with PGOPTIONS, and while a database accepts no connections."""

import asyncio
from pathlib import Path

import pytest

from clusterkit import Node, StoreError
from clusterkit.services.store.sql.dialect import Unavailable
from clusterkit.services.store.sql.postgres.connections import Connections
from clusterkit.services.store.sql.url import parse_url
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import database_name

pytestmark = pytest.mark.slow


@pytest.fixture
def _closed_home(tmp_path, monkeypatch):
    """Root may enter any folder, so the refusal is imitated."""
    monkeypatch.setenv("HOME", str(tmp_path))
    stat = Path.stat

    def refuse(path, **options):
        if ".postgresql" in path.parts:
            raise PermissionError(13, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", refuse)


async def uses_tls(url):
    pool = Connections(parse_url(url), 30, lambda _: asyncio.sleep(0))
    try:
        return await pool.use(lambda c: asyncio.sleep(0, c.raw._transport.get_extra_info("ssl_object") is not None))
    finally:
        await pool.aclose()


@pytest.mark.usefixtures("_closed_home")
async def test_a_closed_home_changes_no_sslmode(postgres, pgbouncer, authority):
    url, plain = postgres.new_database(), postgres.new_database(pgbouncer)
    modes = "prefer", "allow", "require", f"verify-full&sslrootcert={authority[1]}"
    assert [await uses_tls(f"{url}?sslmode={mode}") for mode in modes] == [True, False, True, True]
    assert not await uses_tls(plain)
    with pytest.raises(Unavailable, match="SSL"):
        await uses_tls(f"{plain}?sslmode=require")
    with pytest.raises(StoreError, match="certificate"):
        await uses_tls(f"{url.replace('127.0.0.1', 'localhost')}?sslmode={modes[-1]}")


async def test_pgoptions_gives_a_warning_and_the_tables_stay(postgres, monkeypatch, caplog):
    url = postgres.new_database()
    postgres.sql("CREATE SCHEMA staging AUTHORIZATION app", database_name(url))
    async with Node("shop", database=url, config=QUICK) as node:
        await node.store("numbers").put("order", 1)
    monkeypatch.setenv("PGOPTIONS", "-c search_path=staging")
    async with Node("shop", database=url, config=QUICK) as node:
        assert await node.store("numbers").get("order") == 1
    assert caplog.text.count("PGOPTIONS") == 1


async def test_a_database_that_accepts_no_connections_is_only_unavailable(postgres):
    url = postgres.new_database()
    postgres.sql(f"ALTER DATABASE {database_name(url)} ALLOW_CONNECTIONS false")
    descriptors = set(Path("/dev/fd").iterdir())
    with pytest.raises(Unavailable, match="accepting connections"):
        await uses_tls(url)

    # The driver raises before the server has answered the shutdown of TLS, so the socket closes a little later.
    await eventually(lambda: set(Path("/dev/fd").iterdir()) <= descriptors)
