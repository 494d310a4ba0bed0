"""The manual's procedures that save a database with its own tools, restore it, or empty it."""

import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit import StoreError, Synced
from tests.support.postgres import database_name

TABLES = "clusterkit_meta, clusterkit_entry, clusterkit_change, clusterkit_request"
DOCS = Path(__file__).parents[4] / "docs"
MANUAL = (DOCS / "operations/backup.md").read_text() + (DOCS / "operations/postgresql.md").read_text()
CARTS = {f"{number:03}": bytes([number]) * 100 for number in range(200)}


async def fill(storage):
    [node] = await storage.start()
    for key, value in CARTS.items():
        await node.store("carts").put(key, value, ttl=3_600)
    return node


async def check_restored(storage):
    """Check that a node has the saved data, and that writes, watches and locks work."""
    [node] = await storage.start()
    assert {key: value async for key, value in node.store("carts").items()} == CARTS
    assert 0 < (await node.store("carts").item("000")).ttl <= 3_600
    async with node.store("new").watch() as changes, node.lock("report"):
        assert await anext(changes) == Synced()
        await node.store("new").put("key", 1)
        assert (await anext(changes)).value == await node.store("new").get("key") == 1


def shell(command, folder):
    assert command in MANUAL
    if not shutil.which("sqlite3"):
        pytest.skip("needs the sqlite3 shell: apt-get install sqlite3")
    subprocess.run(["/bin/sh", "-c", command], cwd=folder, check=True)


@pytest.mark.parametrize(
    "commands",
    [
        ["""sqlite3 shop.db "VACUUM INTO 'backup.db'\""""],
        ['sqlite3 shop.db ".backup backup.db"'],
        ["sqlite3 shop.db .dump > backup.sql", "sqlite3 backup.db < backup.sql"],
    ],
)
async def test_a_backup_of_sqlite_restores_after_a_crash(make_storage, commands):
    storage = make_storage("sqlite")
    node = await fill(storage)
    for command in commands:
        shell(command, storage.folder)
    await node.store("carts").put("000", "later")
    log = (storage.folder / "shop.db-wal").read_bytes()
    await storage.stop()
    (storage.folder / "shop.db-wal").write_bytes(log)  # as killed workers leave it
    shell("rm -f shop.db-wal shop.db-shm && mv backup.db shop.db", storage.folder)
    await check_restored(storage)
    with closing(sqlite3.connect(storage.folder / "shop.db")) as db:
        assert db.execute("PRAGMA application_id").fetchall() != [(0,)]  # the header marks the file as ours


async def test_a_backup_that_replaces_a_file_in_use_is_not_damaged(make_storage):
    storage = make_storage("sqlite")
    node, path = await fill(storage), storage.folder / "shop.db"
    with closing(sqlite3.connect(path)) as db:
        db.execute("VACUUM INTO ?", [str(storage.folder / "backup.db")])
    saved = (storage.folder / "backup.db").read_bytes()
    await node.store("carts").put("000", "later")
    shutil.move(storage.folder / "backup.db", path)
    with pytest.raises(StoreError, match="shop.db-wal"):
        await node.store("carts").put("001", "later")
    await storage.stop()
    with pytest.raises(StoreError, match="shop.db-wal"):
        await storage.start()
    assert path.read_bytes() == saved
    for suffix in ("-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
    await check_restored(storage)


@pytest.mark.slow
@pytest.mark.parametrize("selection", [[], ["--schema=clusterkit"], ["--table=clusterkit_*"]])
@pytest.mark.parametrize("is_new_database", [False, True])
async def test_a_dump_of_postgresql_restores(postgres, make_storage, selection, is_new_database):
    storage = make_storage("postgresql")
    if "--table=clusterkit_*" in selection:
        storage.url += "&schema=public"
    node = await fill(storage)
    postgres.run("pg_dump", "--format=custom", "--file=backup.dump", *selection, database_name(storage.url))
    await node.store("carts").put("000", "later")
    await storage.stop()
    target = make_storage("postgresql") if is_new_database else storage
    restore = "pg_restore --clean --if-exists --single-transaction --dbname=shop backup.dump"
    assert restore in MANUAL
    postgres.run(*restore.replace("shop", database_name(target.url)).split())
    await check_restored(target)


@pytest.mark.slow
async def test_a_node_starts_empty_after_all_tables_were_dropped_but_not_after_some(postgres, make_storage):
    storage = make_storage("postgresql")
    await fill(storage)
    await storage.stop()
    postgres.sql("DROP TABLE clusterkit_meta", database_name(storage.url))
    with pytest.raises(StoreError, match="lacks clusterkit_meta") as refused:
        await storage.start()
    assert refused.value.reason == "damaged"
    assert f"DROP TABLE IF EXISTS {TABLES}" in MANUAL
    postgres.sql(f"SET search_path = clusterkit; DROP TABLE IF EXISTS {TABLES}", database_name(storage.url))
    [node] = await storage.start()
    await node.store("carts").put("000", "new", version="")
