"""A client that names a database finds the members through it, and refuses members that have another one."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit import ConfigError, Node, NodeDown, StoreError, WrongDatabase, connect, sync
from clusterkit.contrib.access import Access
from clusterkit.testing.ports import hold_port
from tests.support.nodes import COOKIE, QUICK, eventually
from tests.support.postgres import Postgres

DISCOVERY = replace(QUICK, discovery="database")
slow = pytest.mark.slow


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=slow)])
async def test_a_client_is_accepted_only_with_the_database_of_the_members(make_storage, kind, monkeypatch):
    production, staging = make_storage(kind), make_storage(kind)
    await staging.start(group="elsewhere")
    (node,) = await production.start()
    await node.store("prices").put("pear", 30)
    with pytest.raises(WrongDatabase, match="another database"):
        await connect("shop", database=staging.url)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", staging.url)
    with pytest.raises(WrongDatabase):
        await connect("shop")
    for database in (production.url, ""):
        async with connect("shop", database=database, config=QUICK) as client:
            assert await client.store("prices").get("pear") == 30
    assert [key async for key, _ in node.store("clusterkit.probes").items()] == []


async def test_a_client_with_an_address_is_checked_too(make_storage, tmp_path):
    async with Node("shop", cookie=COOKIE, config=QUICK, database=make_storage("sqlite").url) as node:
        with pytest.raises(WrongDatabase, match="does not exist"):
            await connect(node.id.address, cookie=COOKIE, database=f"sqlite:///{tmp_path}/typo.db")
    assert not (tmp_path / "typo.db").exists()


async def test_a_missing_file_in_the_variable_is_another_database(make_storage, tmp_path, monkeypatch):
    await make_storage("sqlite").start()
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"sqlite:///{tmp_path}/elsewhere.db")
    with pytest.raises(WrongDatabase, match=r"elsewhere\.db.*does not exist"):
        await connect("shop")
    async with connect("shop", database="", config=QUICK) as client:
        assert await client.store("prices").get("pear") is None
    assert not list(tmp_path.glob("elsewhere*"))


async def test_members_without_a_database_are_refused(make_storage):
    await make_storage("memory").start()
    with pytest.raises(WrongDatabase, match="has no database"):
        await connect("shop", database=make_storage("sqlite").url)


async def test_a_database_that_cannot_be_used_is_reported_as_the_cause(make_storage, tmp_path):
    await make_storage("sqlite").start()
    (tmp_path / "notes.db").write_text("This is not a database. " * 100)
    with pytest.raises(StoreError, match=r"notes\.db"):
        await connect("shop", database=f"sqlite:///{tmp_path}/notes.db")


async def test_a_copy_of_a_sqlite_file_is_refused(make_storage, tmp_path):
    storage = make_storage("sqlite")
    await storage.start()
    with (
        closing(sqlite3.connect(storage.folder / "shop.db")) as live,
        closing(sqlite3.connect(tmp_path / "copy")) as copy,
    ):
        live.backup(copy)
    with pytest.raises(WrongDatabase):
        await connect("shop", database=f"sqlite:///{tmp_path}/copy")


@slow
async def test_a_physical_copy_of_a_postgresql_server_is_refused(make_storage, postgres):
    storage = make_storage("postgresql")
    await storage.start()
    folder = Path(postgres.folder, "copy-for-client")
    postgres.run("pg_basebackup", "-D", folder / "data", "--checkpoint=fast", "--no-sync")
    with hold_port() as held:
        copy = Postgres(folder, held.getsockname()[1])
        with (folder / "data" / "postgresql.conf").open("a") as file:
            file.write(f"port = {copy.port}\nssl = off\n")
        copy.start()
        try:
            with pytest.raises(WrongDatabase, match="copy"):
                await connect("shop", database=storage.url.replace(f":{postgres.port}/", f":{copy.port}/"))
        finally:
            copy.stop("immediate")
            shutil.rmtree(folder)


async def test_a_client_checks_the_database_again_when_it_reconnects(make_storage):
    staging, production = make_storage("sqlite"), make_storage("sqlite")
    await staging.start()
    async with connect("shop", database=staging.url, config=QUICK) as client:
        await staging.stop()
        (node,) = await production.start()
        await node.store("sessions").put("ada", 1)
        await eventually(lambda: not client.is_connected)
        with pytest.raises(WrongDatabase):
            await client.store("sessions").delete("ada")
        assert await node.store("sessions").get("ada") == 1
        await production.stop()
        await staging.start()
        assert await client.store("sessions").get("ada") is None


async def test_blocking_clients_and_back_ends_are_refused(make_storage):
    await make_storage("sqlite").start()
    staging = make_storage("sqlite").url
    with pytest.raises(WrongDatabase):
        await asyncio.to_thread(sync.connect("shop", database=staging).open)
    unnamed = Access("shop", None, lambda: False, config=QUICK)
    await unnamed.arun(lambda cluster: cluster.store("prices").get("pear"))
    named = [Access("shop", role, lambda: False, database=staging) for role in ("auto", "client")]
    try:
        for access in named:  # although the process has a connected client already
            with pytest.raises(WrongDatabase):
                await access.arun(lambda cluster: cluster.store("prices").get("pear"))
    finally:
        for access in (unnamed, *named):
            await access.aclose()


async def test_a_client_with_another_local_folder_finds_the_members_through_sqlite(make_storage, tmp_path, monkeypatch):
    storage = make_storage("sqlite")
    (node,) = await storage.start()
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "private-tmp"))
    with pytest.raises(NodeDown):
        await connect("shop")
    with pytest.raises(NodeDown):
        await connect("other", database=storage.url)
    async with node.topic("news").subscribe() as news, connect("shop", database=storage.url, config=QUICK) as client:
        await client.topic("news").publish("hello")
        assert (await anext(news)).value == "hello"


@slow
async def test_a_client_finds_the_members_through_postgresql(make_storage, tmp_path, monkeypatch):
    url = make_storage("postgresql").url
    settings = {"database": url, "config": DISCOVERY, "cookie": COOKIE}
    with pytest.raises(NodeDown, match="no running member"):
        await connect("shop", **settings)
    async with Node("shop", advertise="127.0.0.1", listen="127.0.0.1", **settings) as node:
        monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "another-machine"))
        with pytest.raises(NodeDown):  # without the setting, PostgreSQL is not asked
            await connect("shop", database=url, cookie=COOKIE)
        monkeypatch.setenv("CLUSTERKIT_DISCOVERY", "database")
        async with connect("shop", database=url, cookie=COOKIE, config=QUICK) as client:
            assert client.member.name == node.id.name


def test_discovery_through_the_database_needs_a_database_and_a_cookie():
    with pytest.raises(ConfigError, match="needs a database"):
        connect("shop", config=DISCOVERY)
    with pytest.raises(ConfigError, match="no cookie"):
        connect("shop", config=DISCOVERY, database="postgresql://app@127.0.0.1/shop")
