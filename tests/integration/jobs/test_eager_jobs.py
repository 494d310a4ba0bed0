"""With `IsolatedJobs(eager=True)`, a job has run when the call that enqueues it returns."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import clusterkit.sync
from clusterkit import ConfigError, GenServer, JobFailed, Node, RetryJob, UsageError, call, current_job, job
from clusterkit.testing import IsolatedJobs, eager_jobs


@pytest.fixture
def jobs(tmp_path):
    with IsolatedJobs(eager=True), clusterkit.sync.Node("eager", database=f"sqlite:///{tmp_path}/real.db") as node:
        yield node.jobs
    assert list(tmp_path.iterdir()) == []


@job(process=True, cluster_concurrency=1)
def thread_name() -> str:
    return threading.current_thread().name


@job(retries=2, backoff=600)
def flaky(failures: int) -> int:
    if current_job().attempt <= failures:
        raise KeyError(failures)
    return current_job().attempt


def test_a_plain_job_runs_in_the_thread_of_its_caller(jobs):
    def enqueue(_):
        return jobs.enqueue(thread_name).info().result == threading.current_thread().name

    assert enqueue(0)
    with ThreadPoolExecutor(3) as threads:
        assert all(threads.map(enqueue, range(6)))


def test_retries_do_not_wait_and_the_last_exception_reaches_the_caller(jobs):
    assert jobs.submit(flaky, [2]).info().result == 3
    with pytest.raises(KeyError, match="3"):
        jobs.enqueue_many(flaky, [(3,), (0,)])
    assert [(info.state, info.attempts) for info in jobs.list()] == [("done", 3), ("failed", 3), ("done", 1)]
    with pytest.raises(KeyError):
        jobs.retry_all()


def test_a_job_that_another_job_enqueues_has_run_when_that_call_returns(jobs):
    order = []

    @job
    async def innermost() -> None:
        order.append("innermost")

    @job
    async def inner() -> int:
        await current_job().node.jobs.enqueue(innermost)
        order.append("inner")
        return 7

    @job
    def outer() -> None:
        order.append(current_job().sync.jobs.enqueue(inner).result(30))
        order.append(jobs.enqueue(thread_name).result(30))

    jobs.enqueue(outer)
    assert order == ["innermost", "inner", 7, threading.current_thread().name]


def test_a_delay_is_skipped_until_a_job_seems_to_enqueue_itself_forever(jobs, caplog):
    @job
    def poll(number: int, last: int) -> None:
        if number != last:
            jobs.enqueue(poll, number + 1, last, delay=60)

    jobs.enqueue(poll, 1, 3, delay=3_600)
    assert ([info.state for info in jobs.list()], caplog.text) == (["done"] * 3, "")
    jobs.enqueue(poll, 1, 0)
    assert [info.args for info in jobs.list(state="scheduled")] == [[22, 0]]
    assert "may never stop" in caplog.text


def test_a_job_gets_past_sleeps_and_children_and_continues_when_a_value_is_sent(jobs):
    @job
    def approve() -> str:
        return current_job().wait("answer", str, timeout=60)

    @job(retries=0)
    def order() -> list:
        run = current_job()
        run.sleep("pause", 3_600)
        with pytest.raises(JobFailed):
            run.call("failing", flaky, 5)
        return [run.map("all", flaky, [0, 1]), run.call("approval", approve)]

    handle = jobs.enqueue(order)
    assert handle.info().waiting_for == "its children"
    [child] = jobs.list(approve)
    jobs.handle(child.id).send("answer", "yes")
    assert handle.info().result == [[1, 2], "yes"]


def test_a_paused_job_and_an_unknown_name_wait(jobs, caplog):
    jobs.pause(flaky)
    assert [jobs.enqueue(one, 0).info().state for one in (flaky, "elsewhere")] == ["waiting", "waiting"]
    assert "(elsewhere) was enqueued by name" in caplog.text


def test_a_job_that_never_ends_is_reported(jobs, monkeypatch):
    @job
    def forever() -> None:
        raise RetryJob(5, use_attempt=False)

    monkeypatch.setattr(eager_jobs, "_MAX_RUNS", 3)
    with pytest.raises(UsageError, match="forever"):
        jobs.enqueue(forever)


async def test_an_async_job_runs_on_the_loop_of_its_caller_and_the_options_apply():
    loops = []

    @job
    async def note(depth: int) -> None:
        loops.append(asyncio.get_running_loop())
        await current_job().node.store("seen").put(str(depth), True)
        if depth:
            await node.jobs.enqueue(note, depth - 1)

    async with IsolatedJobs(eager=True, propagate=False, delayed=False) as queue, Node("eager") as node:
        await node.jobs.enqueue(note, 1)
        assert loops == [asyncio.get_running_loop()] * 2
        await node.jobs.enqueue(flaky, 9)
        await node.jobs.enqueue(flaky, 0, delay=60)
        assert [info.state for info in queue.enqueued(flaky)] == ["failed", "scheduled"]
        assert [info.result for info in await queue.arun(delayed=True)] == [1]
        queue.clear()
        assert queue.enqueued() == []


async def test_an_async_caller_gets_the_exception():
    async with IsolatedJobs(eager=True), Node("eager") as node:
        with pytest.raises(KeyError):
            await node.jobs.enqueue(flaky, 3)


def test_the_options_are_checked():
    with pytest.raises(ConfigError, match="eager"):
        IsolatedJobs(eager="no")


SUITE = """
import pytest
import clusterkit.sync
from clusterkit import job

