"""What a job's function can do with its attempt, on the event loop, in a thread and in a child process."""

import asyncio
import ctypes
import logging
import os
import sys
import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest

from clusterkit import ConfigError, GenServer, JobFailed, UsageError, call, current_job, hooks, job
from clusterkit.core.processes.nursery import ChildSockets
from clusterkit.jobs import FailJob, RetryJob
from tests.conftest import eventually

WAIT = 60.0
BLOCKING = pytest.mark.parametrize("process", [False, True], ids=["thread", "process"])


@pytest.fixture
async def node(start_node):
    return await start_node("worker")


@pytest.fixture(params=["loop", "thread", "process"])
def make_job(request):
    """Turn a plain function into a job that runs in each of the three places."""

    def make(function, **options):
        async def on_loop():
            return function()

        chosen = on_loop if request.param == "loop" else function
        return job(name="task", process=request.param == "process", **options)(chosen)

    return make


async def start(node, function):
    node.jobs.work(function)
    return await node.jobs.enqueue(function)


class Tally(GenServer):
    total: int = 0

    @call
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


@job
async def follow_up(number: int) -> int:
    return number + 1


# -- blocking tools


@BLOCKING
async def test_a_plain_function_uses_the_cluster(node, process):
    @job(process=process, retries=0)
    def busy() -> list:
        cluster = current_job().sync
        with cluster.lock("invoice") as lock:
            cluster.store("invoices").put("7", 1, fence=lock)
        cluster.store("invoices").update("7", lambda old: old + 1)
        cluster.topic("news").publish("sent")
        once = [cluster.once(current_job().id, lambda: None) for _ in range(2)]
        answer = cluster.jobs.enqueue(follow_up, 41).result(WAIT)
        return [dict(cluster.store("invoices").items()), once, answer, cluster.actors(Tally)["a"].add(3)]

    node.jobs.work(follow_up)
    node.actors(Tally)
    async with node.topic("news").subscribe() as news:
        assert await (await start(node, busy)).result(WAIT) == [{"7": 2}, [True, False], 42, 3]
        assert (await anext(news)).value == "sent"


@BLOCKING
async def test_the_blocking_tools_work_while_the_worker_drains(start_node, tmp_path, process):
    @job(process=process, retries=0)
    def late() -> int:
        (tmp_path / "started").touch()
        while not (tmp_path / "closing").exists():
            time.sleep(0.01)
        cluster = current_job().sync
        with cluster.lock("invoice"):
            cluster.topic("news").publish("sent")
            cluster.jobs.enqueue(follow_up, 1, id="next")
        (tmp_path / "finished").touch()

    node = await start_node("worker")
    await start(node, late)
    await eventually((tmp_path / "started").exists, WAIT)
    worker = node.jobs._worker
    closing = asyncio.create_task(node.aclose())
    await eventually(lambda: worker._is_closing, WAIT)
    (tmp_path / "closing").touch()
    await closing
    assert (tmp_path / "finished").exists()


def keep_in_a_variable(node):
    _handle = node.jobs.enqueue(follow_up, 1)


MISTAKES = {
    "enqueue": lambda node: node.jobs.enqueue(follow_up, 1) and None,
    "variable": keep_in_a_variable,
    "store": lambda node: node.store("s").put("k", 1) and None,
}


@BLOCKING
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_a_coroutine_of_the_node_that_never_runs_fails_the_attempt(node, process, mistake):
    @job(process=process, retries=0)
    def careless() -> None:
        MISTAKES[mistake](current_job().node)

    with pytest.raises(JobFailed, match=r"current_job\(\)\.sync"):
        await (await start(node, careless)).result(WAIT)


@BLOCKING
async def test_a_plain_job_that_calls_an_actor_of_the_node_fails(node, process):
    @job(process=process, retries=0)
    def careless() -> None:
        current_job().node.actors(Tally)["a"].add(1)

    with pytest.raises(JobFailed, match="UsageError"):
        await (await start(node, careless)).result(WAIT)


async def test_a_coroutine_of_the_node_inside_a_result_fails_the_job(node):
    made = []

    @job
    def careless() -> list:
        made.append(current_job().node.jobs.enqueue(follow_up, 1))
        return made

    with pytest.raises(JobFailed, match="coroutine.*cannot be stored"):
        await (await start(node, careless)).result(WAIT)
    made[0].close()


