"""The SQLite file: its write lock, its format, and what other programs may do to it."""

import asyncio
import os
import shutil
import signal
import sqlite3
import sys
import threading
from asyncio.subprocess import PIPE
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from clusterkit import Fence, Node, NoQuorum, StaleToken, StateError, StoreError
from clusterkit.runtime import Threads
from clusterkit.services.locks.one_machine import OneMachine
from clusterkit.services.store.sql.sqlite import SqliteDialect
from tests.support import forked
from tests.support.nodes import QUICK

pytestmark = pytest.mark.quick

SAMPLE = Path(__file__).parent / "samples" / "database_1.sqlite"
HOLDER = """
import pathlib, sys
from clusterkit.core.disk.writers import WriterLock
with WriterLock(pathlib.Path(sys.argv[1])).held():
    print(flush=True)
    sys.stdin.read()
"""
WORKER = """
import asyncio, sys, clusterkit
async def main():
    async with clusterkit.Node("shop", database=sys.argv[1], config=clusterkit.Config(call_timeout=60)) as node:
        print(await node.store("s").get("key"), flush=True)
        if sys.argv[2] == "lock":
            async with node.lock("report"):
                print(flush=True)
                await asyncio.sleep(600)
asyncio.run(main())
"""
COUNTER = """
import asyncio, sys, clusterkit
async def main():
    async with clusterkit.Node("shop", database=sys.argv[1], config=clusterkit.Config(call_timeout=300, watchdog=None)) as node:
        while True:
            print(await node.store("s").update("count", lambda count: (count or 0) + 1), flush=True)
            await asyncio.sleep(1)
asyncio.run(main())
"""


@pytest.fixture
def sqlite(make_storage):
    made = make_storage("sqlite")
    made.path = made.folder / "shop.db"
    return made


@asynccontextmanager
async def running(program, *arguments):
    process = await forked.start(sys.executable, "-c", program, *arguments, stdin=PIPE, stdout=PIPE)
    try:
        process.first_line = (await process.stdout.readline()).decode().strip()
        yield process
    finally:
        process.kill()
        await process.communicate()


async def test_a_stopped_writer_is_named_and_reads_continue(sqlite):
    [node] = await sqlite.start()
    store = node.store("s")
    await store.put("key", 1)
    async with running(HOLDER, sqlite.path) as holder:
        holder.send_signal(signal.SIGSTOP)
        hasty = node.store.find("s", None, 1.0)
        for error in await asyncio.gather(hasty.put("key", 2), hasty.delete("key"), return_exceptions=True):
            assert (type(error), error.executed) == (NoQuorum, "no")
            assert f"process {holder.pid} " in str(error)
            assert "may itself be waiting for another program" in str(error)
        assert await store.get("key") == 1
        [second] = await sqlite.start()  # opening needs no write
    await second.store("s").put("other", 1)
    await store.put("other", 2)
    assert await store.get("key") == 1


async def test_the_files_of_locks_and_fences_have_the_write_lock_too(tmp_path, monkeypatch):
    monkeypatch.setattr("clusterkit.services.locks.fence.WRITE_TIMEOUT", 0.05)
    monkeypatch.setattr("clusterkit.services.locks.one_machine.WRITE_TIMEOUT", 0.05)
    fence, registers = Fence(tmp_path / "fence.sqlite"), await OneMachine.open(Threads(1, "test"), tmp_path / "locks")
    async with running(HOLDER, tmp_path / "fence.sqlite") as holder:
        with pytest.raises(StateError, match=f"process {holder.pid} "), fence.admit("report", 1):
            pass
    async with running(HOLDER, tmp_path / "locks" / "locks.sqlite") as holder:
        with pytest.raises(StateError, match=f"process {holder.pid} "):
            await registers.change("key", await registers.read("key"), b"x", durable=True)
    fence.close()
    await registers.aclose()


