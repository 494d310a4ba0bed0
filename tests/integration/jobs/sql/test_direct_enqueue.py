"""A blocking `enqueue` commits to SQLite in its own thread, and behaves as one on the event loop does."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest

import clusterkit.sync
from clusterkit import Conflict, UsageError, hooks, job
from clusterkit.core.disk.writers import WriterLock
from clusterkit.services.store.sql import sqlite
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK

tenant = ContextVar("tenant", default="")


@job
def double(number: int) -> int:
    return 2 * number


@job
def other() -> None:
    pass


@pytest.fixture
def node(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    with clusterkit.sync.Node("shop", database=f"sqlite:///{tmp_path}/shop.db", config=QUICK) as opened:
        opened.jobs.enqueue(other)  # the first use creates the queue, on the loop
        yield opened


@pytest.fixture
def commits(monkeypatch):
    """For each commit of a job: its thread, and whether it was synced."""
    made, run = [], sqlite._run_commit

    def record(db, plan, *arguments, **options):
        if plan.changes[0].key.startswith(b"clusterkit.jobs\0job/"):
            made.append((threading.current_thread(), db.execute("PRAGMA synchronous").fetchall() == [(2,)]))
        return run(db, plan, *arguments, **options)

    monkeypatch.setattr(sqlite, "_run_commit", record)
    return made


def test_a_job_is_synced_in_the_calling_thread_and_then_runs(node, commits):
    handles = node.jobs.enqueue(double, 1), node.jobs.submit(double, [2], priority=3)
    assert commits == [(threading.current_thread(), True)] * 2
    node.jobs.work(double)
    assert [handle.result(10) for handle in handles] == [2, 4]


def test_an_id_that_exists_and_arguments_that_do_not_fit(node):
    assert node.jobs.enqueue(double, 1, id="a").id == node.jobs.enqueue(double, 2, id="a").id == "a"
    with pytest.raises(Conflict):
        node.jobs.enqueue(other, id="a")
    with pytest.raises(TypeError):
        node.jobs.enqueue(double, "one")
    node.jobs.work(double)
    assert node.jobs.handle("a").result(10) == 2


def test_threads_get_different_ids(node):
    with ThreadPoolExecutor(8) as pool:
        ids = set(pool.map(lambda number: node.jobs.enqueue(double, number).id, range(600)))
    assert len(ids) == 600
    assert {info.id for info in node.jobs.list(double)} == ids


def test_a_hook_sees_the_context_of_the_caller_and_does_not_change_it(node):
    seen = []

    def send(work):
        work.headers["tenant"] = tenant.get()
        if tenant.get() == "nobody":
            raise PermissionError
        tenant.set("changed")

    hooks.on_send(send, kinds=["job"])
    receive = hooks.around(lambda work: seen.append(work.headers), kinds=["job"])
    token = tenant.set("nobody")
    try:
        with pytest.raises(PermissionError):
            node.jobs.enqueue(double, 1)
        tenant.set("ada")
        handle = node.jobs.enqueue(double, 2)
        assert tenant.get() == "ada"
        node.jobs.work(double)
        handle.result(10)
    finally:
        tenant.reset(token)
        hooks.remove(send)
        hooks.remove(receive)
    assert seen == [{"tenant": "ada"}]
    assert [info.id for info in node.jobs.list(double)] == [handle.id]


def test_an_event_loop_may_not_block(node):
    async def enqueue():
        node.jobs.enqueue(double, 1)

    with pytest.raises(UsageError):
        asyncio.run(enqueue())
    assert not list(node.jobs.list(double))


def test_the_loop_takes_over_while_another_process_keeps_the_lock(node, commits, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "_BLOCKING_WAIT", 0.01)
    monkeypatch.setattr(sqlite, "_STALLED", 0.05)
    with WriterLock(tmp_path / "shop.db").held():
        handle = node.jobs.enqueue(double, 1)
    [(thread, is_synced)] = commits
    assert thread is not threading.current_thread()
    assert is_synced
    assert handle.info().state == "waiting"
