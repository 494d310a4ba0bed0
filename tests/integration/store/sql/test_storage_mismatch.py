"""A node whose storage differs from that of its ring, or of its earlier run, is refused."""

import shutil

import pytest

from clusterkit import ConfigError, Node, WrongDatabase
from clusterkit.core.gossip.groups import addresses
from clusterkit.services.store.sql import sqlite
from tests.support.nodes import COOKIE, QUICK
from tests.support.postgres import database_name


@pytest.mark.parametrize(
    ("running", "joining"),
    [
        ("memory", "sqlite"),
        ("sqlite", "memory"),
        ("sqlite", "sqlite"),
        ("postgresql", "postgresql"),
        ("postgresql", "disk"),
        ("sqlite", "postgresql"),
    ],
)
async def test_a_member_with_another_storage_is_refused_and_disturbs_nobody(make_storage, running, joining):
    [node] = await make_storage(running).start()
    await node.store("carts").put("ada", 1)
    with pytest.raises(WrongDatabase, match="database="):
        await make_storage(joining).start()
    assert len(node.ring) == 1
    assert await node.store("carts").update("ada", lambda count: count + 1) == 2


async def test_one_database_may_have_several_urls_and_a_copy_is_another(make_storage, postgres, pgbouncer, tmp_path):
    storage = make_storage("postgresql")
    await storage.start()
    await storage.stop()
    postgres.sql(f"CREATE DATABASE copy_of_{database_name(storage.url)} TEMPLATE {database_name(storage.url)}")
    await storage.start()
    with pytest.raises(WrongDatabase):
        await Node("shop", database=storage.url.replace("/shop", "/copy_of_shop")).open()
    storage.url = storage.url.replace(str(postgres.port), str(pgbouncer))
    await storage.start()
    await storage.stop()

    storage = make_storage("sqlite")
    await storage.start()
    await storage.stop()
    shutil.copy(storage.folder / "shop.db", tmp_path / "copy.db")
    (tmp_path / "link.db").symlink_to(storage.folder / "shop.db")
    await storage.start()
    with pytest.raises(WrongDatabase):
        await Node("shop", database=f"sqlite:///{tmp_path}/copy.db").open()
    async with Node("shop", database=f"sqlite:///{tmp_path}/link.db", config=QUICK) as node:
        assert len(node.ring) == 2


async def test_sqlite_refuses_other_machines(make_storage, monkeypatch):
    url = make_storage("sqlite").url
    async with Node("a@127.0.0.1:0", cookie=COOKIE, database=url, config=QUICK) as a:
        with pytest.raises(ConfigError, match="39 characters"):
            await a.ring.join("r" * 40)
        await a.ring.join("r" * 39)
        monkeypatch.setattr(sqlite, "_boot_id", lambda: "another machine")
        async with Node("b@127.0.0.1:0", cookie=COOKIE, database=url, config=QUICK) as b:
            with pytest.raises(WrongDatabase, match="another machine"):
                await b.ring.join(a.ring.id, [a.id.address])
            with pytest.raises(WrongDatabase, match="another machine"):
                await b.ring.join(a.ring.id)  # without seeds, it finds the other node through the database
            b.ring.discover_through(list)
            await b.ring.join(a.ring.id)
            with pytest.raises(WrongDatabase):
                await a.ring.meet(b.id)
    monkeypatch.setattr(addresses, "address_towards", lambda *_: "192.0.2.7")
    with pytest.raises(ConfigError, match="one machine"):
        await Node("shop", cookie=COOKIE, database=url, seeds=["127.0.0.1:1"]).open()


async def test_a_state_dir_with_data_refuses_a_new_database(database, tmp_path, caplog):
    folder = tmp_path / "state"
    async with Node("shop", state_dir=folder, config=QUICK) as node:
        await node.store("carts").put("ada", 1)
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    for _ in range(2):
        with pytest.raises(ConfigError, match="(?s)store export.*store import"):
            await Node("shop", state_dir=folder, database=database.url).open()
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before
    [importing] = await database.start()
    await importing.store("carts").put("ada", 1)
    await database.stop()
    async with Node("shop", state_dir=folder, database=database.url, config=QUICK) as node:
        assert await node.store("carts").get("ada") == 1
    assert "no longer used" in caplog.text


async def test_a_state_dir_remembers_its_database(make_storage, tmp_path):
    folder, url = tmp_path / "state", make_storage("sqlite").url
    async with Node("shop", state_dir=folder, config=QUICK) as node:  # replicas without data are no obstacle
        await node.store("carts").put("ada", 1)
        await node.store("carts").delete("ada")
    for _ in range(2):
        async with Node("shop", state_dir=folder, database=url, config=QUICK):
            pass
    for other in ("", make_storage("sqlite").url):
        with pytest.raises(ConfigError, match="storage-0/shop.db"):
            await Node("shop", state_dir=folder, database=other).open()
