"""Blocking callers write to SQLite in their own threads, synced or not."""

import asyncio
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager

import pytest

import clusterkit.sync
from clusterkit import Conflict, KeyPut, StoreError, Synced, UsageError
from clusterkit.core.disk.writers import WriterLock
from clusterkit.services.store.sql import sqlite
from clusterkit.services.store.sql.direct import DirectWrites, Mode, Write
from clusterkit.sync import loop
from clusterkit.sync.direct import direct_store, finish
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK

UNSYNCED = Mode(synced=False, logged=False)
WRITER = """
import sys, itertools
from django.conf import settings
from limits.storage import storage_from_string
import clusterkit.contrib.limits
from clusterkit.contrib.django import Cache
settings.configure()
cache = Cache("shop", {"OPTIONS": {"database": sys.argv[1], "fsync": False, "role": "member"}})
limits = storage_from_string("clusterkit://shop?fsync=false")
for number in itertools.count():
    cache.set(f"{sys.argv[2]}/{number}", number, None)
    print(limits.incr("hits", 3_600), flush=True)
"""


@pytest.fixture
def path(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    return tmp_path / "shop.db"


@pytest.fixture
def node(path):
    with clusterkit.sync.Node("shop", database=f"sqlite:///{path}", config=QUICK) as opened:
        yield opened


def member_of(node):
    return node._shared.opened


@pytest.fixture
def commits(monkeypatch):
    """For each commit of the stores "s" and "cache": its thread, its number of changes, and whether it was synced."""
    made, run = [], sqlite._run_commit

    def record(db, plan, *arguments, **options):
        if plan.changes[0].key.startswith((b"s\0", b"cache\0")):
            [(level,)] = db.execute("PRAGMA synchronous")
            made.append((threading.current_thread(), len(plan.changes), level == 2))
        return run(db, plan, *arguments, **options)

    monkeypatch.setattr(sqlite, "_run_commit", record)
    return made


def in_threads(*functions):
    async def run():
        return await asyncio.gather(*map(asyncio.to_thread, functions))

    return asyncio.run(run())


def test_a_lone_caller_commits_each_write_once_in_its_own_thread(node, commits):
    store = node.store("s")
    assert [store.increment("n", ttl=600), store.increment("n", 2, ttl=5)] == [1, 3]
    assert store.item("n").ttl > 5
    version = store.put("k", "text")
    with pytest.raises(UsageError, match="not a number"):
        store.increment("k")
    with pytest.raises(Conflict):
        store.put("k", 1, version="")
    store.delete("k", version=version)
    assert store.get("k") is None
    assert commits == [(threading.current_thread(), 1, True)] * 4


def test_waiting_callers_share_a_commit_that_is_synced_if_any_of_them_needs_it(node, commits):
    direct, cache = member_of(node).store.backend.direct, direct_store(member_of(node), "cache", UNSYNCED)
    node.store("s").put("text", "a")
    is_held = threading.Event()

    def hold_until_all_wait():
        direct._leader = threading.get_ident()
        is_held.set()
        while len(direct._waiting) < 3:
            threading.Event().wait(0.001)
        direct._leader = 0

    def fail():
        is_held.wait()
        with pytest.raises(UsageError):
            node.store("s").increment("text")

    results = in_threads(
        hold_until_all_wait,
        fail,
        lambda: is_held.wait() and node.store("s").increment("n"),
        lambda: is_held.wait() and finish(cache.increment("n", 5)),
    )
    assert results[2:] == [1, 5]
    assert [commit[1:] for commit in commits[1:]] == [(2, True)]


def test_unsynced_writes_do_not_weaken_the_next_ones(node, commits):
    cache = direct_store(member_of(node), "cache", UNSYNCED)
    for _ in range(2):
        finish(cache.put("k", 1))
        node.store("s").put("k", 1)
        node.store("s").update("k", lambda value: value + 1)
    assert [is_synced for _, _, is_synced in commits] == [False, True, True] * 2


def test_watchers_see_direct_writes_and_are_not_disturbed_by_unlogged_ones(node):
    cache = direct_store(member_of(node), "cache", UNSYNCED)
    with node.store("s").watch() as changes:
        assert isinstance(changes.get(60), Synced)
        finish(cache.increment("n"))
        version = node.store("s").put("k", 1)
        assert changes.get(60) == KeyPut("k", 1, version)
    with node.store("cache").watch("k") as changes:
        assert isinstance(changes.get(60), Synced)
        version = finish(cache.put("k", 2))
        assert changes.get(60) == KeyPut("k", 2, version)


def test_updates_on_the_loop_are_not_starved_by_direct_ones(node):
    store, is_done = node.store("s"), threading.Event()

    def increment():
        count = 0
        while not is_done.is_set():
            count += bool(store.increment("n"))
        return count

    def update():
        try:
            return len([store.update("n", lambda value: (value or 0) + 1) for _ in range(30)])
        finally:
            is_done.set()

    assert sum(in_threads(increment, increment, update)) == store.get("n")


def test_a_process_that_is_stuck_with_the_writers_lock_is_overtaken(node, path, monkeypatch):
    monkeypatch.setattr(sqlite, "_STALLED", 0.05)
    monkeypatch.setattr(sqlite, "_BLOCKING_WAIT", 0.05)
    checkpoints, run = [], sqlite._run_commit

    def record(db, *arguments, **options):
        checkpoints.extend(db.execute("PRAGMA wal_autocheckpoint").fetchone())
        return run(db, *arguments, **options)

    with closing(WriterLock(path)) as lock, lock.held(), monkeypatch.context() as patch:
        patch.setattr(sqlite, "_run_commit", record)
        assert [node.store("s").increment("n") for _ in range(3)] == [1, 2, 3]
        with node.lock("report", timeout=60):
            pass
    assert set(checkpoints) == {0}  # a checkpoint without the lock could damage the file
    assert node.store("s").increment("n") == 4


def test_a_commit_never_leaves_a_transaction_open_while_python_runs(node, monkeypatch):
    states, run = [], sqlite._run_commit

    def record(db, *arguments, **options):
        db.set_trace_callback(lambda _: states.append(db.in_transaction))
        return run(db, *arguments, **options) and not states.append(db.in_transaction)

    monkeypatch.setattr(sqlite, "_run_commit", record)
    node.store("s").increment("n")
    node.store("s").update("n", lambda value: value + 1)
    assert set(states) == {False}


def test_errors_say_whether_the_write_may_have_happened(node, path, monkeypatch):
    def fail(*_, **__):
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(sqlite, "_run_commit", fail)
        with pytest.raises(StoreError, match="I/O") as unknown:
            node.store("s").increment("n")
    assert node.store("s").increment("n") == 1
    path.unlink()
    with pytest.raises(StoreError, match="removed") as refused:
        node.store("s").increment("n")
    assert (unknown.value.executed, refused.value.executed) == ("maybe", "no")


@pytest.mark.parametrize("place", ["sync.direct.pack_updated", "services.store.sql.sqlite._select"])
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_an_interrupt_reaches_the_caller_and_releases_every_lock(node, path, monkeypatch, place, error):
    def interrupt(*_, **__):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(f"clusterkit.{place}", interrupt)
        with pytest.raises(error):
            node.store("s").increment("n")
    with closing(WriterLock(path)) as lock, lock.held(60):
        pass
    assert in_threads(lambda: node.store("s").increment("n")) == [1]


def test_every_write_of_a_failed_commit_names_the_cause():
    class FullDisk:
        def commit_blocking(self, _keys, _plan, attempt, **_):
            attempt.begin()
            raise StoreError("the disk is full", executed="maybe")

    writes = DirectWrites(FullDisk(), print)
    writes._leader = threading.get_ident()  # so the other thread waits for this one's commit
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(writes.run, [Write(print, ["a"])], UNSYNCED)
        while not writes._waiting:
            wait([waiting], 0.01)
        with pytest.raises(StoreError, match="full"):
            writes._commit()
        with pytest.raises(StoreError, match="the disk is full") as caught:
            waiting.result(30)
    assert caught.value.executed == "maybe"


def test_a_running_event_loop_and_a_closed_node_are_still_refused(node):
    store = node.store("s")

    async def put():
        store.put("k", 1)

    for run in (asyncio.run, loop.run):
        with pytest.raises(UsageError, match="event loop"):
            run(put())
    node.close()
    with pytest.raises(UsageError, match="closed"):
        store.put("k", 1)


@contextmanager
def writer(path, name):
    with subprocess.Popen([sys.executable, "-c", WRITER, f"sqlite:///{path}", name], stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_every_acknowledged_unsynced_write_survives_the_death_of_all_processes(path):
    with ExitStack() as stack:
        writers = {name: stack.enter_context(writer(path, name)) for name in "abc"}
        hits = {name: [int(process.stdout.readline()) for _ in range(300)] for name, process in writers.items()}
        for process in writers.values():
            process.kill()
        for name, process in writers.items():
            hits[name] += map(int, process.stdout.read().split(b"\n")[:-1])
    counts = [count for own in hits.values() for count in own]
    assert len(set(counts)) == len(counts)
    with clusterkit.sync.Node("shop", database=f"sqlite:///{path}") as node:
        assert max(counts) <= node.store("limits").get("fixed/hits") <= len(counts) + len(writers)
        expected = {f":1:{name}/{number}": number for name, own in hits.items() for number in range(len(own))}
        assert expected.items() <= dict(node.store("django.cache").items()).items()
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
