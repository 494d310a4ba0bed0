"""A file that was restored with the usual umask is closed to other users when it is opened."""

import errno
import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

from clusterkit import LocalStore, Node, StoreError


def modes(folder: Path, pattern: str) -> set[int]:
    return {stat.S_IMODE(path.stat().st_mode) for path in folder.rglob(pattern)}


async def visit(folder: Path) -> set[int]:
    """Write to the database, and return the modes of its file and its log."""
    async with Node("restored", database=f"sqlite:///{folder}/shop.db") as node:
        await node.store("sessions").put("ada", "a secret")
        return {stat.S_IMODE((folder / f"shop.db{suffix}").stat().st_mode) for suffix in ("", "-wal", "-shm")}


@pytest.mark.parametrize(("restored", "opened"), [(0o644, 0o640), (0o664, 0o660), (0o660, 0o660), (0o666, 0o666)])
async def test_a_database_and_its_log_are_closed_unless_everyone_may_write(tmp_path, restored, opened):
    await visit(tmp_path)
    for path in tmp_path.glob("shop.db*"):
        if path.name in ("shop.db", "shop.db-wal", "shop.db-shm"):
            path.chmod(restored)
    assert await visit(tmp_path) == {opened}


async def test_a_database_whose_mode_cannot_be_changed_still_opens(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(errno.EPERM, "not the owner")

    await visit(tmp_path)
    (tmp_path / "shop.db").chmod(0o664)
    monkeypatch.setattr(Path, "chmod", refuse)
    assert 0o664 in await visit(tmp_path)


async def test_the_database_of_another_program_keeps_its_mode(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.execute("CREATE TABLE orders (id)")
    (tmp_path / "shop.db").chmod(0o644)
    with pytest.raises(StoreError, match="another program"):
        await visit(tmp_path)
    assert modes(tmp_path, "shop.db") == {0o644}


async def test_the_files_of_a_state_directory_and_of_a_local_store_are_closed(tmp_path):
    async def use() -> set[int]:
        async with Node("restored", state_dir=tmp_path / "state") as node, LocalStore(tmp_path / "own.sqlite") as own:
            await node.store("sessions").put("ada", "a secret")
            await own.put("ada", "a secret")
            return modes(tmp_path, "*.sqlite") | modes(tmp_path, "*.sqlite-wal")

    await use()
    for path in tmp_path.rglob("*.sqlite"):
        path.chmod(0o644)
    assert {mode & 0o007 for mode in await use()} == {0}
