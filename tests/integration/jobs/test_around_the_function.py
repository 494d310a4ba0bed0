"""Exceptions, hooks and threads around a job's function: on the event loop, in a thread and in a child process."""

import asyncio
import contextvars
import inspect
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from clusterkit import ConfigError, FailJob, Fence, Node, RetryJob, UsageError, current_job, hooks, job
from clusterkit.base.system.logs import PROCESS_WARNINGS
from clusterkit.web import lifespan
from tests.conftest import eventually

pytestmark = pytest.mark.quick

WAIT = 60.0
PLACES = ["loop", "thread", pytest.param("process", marks=pytest.mark.slow)]
session = contextvars.ContextVar("session")


@dataclass(frozen=True)
class Declined(Exception):
    code: int = 51


@dataclass(frozen=True)
class Throttled(RetryJob):
    service: str


@pytest.fixture
async def node(start_node, monkeypatch):
    PROCESS_WARNINGS.reset()
    return await start_node("worker")


def make_job(place, script, **options):
    """Make a job of a generator function, which yields what an ``async`` job has to await."""

    def plain():
        for _ in script():
            pass

    async def on_loop():
        for work in script():
            await work

    function = on_loop if place == "loop" else plain
    return job(name="task", process=place == "process", **{"backoff": 0} | options)(function)


async def finished(node, function):
    node.jobs.work(function)
    handle = await node.jobs.enqueue(function)
    async with asyncio.timeout(WAIT):
        return [info async for info in handle.watch()][-1]


# -- exceptions


@pytest.mark.parametrize("process", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (FailJob("declined"), ("failed", 1, "FailJob: declined")),
        (KeyError(1), ("failed", 1, "KeyError: 1")),
        (OSError("reset"), ("failed", 3, "OSError: reset")),
        (Throttled("maps"), ("failed", 3, "Throttled: maps")),
        (None, ("failed", 1, "FailJob: the result of step 'one' cannot be stored")),
    ],
    ids=["FailJob", "not retried", "retry_on", "subclass", "unstorable"],
)
async def test_an_exception_in_a_task_group_ends_the_attempt_as_it_would_alone(node, process, error, ending):
    async def request():
        if error is None:
            return threading.Lock()
        raise error

    @job(retries=2, backoff=0, retry_on=OSError, process=process)
    async def grouped():
        async with asyncio.TaskGroup() as group:
            group.create_task(current_job().step("one", request))
            group.create_task(asyncio.sleep(WAIT))

    info = await finished(node, grouped)
    assert (info.state, info.attempts, info.error[: len(ending[2])]) == ending
    assert "ExceptionGroup" in info.traceback


async def test_a_retry_in_a_task_group_uses_no_attempt_and_is_no_warning(node, caplog):
    tries = []

    async def request():
        tries.append(current_job().attempt)
        if len(tries) < 4:
            raise RetryJob(0, use_attempt=False)

    @job(retries=0)
    async def grouped():
        async with asyncio.TaskGroup() as group:
            group.create_task(request())

    assert ((await finished(node, grouped)).state, tries) == ("done", [1] * 4)
    assert not [record for record in caplog.records if record.levelname != "INFO"]


@pytest.mark.parametrize("place", PLACES)
async def test_a_frozen_exception_passes_steps_and_hooks(node, place):
    @contextmanager
    def hook(_work):
        yield

    def charge():
        raise Declined

    def script():
        yield current_job().step("charge", charge)

    hooks.around(hook, kinds=["job", "step"])
    info = await finished(node, make_job(place, script, retries=1, retry_on=Declined))
    assert (info.attempts, info.error) == (2, "Declined")
    assert "FrozenInstanceError" not in info.traceback


def test_hooks_keep_their_own_errors_apart_from_a_frozen_one():
    seen = []

    @contextmanager
    def outer(_work):
        try:
            yield
        except BaseException as error:
            seen.append(error)
            raise

    @contextmanager
    def inner(work):
        try:
            yield
        finally:
            raise Declined(7) if work.name == "frozen" else AttributeError("the hook's own")

    hooks.around(outer)
    hooks.around(inner)
    with pytest.raises(Declined), hooks.running(hooks.Work("job", "frozen")):
        pass
    with pytest.raises(AttributeError, match="own"), hooks.running(hooks.Work("job", "plain")):
        raise Declined
    assert [type(error) for error in seen] == [Declined, AttributeError]


async def test_a_frozen_exception_passes_the_blocks_of_a_node(node, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))

    async def passes(manager):
        error = Declined()
        try:
            if hasattr(manager, "__aenter__"):
                async with manager:
                    raise error
            with manager:
                raise error
        except Declined as caught:
            return caught is error

    with closing(Fence(tmp_path / "fence.db")) as stored:
        blocks = [Fence().admit("a", 1), stored.admit("a", 1), node.lock("a"), node.semaphore("b", 2)]
        blocks += [
            node.topic("t").subscribe(),
            node.store("s").watch(),
            lifespan("web@127.0.0.1:0", cookie="c" * 32)(None),
        ]
        for block in blocks:
            assert await passes(await block if inspect.iscoroutine(block) else block), block


# -- hooks and waits


@pytest.fixture
def ledger(tmp_path):
    with closing(sqlite3.connect(path := tmp_path / "ledger.db")) as connection:
        connection.execute("CREATE TABLE entry (name)")
        yield partial(transaction, path), lambda: [name for (name,) in connection.execute("SELECT name FROM entry")]


@contextmanager
def transaction(path, _work):
    with closing(sqlite3.connect(path, check_same_thread=False)) as connection, connection:
        session.set(connection)
        yield