@BLOCKING
@pytest.mark.parametrize("kind", [ValueError, RuntimeError, TypeError])
@pytest.mark.parametrize("drops", [False, True])
async def test_the_own_exception_of_a_job_that_uses_the_node_decides_its_retries(node, process, kind, drops):
    @job(process=process, retries=1, retry_on=(kind,), backoff=0)
    def talk() -> None:
        if (own := current_job().node) and drops:
            own.store("s").put("k", 1)
        raise kind("a coroutine on the event loop")

    handle = await start(node, talk)
    with pytest.raises(JobFailed) as raised:
        await handle.result(WAIT)
    assert (await handle.info()).attempts == 2
    own, _, hint = raised.value.error.partition(" (")
    assert own == f"{kind.__name__}: a coroutine on the event loop"
    assert ("current_job().sync" in hint) is drops


async def test_a_plain_job_may_read_the_node_and_hand_its_coroutines_to_the_loop(node, caplog):
    loop = asyncio.get_running_loop()

    @job(retries=0)
    def reader() -> str:
        own = current_job().node
        asyncio.run_coroutine_threadsafe(own.store("s").put("k", 1), loop).result(WAIT)
        return own.id.name

    assert await (await start(node, reader)).result(WAIT) == node.id.name
    assert "reader" not in caplog.text


async def test_a_dropped_coroutine_of_the_program_is_left_to_python(node):
    async def own() -> None: ...

    @job(retries=0)
    def forgetful() -> None:
        assert current_job().node is node
        own()

    with pytest.warns(RuntimeWarning, match="own.* never awaited"):
        await (await start(node, forgetful)).result(WAIT)


async def test_a_plain_function_may_still_run_a_coroutine_of_the_node(node):
    loop = asyncio.get_running_loop()

    @job(retries=0)
    def careful():
        assert current_job().node is node
        asyncio.run_coroutine_threadsafe(current_job().node.store("s").put("k", 5), loop).result()
        return current_job().node.store("s").get("k")

    assert await (await start(node, careful)).result(WAIT) == 5


async def test_the_blocking_tools_refuse_to_stall_the_event_loop(node):
    @job(retries=0)
    async def confused() -> None:
        current_job().sync.store("s").get("k")

    with pytest.raises(JobFailed, match="UsageError.*event loop"):
        await (await start(node, confused)).result(WAIT)
    with pytest.raises(UsageError, match="needs a worker"):
        _ = current_job().sync


# -- control over attempts


async def test_a_job_fails_at_once(node, make_job):
    def refuse():
        raise FailJob("no such order")

    handle = await start(node, make_job(refuse, retries=5, backoff=0))
    with pytest.raises(JobFailed, match="no such order"):
        await handle.result(WAIT)
    assert (await handle.info()).attempts == 1


async def test_a_requested_retry_uses_an_attempt_and_ignores_the_backoff(node, make_job):
    def postpone():
        raise RetryJob(0.01, "not yet")

    handle = await start(node, make_job(postpone, retries=2, backoff=600, retry_on=KeyError))
    with pytest.raises(JobFailed, match="not yet"):
        await handle.result(WAIT)
    assert (await handle.info()).attempts == 3


@pytest.mark.parametrize(("reason", "error"), [("", "in 0 s (after OSError: no route)"), ("no route", ": no route")])
async def test_the_error_of_a_requested_retry_names_its_cause_once(node, make_job, reason, error):
    def postpone():
        raise RetryJob(0, reason) from OSError("no route")

    with pytest.raises(JobFailed) as failed:
        await (await start(node, make_job(postpone, retries=0))).result(WAIT)
    assert failed.value.error.endswith(error)


async def test_a_job_waits_for_the_given_time_without_using_an_attempt(node, make_job):
    def postpone():
        raise RetryJob(timedelta(hours=1), use_attempt=False)

    ends = []
    node.telemetry.attach("clusterkit.job.stop", lambda _event, _measured, about: ends.append(about["outcome"]))
    handle = await start(node, make_job(postpone, retries=0))
    await eventually(lambda: ends, WAIT)
    info = await handle.info()
    assert (ends, info.state, info.attempts) == (["retried"], "scheduled", 0)
    assert timedelta(minutes=59) < info.due_at - info.enqueued_at < timedelta(minutes=62)


@pytest.mark.parametrize("delay", [-1, "5", None, float("nan"), timedelta(seconds=-1)])
def test_an_invalid_delay_is_refused(delay):
    with pytest.raises(ConfigError, match="delay"):
        RetryJob(delay)


