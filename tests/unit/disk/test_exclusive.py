"""An exclusively locked SQLite file stays locked, even if its process opens and closes it elsewhere."""

import errno
import fcntl
import shutil
import sqlite3
import subprocess
import sys

import pytest

from clusterkit import LocalStore, StateError, StoreError
from clusterkit.core.disk.state_file import StateFile

READ = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('SELECT * FROM sqlite_master')"


def is_locked_for_other_programs(path):
    done = subprocess.run([sys.executable, "-S", "-c", READ, path], capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "locked" in done.stderr, done.stderr
    return done.returncode != 0


async def test_a_store_stays_locked_after_its_process_has_copied_it(tmp_path):
    path = tmp_path / "odd ?name#%41é.sqlite"
    async with LocalStore(path) as store:
        await store.put("before", 1)
        shutil.copy(path, tmp_path / "backup")
        assert is_locked_for_other_programs(path)
        with pytest.raises(StoreError) as raised:
            await LocalStore(path).__aenter__()
        assert raised.value.reason == "in use"
        assert is_locked_for_other_programs(path)
        await store.put("after", 2)
    assert not is_locked_for_other_programs(path)
    async with LocalStore(path) as store:
        assert (await store.get("before"), await store.get("after")) == (1, 2)


def test_a_state_directory_stays_locked_after_its_process_has_copied_it(tmp_path):
    with StateFile.open(tmp_path / "state", "a"):
        shutil.copytree(tmp_path / "state", tmp_path / "backup")
        assert is_locked_for_other_programs(tmp_path / "state" / "clusterkit.sqlite")


def test_a_file_that_only_sqlite_has_locked_is_in_use(tmp_path):
    """Other programs hold a file in this way."""
    StateFile.open(tmp_path, "a").close()
    earlier = sqlite3.connect(tmp_path / "clusterkit.sqlite", isolation_level=None)
    earlier.execute("BEGIN EXCLUSIVE")
    with pytest.raises(StateError, match="in use"):
        StateFile.open(tmp_path, "a")
    earlier.close()


def test_flock_is_used_without_open_file_description_locks(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    with StateFile.open(tmp_path, "a"):
        path = tmp_path / "clusterkit.sqlite"
        assert is_locked_for_other_programs(path)
        with path.open("rb") as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


async def test_a_file_is_created_by_a_sqlite_without_serialize(tmp_path, monkeypatch):
    class Older(sqlite3.Connection):
        serialize = deserialize = None

    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *args, **options: connect(*args, **options, factory=Older))
    async with LocalStore(tmp_path / "store") as store:
        await store.put("key", 1)
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