async def test_the_locks_of_a_killed_worker_are_free_before_their_lease_ends(sqlite):
    [node] = await sqlite.start()
    async with running(WORKER.replace("call_timeout", "lock_lease=3_600, call_timeout"), sqlite.url, "lock") as worker:
        await worker.stdout.readline()
        assert await node.locks.state("report") == "held"
    async with node.lock("report", timeout=60):
        pass


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_64_workers_start_together_and_are_all_killed(sqlite):
    workers = [await forked.start(sys.executable, "-c", COUNTER, sqlite.url, stdout=PIPE) for _ in range(64)]
    try:
        counts = [int(await worker.stdout.readline()) for worker in workers for _ in range(3)]
    finally:
        for worker in workers:
            worker.kill()
        rest = [(await worker.communicate())[0] for worker in workers]
    counts += [int(line) for output in rest for line in output.split(b"\n")[:-1]]
    assert len(set(counts)) == len(counts)
    [node] = await sqlite.start()
    assert max(counts) <= await node.store("s").get("count") <= len(counts) + 64
    with closing(sqlite3.connect(sqlite.path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


async def test_slow_reads_move_to_threads(sqlite, monkeypatch):
    [node] = await sqlite.start()
    await node.store("s").put("key", 1)
    monkeypatch.setattr("clusterkit.services.store.sql.sqlite._SLOW_READ", 0.0)
    monkeypatch.setattr("clusterkit.services.store.sql.sqlite._PAUSE_FACTOR", 1e12)
    assert [await node.store("s").get("key") for _ in range(3)] == [1, 1, 1]
    monkeypatch.setattr(node.database._dialect, "_query_on_loop", None)
    assert await node.store("s").update("key", lambda value: value + 1) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="needs locks that belong to a descriptor")
async def test_a_worker_that_copies_the_files_loses_no_later_write(sqlite, tmp_path):
    [node] = await sqlite.start()
    await node.store("s").put("key", 1)
    shutil.copytree(sqlite.folder, tmp_path / "backup")
    for expected in (1, 2):
        async with running(WORKER, sqlite.url, "end") as worker:
            assert (worker.first_line, await worker.wait()) == (str(expected), 0)
        await node.store("s").put("key", expected + 1)


async def test_a_backup_of_a_running_database_opens(sqlite, tmp_path):
    [node] = await sqlite.start()
    await node.store("s").put("key", 1)
    with closing(sqlite3.connect(sqlite.path)) as db:
        db.execute("VACUUM INTO ?", [str(tmp_path / "backup.db")])
    await sqlite.stop()
    assert not Path(f"{sqlite.path}-wal").exists()
    async with Node("shop", database=f"sqlite:///{tmp_path}/backup.db", config=QUICK) as node:
        assert await node.store("s").update("key", lambda value: value + 1) == 2


async def test_writes_to_a_removed_file_are_refused(sqlite):
    [node] = await sqlite.start()
    sqlite.path.unlink()
    with pytest.raises(StoreError, match="removed") as refused:
        await node.store("s").put("key", 1)
    assert refused.value.executed == "no"


async def test_a_full_disk_refuses_writes_until_there_is_room(sqlite):
    [node] = await sqlite.start()
    writer = node.database._dialect._db
    writer.execute("PRAGMA max_page_count = 20").fetchall()
    with pytest.raises(StoreError) as refused:
        await node.store("s").put("key", bytes(500_000))
    assert (refused.value.reason, refused.value.executed) == ("full", "no")
    writer.execute("PRAGMA max_page_count = 20000").fetchall()
    await node.store("s").put("key", bytes(500_000), version="")


def run_sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute(statement)


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (lambda path: path.write_text("not a database, but long enough to have a header " * 9), "damaged"),
        (lambda path: run_sql(path, "CREATE TABLE orders (id)"), "unusable"),
        (
            lambda path: (shutil.copy(SAMPLE, path), run_sql(path, "UPDATE clusterkit_meta SET schema_version = 2")),
            "format",
        ),
        (lambda path: path.parent.rmdir(), "unusable"),
    ],
)
async def test_a_file_that_cannot_be_used_is_named_and_left_alone(sqlite, prepare, reason):
    prepare(sqlite.path)
    before = sqlite.path.exists() and sqlite.path.read_bytes()
    with pytest.raises(StoreError, match="shop.db") as refused:
        await sqlite.start()
    assert (refused.value.reason, sqlite.path.exists() and sqlite.path.read_bytes()) == (reason, before)


async def test_an_empty_file_becomes_a_database_and_a_new_one_is_private(sqlite):
    await sqlite.start()
    assert {path.stat().st_mode & 0o777 for path in sqlite.folder.iterdir()} == {0o600}
    await sqlite.stop()
    os.truncate(sqlite.path, 0)
    [node] = await sqlite.start()
    await node.store("s").put("key", 1)


async def check_sample(node):
    """Check what the samples of both databases hold."""
    assert [item async for item in node.store("carts").items()] == [("ada", {"pears": 2}), ("bob", b"\0\xff")]
    assert (await node.store("carts").item("bob")).ttl > 1e9
    with pytest.raises(StaleToken):
        await node.store("carts").put("ada", 0, fence=("report", 6))
    assert not await node.once("migration", lambda: asyncio.sleep(0))
    async with node.lock("report") as lock:
        assert lock.token > 1


@pytest.mark.stored
async def test_schema_version_1_opens(sqlite):
    shutil.copy(SAMPLE, sqlite.path)
    await check_sample(*await sqlite.start())


async def test_a_close_that_gives_up_on_a_slow_write_still_closes_the_file_after_it(tmp_path, monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.sql.sqlite._CLOSE", 0.01)
    dialect = await SqliteDialect.open(tmp_path / "shop.db", 60)
    has_begun, may_end = threading.Event(), threading.Event()
    writing = asyncio.create_task(dialect.write(lambda _: (has_begun.set(), may_end.wait(60))))
    await asyncio.to_thread(has_begun.wait, 60)

    await dialect.aclose()
    may_end.set()
    await writing
    await dialect._writer.run(lambda: None)  # follows the close in the thread's queue
    assert not dialect._connections