def insert(name):
    session.get().execute("INSERT INTO entry VALUES (?)", [name])


def two_waits():
    run = current_job()
    for name in ("reserved", "paid"):
        yield run.step(name, insert, name)
        yield run.sleep(f"after {name}", 0.3)
    yield run.step("shipped", insert, "shipped")


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("options", [{"kinds": ["job"], "on_wait": "return"}, {"kinds": ["step"]}], ids=["job", "step"])
async def test_a_transaction_commits_the_steps_before_a_wait(node, ledger, place, options, caplog):
    hooks.around(ledger[0], **options)
    info = await finished(node, make_job(place, two_waits))
    assert (info.state, info.attempts, ledger[1]()) == ("done", 1, ["reserved", "paid", "shipped"])
    assert "on_wait" not in caplog.text


@pytest.mark.parametrize("place", PLACES)
async def test_a_hook_that_has_not_chosen_gets_the_exception_and_one_warning(node, place, caplog, tmp_path):
    def watching(name):
        @contextmanager
        def hook(_work):
            try:
                yield
            except BaseException as error:
                (tmp_path / name).write_text(str(isinstance(error, Exception)))
                raise

        hook.__qualname__ = name
        return hook

    def script():
        yield current_job().sleep("long", 3_600)

    hooks.around(watching("undecided"))
    hooks.around(hooks.around(watching("decided")), on_wait="raise")
    hooks.around(lambda _work: None)
    node.jobs.work(function := make_job(place, script, **{"recycle_after": 1} if place == "process" else {}))
    for handle in await node.jobs.enqueue_many(function, [()] * 3):
        async for info in handle.watch():
            if info.state == "scheduled":
                break
    assert [(tmp_path / name).read_text() for name in ("undecided", "decided")] == ["False"] * 2
    [warning] = [message for message in caplog.messages if "on_wait" in message]
    assert f"{__name__}.undecided" in warning


@pytest.mark.parametrize("place", PLACES)
async def test_a_commit_that_fails_at_a_wait_fails_the_attempt(node, place):
    @contextmanager
    def hook(_work):
        yield
        raise OSError("cannot commit")

    def script():
        yield current_job().sleep("long", 3_600)

    hooks.around(hook, kinds=["job"], on_wait="return")
    info = await finished(node, make_job(place, script, retries=1))
    assert (info.state, info.attempts, info.error) == ("failed", 2, "OSError: cannot commit")


@pytest.mark.parametrize("place", PLACES)
async def test_a_job_that_is_handed_back_between_steps_leaves_its_hooks_as_a_wait_does(ledger, place, tmp_path):
    def slow_insert(name):
        insert(name)
        (tmp_path / "begun").touch()
        threading.Event().wait(0.1)

    def script():
        for number in range(200):
            yield current_job().step(f"entry {number}", slow_insert, str(number))

    hooks.around(ledger[0], kinds=["job"], on_wait="return")
    async with Node("worker@127.0.0.1:0", cookie="c" * 32, database=f"sqlite:///{tmp_path}/jobs.db") as node:
        node.jobs.work(function := make_job(place, script))
        await node.jobs.enqueue(function)
        await eventually((tmp_path / "begun").exists)
    assert 0 < len(ledger[1]()) < 200


def test_an_unknown_choice_is_refused():
    with pytest.raises(ConfigError, match="on_wait"):
        hooks.around(print, on_wait=True)


# -- threads


def in_pool(wrap=lambda function: function):
    with ThreadPoolExecutor(2) as pool:
        return {call.result() for call in [pool.submit(wrap(lambda: current_job().id)) for _ in range(4)]}


@pytest.mark.parametrize("place", PLACES)
async def test_a_thread_of_a_job_has_the_job_or_gets_no_id_and_no_steps(node, place):
    def script():
        assert in_pool(lambda function: partial(contextvars.copy_context().run, function)) == {current_job().id}
        with pytest.raises(UsageError, match="copy_context"):
            in_pool()
        with ThreadPoolExecutor() as pool:
            assert isinstance(pool.submit(lambda: current_job().step("pay", int)).exception(), UsageError)
            assert pool.submit(lambda: current_job(warn=False).id).result() == ""
            assert pool.submit(lambda: current_job().progress(1)).exception() is None
        yield asyncio.sleep(0) if place == "loop" else None

    assert (await finished(node, make_job(place, script))).state == "done"


async def test_a_thread_that_outlives_its_job_gets_no_id_and_a_direct_call_does(node):
    started, release = asyncio.Event(), asyncio.Event()

    @job
    async def task():
        late.submit(int)
        started.set()
        await release.wait()

    with ThreadPoolExecutor(1) as late:
        node.jobs.work(task)
        handle = await node.jobs.enqueue(task)
        await started.wait()
        assert (current_job().attempt, current_job().id) == (0, "")
        release.set()
        await handle.result(WAIT)
        await node.aclose()
        assert in_pool() == {""}
        assert isinstance(late.submit(lambda: current_job().id).exception(), UsageError)


async def test_a_thread_beside_a_worker_gets_no_id_even_while_no_job_runs(node):
    @job
    async def task():
        pass

    assert in_pool() == {""}
    assert (await finished(node, task)).state == "done"
    with pytest.raises(UsageError, match="warn=False"):
        in_pool()


def test_an_adapter_that_cannot_report_a_failure_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(hooks, "FAILING", {lambda _work, _error: 1 / 0})
    with hooks.failing(hooks.Work("job", "plain"), KeyError()):
        pass
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError]
