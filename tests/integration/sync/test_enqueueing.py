"""Every blocking way to enqueue prepares a job once, in the caller's thread."""

import threading
from contextvars import ContextVar
from uuid import uuid4

import pytest

from clusterkit import hooks, job, sync
from clusterkit.jobs.model.backlog import JobBacklog
from tests.integration.support.web_servers import isolate_group

tenant = ContextVar("tenant", default="nobody")


@pytest.fixture(params=["memory", "sqlite", "client"])
def jobs(request, tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    group = f"g{uuid4().hex[:8]}"
    with sync.Node(group, database=f"sqlite:///{tmp_path}/jobs.db" if request.param == "sqlite" else None) as node:
        if request.param == "client":
            with sync.connect(group) as client:
                yield client.jobs
        else:
            yield node.jobs


def test_hooks_and_key_functions_run_once_in_the_callers_thread(jobs):
    calls = []

    def send(work):
        calls.append(("hook", threading.get_ident(), tenant.get()))
        tenant.set("changed")

    def key(number):
        calls.append(("key", threading.get_ident(), number))
        return number

    @job(unique_key=key)
    def bill(number: int) -> None:
        pass

    me = threading.get_ident()
    hooks.on_send(send, kinds=["job"])
    try:
        handles = [jobs.enqueue(bill, 1), jobs.submit(bill, [1]), *jobs.enqueue_many(bill, [(2,), (1,)])]
        jobs.enqueue("by name")
    finally:
        hooks.remove(send)
    assert [handle.is_duplicate for handle in handles] == [False, True, False, True]
    hook, keys = ("hook", me, "nobody"), [("key", me, number) for number in (1, 2)]
    assert calls == [keys[0], hook, keys[0], hook, keys[1], keys[0], hook, hook]
    assert tenant.get() == "nobody"
    assert len(list(jobs.list())) == 3


def test_an_error_in_a_later_batch_says_what_was_stored(jobs):
    with pytest.raises(TypeError) as raised:
        jobs.enqueue_many("count", [*((number,) for number in range(450)), "not a tuple"])
    assert "first 400 jobs" in raised.value.__notes__[0]
    assert sum(counts.waiting for counts in jobs.counts()) == 400


@pytest.mark.parametrize("option", ["unique_key", "concurrency_key"])
def test_with_a_key_function_all_calls_are_checked_before_the_first_is_stored(jobs, monkeypatch, option):
    monkeypatch.setattr("clusterkit.jobs.producing.enqueueing.BATCH", 2)

    @job(**{option: lambda row: row["id"]})
    def load(row: dict) -> None:
        pass

    rows = [({"id": number},) for number in range(5)]
    with pytest.raises(KeyError):
        jobs.enqueue_many(load, [*rows, ({},)])
    assert jobs.counts() == []

    hook = hooks.on_send(lambda work: work.headers.update(tenant="ada"), kinds=["job"])
    try:
        handles = jobs.enqueue_many(load, iter(rows))
    finally:
        hooks.remove(hook)
    assert [tuple(handle.info().args) for handle in handles] == rows
    stored = jobs._with_producer(lambda producer: producer.table.read_many([handle.id for handle in handles]))
    assert [one.record.headers for one in stored.values()] == [{"tenant": "ada"}] * 5
    assert not any(handle.is_duplicate for handle in jobs.enqueue_many(load, rows))  # these have no tenant


def test_no_passed_slot_overtakes_an_urgent_job_that_a_thread_has_written_itself(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    put, pass_slot, passed = JobBacklog.put, JobBacklog.pass_slot, []

    def ignore_urgent(backlog, offer, *arguments):  # the dispatcher lags behind the store
        if offer.record.priority < 0:
            put(backlog, offer, *arguments)

    def note_passed(*arguments):
        passed.append(pass_slot(*arguments))
        return passed[-1]

    monkeypatch.setattr("clusterkit.jobs.storage.table.QUICK", 60.0)  # the machine may be busy
    monkeypatch.setattr(JobBacklog, "put", ignore_urgent)
    monkeypatch.setattr(JobBacklog, "pass_slot", note_passed)

    @job(cluster_concurrency=2)
    def work() -> None:
        node.jobs.enqueue(work)

    with sync.Node(f"g{uuid4().hex[:8]}", database=f"sqlite:///{tmp_path}/jobs.db") as node:
        handles = [node.jobs.enqueue(work, priority=-1) for _ in range(6)]
        node.jobs.work(work, concurrency=1, order="turns")
        for handle in handles:
            handle.result(30)
    assert set(passed) == {None}
