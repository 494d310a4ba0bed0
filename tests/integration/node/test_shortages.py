"""A shortage of threads or descriptors ends when its cause ends."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import threading
from contextlib import AsyncExitStack
from itertools import product
from unittest.mock import AsyncMock

import pytest

from clusterkit import Config, GenServer, LocalStore, Node, NoQuorum, StateError, StoreError, call, connect
from clusterkit.core.disk.state_file import StateFile
from clusterkit.core.gossip import state_directory
from clusterkit.runtime import failed_tasks, resolve
from clusterkit.services.locks.voter_file import FILE, VoterFile
from clusterkit.services.store import local
from clusterkit.services.store.replication import journal
from clusterkit.services.store.replication.replica_file import ReplicaFile
from clusterkit.services.store.sql import sqlite
from tests.integration.node import shortage_app
from tests.integration.support.group_workers import Workers, holds_directory, wait_until_replicated
from tests.support.marks import long
from tests.support.nodes import COOKIE, QUICK, eventually

VOTERS = ["a", "b", "c"]
IN_CI = {
    ("threads", "members", "unused"),
    ("threads", "workers", "used"),
    ("threads", "sqlite", "unused"),
    ("descriptors", "members", "unused"),
    ("descriptors", "workers", "used"),
    ("hanging_disk", "members", "used"),
}
SWEEP = [*product(("threads", "descriptors"), ("members", "workers", "sqlite"), ("used", "unused"))]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "case", [case if case in IN_CI else long(case) for case in sorted({*SWEEP, *IN_CI})], ids="-".join
)
def test_every_feature_works_after_a_passing_fault(case, tmp_path):
    environ = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    command = [sys.executable, shortage_app.__file__, tmp_path, *case]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(done.stdout)
    assert found == {name: [] for name in ("before", "after", "unready", "failed disks", "dead tasks")}


@pytest.fixture
async def workers(tmp_path, monkeypatch):
    monkeypatch.setattr(state_directory, "_RETRY", 0.02)
    workers = Workers(tmp_path, monkeypatch)
    yield workers
    await workers.aclose()


def refuse(monkeypatch, owner, name, error):
    """Let a function raise, and return the list of its calls."""
    calls = []

    def refused(*arguments):
        calls.append(arguments)
        raise error

    monkeypatch.setattr(owner, name, refused)
    return calls


@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (ReplicaFile, "open", StoreError("unable to open database file")),
        (VoterFile, "open", StateError("unable to open database file")),
        (StateFile, "is_latest", StateError("unable to open database file")),
    ],
)
async def test_a_worker_that_has_taken_the_directory_tries_until_it_can_open_its_files(
    owner, name, error, workers, monkeypatch, caplog
):
    first, second, _, last = [await workers.on(machine, voters=VOTERS) for machine in "aabc"]
    await second.store("carts").put("ada", 2)
    async with second.lock("before", timeout=60):
        pass
    await wait_until_replicated(second)
    await last.aclose(leave=False)  # so that the others need this machine
    with monkeypatch.context() as patched:
        calls = refuse(patched, owner, name, error)
        await first.aclose()
        await eventually(lambda: len(calls) > 5)
        assert holds_directory(second)
    await eventually(lambda: second.store.backend.service.member.file)
    assert await second.store("carts").get("ada") == 2
    async with second.lock("after", timeout=60):
        pass
    assert 1 <= caplog.text.count("unable to open") <= 2


async def test_a_later_attempt_opens_nothing_if_the_directory_has_changed_hands(workers, monkeypatch):
    first, _ = await workers.node(), await workers.node()
    directory, user = first.ring.state_directory, AsyncMock()
    await directory.try_again(user)
    monkeypatch.setattr(state_directory, "_RETRY", 0.0)
    async with directory.changing:
        trying = asyncio.ensure_future(directory.try_again(user))
        await asyncio.sleep(0.01)
        held, directory._store = directory._store, None
    await trying
    directory._store = held
    assert user.take_over.await_count == 1


async def test_a_waiting_worker_without_descriptors_keeps_what_it_knows_of_the_directory(workers):
    first, second = await workers.node(), await workers.node()
    await first.store("carts").put("ada", 1)
    shared = second.ring.state_directory.shared
    await eventually(lambda: shared.note.replica)
    assert second.ring.state_directory.replica_name == first.id.name
    with shortage_app.descriptors():
        assert shared._read_note().replica == shared.note.replica


async def test_a_client_whose_member_has_gone_waits_for_a_thread_to_find_another(workers, no_threads):
    first = await workers.node()
    await first.store("carts").put("ada", 1)
    async with connect("shop", config=QUICK) as client:
        await workers.node()
        await eventually(lambda: all(thread.name != "clusterkit/work" for thread in threading.enumerate()))
        async with no_threads:
            await first.aclose()
            reading = asyncio.ensure_future(client.store("carts").get("ada"))
            await asyncio.sleep(0.2)
        assert await reading == 1


async def test_a_damaged_store_and_an_older_copy_of_a_voter_are_not_opened_again(workers, monkeypatch, tmp_path):
    first = await workers.on("a", voters=VOTERS)
    await first.store("carts").put("ada", 2)
    await first.aclose()
    shutil.copy(tmp_path / "a" / FILE, tmp_path / "older")
    first, second = await workers.on("a", voters=VOTERS), await workers.on("a", voters=VOTERS)
    await second.store("carts").get("ada")
    opened, open_file = [], VoterFile.open

    def open_older(directory, new_id):
        opened.append(shutil.copy(tmp_path / "older", directory / FILE))
        return open_file(directory, new_id)

    monkeypatch.setattr(VoterFile, "open", open_older)
    calls = refuse(monkeypatch, ReplicaFile, "open", StoreError("it is damaged", reason="damaged"))
    await first.aclose()
    await eventually(lambda: calls and opened)
    await asyncio.sleep(0.3)
    assert (len(calls), len(opened)) == (1, 1)


@pytest.fixture
def no_threads(monkeypatch):
    """Return a context manager in which no thread can start. Idle threads of the stores exit at once."""
    monkeypatch.setattr(journal, "_IDLE", 0.0)
    monkeypatch.setattr(local, "_IDLE", 0.0)

    class Shortage:
        async def __aenter__(self):
            await eventually(lambda: all(thread.name != "clusterkit/store" for thread in threading.enumerate()))
            self.inner = shortage_app.threads()
            self.inner.__enter__()

        async def __aexit__(self, *_):
            self.inner.__exit__(None, None, None)

    return Shortage()


async def test_a_write_to_a_state_directory_waits_for_a_thread_and_the_log_says_so(
    no_threads, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(journal, "_HANGING", 0.2)
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=QUICK, state_dir=tmp_path) as node:
        await node.store("carts").put("ada", 1)
        async with no_threads:
            writing = asyncio.ensure_future(node.store("carts").put("ada", 2))
            await eventually(lambda: "no more threads" in caplog.text)
            assert not writing.done()
        await writing


@pytest.mark.parametrize("cause", ["no threads", "hanging disk"])
async def test_a_node_that_is_closed_during_a_stuck_write_releases_its_file(cause, no_threads, workers, monkeypatch):
    first = await workers.on("a", drain_timeout=0.2)
    await first.store("carts").put("ada", 1)
    async with AsyncExitStack() as stuck:
        if cause == "no threads":
            await stuck.enter_async_context(no_threads)
        else:
            stuck.enter_context(shortage_app.hanging_disk())
        with pytest.raises(NoQuorum):
            await first.store("carts").with_(timeout=0.1).put("bob", 2)
        await first.aclose()
    await eventually(lambda: all(thread.name != "clusterkit/store" for thread in threading.enumerate()))
    second = await workers.on("a")
    assert await second.store("carts").get("ada") == 1


async def test_a_local_store_that_is_closed_during_a_hanging_write_releases_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(local, "_CLOSE", 0.1)
    monkeypatch.setattr(local, "_IDLE", 0.0)
    (path := tmp_path / "a" / "file").parent.mkdir()
    async with LocalStore(path) as store:
        with shortage_app.hanging_disk():
            writing = asyncio.ensure_future(store.put("ada", 1))
            await asyncio.sleep(0)
            with pytest.raises(StoreError, match="does not respond"):
                await store.aclose()
    await asyncio.gather(writing, return_exceptions=True)
    await eventually(lambda: all(thread.name != "clusterkit/store" for thread in threading.enumerate()))
    async with LocalStore(path) as store:
        assert await store.get("ada") == 1


async def test_a_local_store_refuses_a_write_without_a_thread_and_can_be_closed(no_threads, tmp_path):
    async with LocalStore(tmp_path / "file") as store:
        async with no_threads:
            with pytest.raises(StoreError) as raised:
                await store.put("ada", 1)
        assert raised.value.executed == "no"
        assert await store.increment("ada") == 1
        async with no_threads:
            await store.aclose()
    async with LocalStore(tmp_path / "file") as store:
        assert await store.get("ada") == 1


async def test_a_sqlite_database_counts_as_unavailable_without_a_thread(no_threads, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "_IDLE", 0.0)
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=QUICK, database=f"sqlite:///{tmp_path}/db") as node:
        await node.store("carts").put("ada", 1)
        await eventually(lambda: all("clusterkit/database" not in thread.name for thread in threading.enumerate()))
        async with no_threads:
            with pytest.raises(NoQuorum):
                await node.store("carts").with_(timeout=0.3).put("ada", bytes(500_000))
        await node.store("carts").put("ada", 3)
        assert failed_tasks() == {}


class Oven(GenServer):
    @call(thread=True)
    def bake(self) -> str:
        return threading.current_thread().name


async def test_functions_of_the_user_fail_without_a_thread_and_no_task_counts_as_dead(no_threads, tmp_path):
    ran = []
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=QUICK, database=f"sqlite:///{tmp_path}/db") as node:
        await node.ring.join("test")
        oven = await node.start(Oven())
        await node.once("before", lambda: None)
        async with node.lock("held"), no_threads:
            with pytest.raises(RuntimeError):
                await oven.call(Oven.bake)
            with pytest.raises(RuntimeError):
                await node.once("report", lambda: ran.append(1))
        assert (ran, failed_tasks()) == ([], {})


async def test_a_name_that_cannot_be_looked_up_without_a_thread_raises_what_dialling_expects(no_threads):
    await eventually(lambda: all(thread.name != "clusterkit/look-up" for thread in threading.enumerate()))
    async with no_threads:
        with pytest.raises(OSError, match="thread"):
            await resolve("localhost", 7022)


async def test_the_next_node_takes_the_watchdog_over_when_it_can_have_a_thread(no_threads):
    first, second = (Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=7.0)) for name in "ab")
    async with first, second:
        async with no_threads:
            await first.aclose()
        await eventually(lambda: any(thread.name == "clusterkit/b/watchdog" for thread in threading.enumerate()))