node, RAN = clusterkit.sync.Node("eager", database="sqlite:///real.db"), []

@job(retries=0)
def note(text: str) -> None:
    RAN.append(text)
    assert text != "bad"

@pytest.fixture(scope="module", autouse=True)
def early():
    node.jobs.enqueue(note, "module")

def test_its_own_queue_collects(isolated_jobs):
    node.jobs.enqueue(note, "collected")
    assert RAN == ["module"]
    assert [info.args for info in isolated_jobs.run()] == [["collected"]]

@pytest.mark.parametrize("text", ["good", "bad"])
def test_an_id_is_free_in_each_test(text, suite_jobs):
    node.jobs.enqueue(note, text, id="same")
    assert RAN[-1] == text
    assert len(suite_jobs.enqueued()) == 1
"""


def test_an_ini_option_makes_a_whole_suite_eager(pytester):
    pytester.makeini("[pytest]\nclusterkit_jobs = eager\nclusterkit_jobs_propagate = false")
    pytester.makepyfile(SUITE)
    options = ["-p", "clusterkit.testing.plugin", "-o", "asyncio_default_fixture_loop_scope=function"]
    pytester.runpytest_inprocess(*options).assert_outcomes(passed=3)
    assert not list(pytester.path.glob("real.db*"))
    assert "eager or collect" in pytester.runpytest_inprocess(*options, "-o", "clusterkit_jobs=yes").stderr.str()


async def test_a_job_that_an_actor_enqueues_after_its_save_runs():
    shipped = asyncio.Queue()

    @job
    async def ship(item: str) -> None:
        shipped.put_nowait(item)

    class Order(GenServer):
        @call
        async def pay(self) -> None:
            self.enqueue_after_save(ship, "pear")

    async with IsolatedJobs(eager=True), Node("shop") as node:
        await node.actors(Order)["ada"].pay()
        assert await asyncio.wait_for(shipped.get(), 30) == "pear"


def test_a_unique_job_that_enqueues_itself_does_not_wait_for_itself():
    @job(unique_key="page")
    def crawl(page: int, depth: int) -> int:
        return current_job().sync.jobs.enqueue(crawl, page, depth - 1).result(30) + 1 if depth else 0

    with IsolatedJobs(eager=True):
        assert clusterkit.sync.Node("shop").jobs.enqueue(crawl, 7, 2).result(30) == 2