async def test_a_hook_surrounds_each_attempt_where_its_function_runs(node, make_job, tmp_path):
    def note(what):
        with (tmp_path / "log").open("a") as log:
            print(what, os.getpid(), threading.get_ident(), file=log)

    @contextmanager
    def hook(work):
        note(f"enter:{work.name}:{work.attempt}:{current_job().id == work.id}")
        try:
            yield
        except KeyError:
            note("error")
            raise
        note("leave")

    def flaky():
        note("run")
        return {2: "done"}[current_job().attempt]

    hooks.around(hook, kinds=["job"])
    try:
        assert await (await start(node, make_job(flaky, backoff=0))).result(WAIT) == "done"
    finally:
        hooks.remove(hook)
    events, places = zip(*(line.split(" ", 1) for line in (tmp_path / "log").read_text().splitlines()), strict=True)
    assert events == ("enter:task:1:True", "run", "error", "enter:task:2:True", "run", "leave")
    assert len(set(places[:3])) == len(set(places[3:])) == 1


# -- logs and telemetry


async def test_failures_are_logged_and_emitted(node, make_job, caplog):
    def broken():
        raise ValueError("card declined")

    events = []
    for event in ("clusterkit.job.start", "clusterkit.job.stop"):
        node.telemetry.attach(event, lambda _event, measured, about: events.append((measured["attempt"], dict(about))))
    handle = await start(node, make_job(broken, retries=1, backoff=0))
    await eventually(lambda: len(events) == 4, WAIT)
    started = {"job": "task", "id": handle.id}
    ended = started | {"error": "ValueError", "reason": "ValueError: card declined"}
    for attempt, outcome in ((1, "retried"), (2, "failed")):
        assert [about for number, about in events if number == attempt] == [started, ended | {"outcome": outcome}]
    records = [record for record in caplog.records if record.name == "clusterkit.jobs"]
    assert [(record.levelno, record.attempt) for record in records] == [(logging.WARNING, 1), (logging.ERROR, 2)]
    for record in records:
        assert (type(record.exc_info[1]), record.job, record.job_id) == (ValueError, "task", handle.id)
        assert handle.id not in record.msg


async def test_a_thread_that_outlives_its_timeout_is_listed_until_it_returns(node, caplog):
    release = threading.Event()

    @job(timeout=0.05, retries=0)
    def stuck() -> None:
        release.wait(WAIT)

    handle = await start(node, stuck)
    lingering = node.jobs._worker.runner.lingering
    await eventually(lambda: [running.id for running in lingering] == [handle.id], WAIT)
    assert "process=True" in caplog.text
    release.set()
    await eventually(lambda: not lingering, WAIT)


# -- threads and the global interpreter lock


async def test_a_thread_that_freezes_its_worker_is_named(node, caplog):
    @job
    def parse() -> None:
        ctypes.PyDLL(None).usleep(1_500_000)  # holds the lock

    handle = await start(node, parse)
    await eventually(lambda: "frozen" in caplog.text, WAIT)
    [message] = (record.getMessage() for record in caplog.records if "frozen" in record.msg)
    assert f"job {handle.id} (parse)" in message
    assert "process=True" in message


async def test_threads_take_shorter_turns_only_while_they_compute(node):
    usual, all_started = sys.getswitchinterval(), threading.Barrier(20)

    @job(retries=0)
    def compute() -> None:
        all_started.wait(WAIT)  # a job that starts after the others have ended would never get shorter turns
        deadline = time.monotonic() + WAIT
        while sys.getswitchinterval() > usual / 10 and time.monotonic() < deadline:
            pass
        assert sys.getswitchinterval() <= usual / 10

    node.jobs.work(compute, concurrency=20)
    for handle in await asyncio.gather(*(node.jobs.enqueue(compute) for _ in range(20))):
        await handle.result(2 * WAIT)
    await eventually(lambda: sys.getswitchinterval() == pytest.approx(usual, rel=0.01), WAIT)


async def test_a_worker_that_closes_while_a_child_is_ending_closes_its_channel(node, monkeypatch):
    kill, ending = ChildSockets.kill, []

    async def kill_slowly(child):
        ending.append(child)
        await kill(child)
        await asyncio.Event().wait()

    @job(process=True)
    def nothing() -> None:
        pass

    monkeypatch.setattr(ChildSockets, "kill", kill_slowly)
    await (await start(node, nothing)).result(WAIT)
    await node.aclose()
    await asyncio.sleep(0)
    assert [child.channel.fileno() for child in ending] == [-1]
