"""What is particular to the adapter for Celery's tasks. `test_celery_parity` has the behaviour that both share."""

import ast
import asyncio
import copy
import inspect
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from unittest import mock
from uuid import UUID
from weakref import WeakValueDictionary

import pytest

import clusterkit
from clusterkit import ConfigError, FailJob, JobFailed, MessageTooLarge, RetryJob, UsageError, cron, job, sync, web
from clusterkit.contrib import celery
from clusterkit.contrib.celery import AsyncResult, MaxRetriesExceededError, Retry, Task, shared_task
from clusterkit.contrib.celery.exceptions import TaskRevokedError
from clusterkit.contrib.celery.failures import add_note, original_of
from clusterkit.contrib.celery.retrying import backoff
from clusterkit.contrib.celery.values import storable
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.testing import IsolatedJobs

WAIT = 60.0
ORDER = UUID(int=7)


@shared_task
def echo(value):
    return value


@pytest.fixture(autouse=True)
def _alone(monkeypatch):
    """Hide the Django settings and the nodes that other tests of this process have left."""
    monkeypatch.setattr("clusterkit.contrib.celery.nodes.has_django", lambda: False)
    monkeypatch.setattr("clusterkit.contrib.celery.task.has_django", lambda: False)
    monkeypatch.setattr("clusterkit.sync.cluster._nodes", WeakValueDictionary())


@pytest.fixture
def node(group, database):
    with sync.Node(group, database=database) as node:
        yield node


# -- where tasks are enqueued


def test_a_task_needs_exactly_one_group(group, database):
    with pytest.raises(ConfigError, match="sync.Node"):
        echo.delay(1)
    with sync.Node(group, database=database) as node, sync.Node(group):
        other = sync.Node("other")
        with pytest.raises(ConfigError, match=f"{group}.*other"):
            echo.delay(1)
        other.close()
        result = echo.delay(1)
        assert node.jobs.handle(result.id).info().args == [1]


@pytest.mark.parametrize("process", [False, True], ids=["thread", "process"])
@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
@pytest.mark.quick
async def test_a_job_enqueues_tasks_with_its_own_node(start_node, process, is_async):
    def plain():
        return [echo.delay(number).id for number in range(3)]

    async def on_loop():
        return plain()

    parent = job(name="parent", process=process, retries=0)(on_loop if is_async else plain)
    node = await start_node("worker")
    node.jobs.work(parent)
    ids = await (await node.jobs.enqueue(parent)).result(WAIT)
    stored = [await node.jobs.handle(task_id).info() for task_id in ids]  # before the parent has ended
    assert [info.args for info in sorted(stored, key=lambda info: info.enqueued_at)] == [[0], [1], [2]]


def test_an_async_job_fails_if_its_task_cannot_be_stored(node, caplog):
    @job(retries=0)
    async def parent():
        echo.delay("x" * 5_000_000)

    node.jobs.work(parent)
    with pytest.raises(JobFailed, match=MessageTooLarge.__name__):
        node.jobs.enqueue(parent).result(WAIT)


def test_an_async_task_retries_and_waits_for_another_in_a_thread(node):
    @shared_task(bind=True)
    async def parent(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        result = echo.delay(ORDER)
        with pytest.raises(UsageError, match="to_thread"):
            result.get()
        return [await asyncio.to_thread(result.get, WAIT), self.request.retries]

    node.jobs.work(parent, echo)
    assert parent.delay().get(WAIT) == [ORDER, 1]


def test_another_event_loop_waits_for_the_node(node):
    async def view():
        return echo.delay(ORDER).get(WAIT)

    node.jobs.work(echo)
    assert asyncio.run(view()) == ORDER


async def test_the_loop_of_a_web_application_is_told_to_use_a_thread(group, database):
    node = sync.Node(group)
    async with web.lifespan(group, database=database)(mock.Mock()):
        with pytest.raises(UsageError, match="to_thread"):
            echo.delay(1)
        result = await asyncio.to_thread(echo.delay, 1)
        assert (await asyncio.to_thread(node.jobs.handle(result.id).info)).args == [1]
    await asyncio.to_thread(node.close)


def test_threads_next_to_a_running_job_get_no_warning(node, caplog):
    @shared_task
    def parent():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(lambda: [echo(1), echo.delay(2).get(WAIT)]).result()

    node.jobs.work(parent, echo)
    assert parent.delay().get(WAIT) == [1, 2]
    assert "stand-in" not in caplog.text


@pytest.mark.slow
def test_any_thread_of_the_worker_command_enqueues_with_its_node(node, group, database, tmp_path):
    (tmp_path / "tasks.py").write_text(
        "from concurrent.futures import ThreadPoolExecutor\n"
        "from clusterkit.contrib.celery import shared_task\n"
        "@shared_task\n"
        "def count_down(number):\n"
        "    with ThreadPoolExecutor(1) as pool:\n"
        "        return number and pool.submit(count_down.delay, number - 1).result().id\n"
    )
    first = AsyncResult(node.jobs.enqueue("tasks.count_down", 1).id)
    arguments = ["jobs", "work", "tasks", "--burst", "--group", group, "--database", database]
    subprocess.run([sys.executable, "-m", "clusterkit", *arguments], cwd=tmp_path, check=True, timeout=2 * WAIT)
    assert AsyncResult(first.get(WAIT)).get(WAIT) == 0


def test_delay_on_commit_needs_django():
    with pytest.raises(UsageError, match="connection="):
        echo.delay_on_commit(1)


# -- tasks as jobs


def test_the_queue_schedules_and_parent_jobs_take_tasks(node):
    seen = threading.Event()

    @cron(every=1, args=[ORDER])
    @shared_task(bind=True)
    def tick(self, order):
        if self.request.id and order == ORDER:
            seen.set()

    @job
    def parent():
        return str(clusterkit.current_job().blocking.call("child", echo, Decimal("1.10")) * 2)

    node.jobs.work(tick, echo, parent)
    assert node.jobs.enqueue(echo, ORDER).result(WAIT) == ORDER
    assert node.jobs.enqueue(parent).result(WAIT) == "2.20"
    assert node.jobs.handle(echo.delay(ORDER).id).info().args == [str(ORDER)]
    assert seen.wait(WAIT)


def test_the_test_queue_needs_no_node():
    @shared_task(autoretry_for=(KeyError,), time_limit=60, queue="mail")
    def flaky(order):
        runs.append(order)
        return {2: "done"}[len(runs)]

    runs = []
    with IsolatedJobs() as queue:
        result = flaky.apply_async([ORDER], countdown=60)
        [info] = queue.enqueued(flaky)
        assert (info.id, info.state, info.queue, result.state) == (result.id, "scheduled", "mail", "PENDING")
        queue.run(delayed=True)
        assert (result.get(0), runs) == ("done", [ORDER, ORDER])


def test_an_eager_task_raises_its_exception_and_may_enqueue_itself():
    @shared_task(bind=True)
    def count_down(self, number):
        ids.append(self.request.id)
        return 1 / number and count_down.delay(number - 1).id

    ids = []
    with IsolatedJobs(eager=True), pytest.raises(ZeroDivisionError):
        count_down.delay(2)
    assert len({*ids} - {None}) == 3


def test_a_direct_call_inside_the_task_itself_is_not_an_attempt():
    @shared_task(bind=True, ignore_result=True)
    def outer(self, depth):
        seen.append((self.request.id, outer(depth - 1) if depth else None, self.request.id))
        return {depth}

    seen = []
    with IsolatedJobs(eager=True):
        outer.apply_async([1], task_id="a")
    assert seen == [(None, None, None), ("a", {0}, "a")]


def test_a_task_that_ignores_its_result_keeps_its_arguments(node):
    node.jobs.work(echo)
    info = [*node.jobs.handle(echo.apply_async([2], ignore_result=True).id).watch()][-1]
    assert (info.state, info.args, info.result) == ("done", [2], None)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("expires", [600, timedelta(minutes=10), "a datetime", "ISO text"])
def test_a_retry_does_not_start_after_the_task_has_expired(node, monkeypatch, expires, is_late):
    @shared_task(bind=True)
    def send_code(self):
        if not self.request.retries:
            monkeypatch.setattr("clusterkit.contrib.celery.calls.time", lambda: now.timestamp() + 550 + 100 * is_late)
            raise self.retry(countdown=0)
        return "sent"

    now = datetime.now(UTC)
    deadline = now + timedelta(minutes=10)
    expires = {"a datetime": deadline, "ISO text": deadline.isoformat()}.get(expires, expires)
    node.jobs.work(send_code)
    outcome = send_code.apply_async(expires=expires).get(WAIT, propagate=False)
    assert isinstance(outcome, TaskRevokedError) if is_late else outcome == "sent"


@pytest.mark.stored
def test_the_stored_header_with_a_deadline_is_read():
    @shared_task(bind=True)
    def send_code(self):
        raise self.retry(countdown=0)

    with IsolatedJobs(eager=True), pytest.raises(TaskRevokedError):
        sync.Node("shop").jobs.submit(send_code, id="a", headers={"celery.expires a": "1700000000.5"})


def test_the_id_of_a_waiting_task_enqueues_nothing():
    with IsolatedJobs() as queue:
        echo.apply_async([1], task_id=ORDER)
        echo.apply_async([2], task_id=ORDER)
        assert [(info.id, info.args) for info in queue.enqueued()] == [(str(ORDER), [1])]


@pytest.mark.parametrize(
    ("options", "retry", "seconds"),
    [({}, {}, 180), ({"default_retry_delay": 7}, {}, 7), ({"retry_backoff": 5}, {}, 180), ({}, {"countdown": 40}, 40)],
)
def test_the_delay_of_a_retry(options, retry, seconds):
    @shared_task(bind=True, **options)
    def task(self):
        return None if self.request.retries else delays.append(self.retry(throw=False, **retry).delay)

    delays = []
    with IsolatedJobs(eager=True):
        task.delay()
    assert delays == [seconds]


def test_the_backoff_has_full_jitter_and_doubles_up_to_ten_minutes():
    assert {backoff(True, 2) for _ in range(500)} == {0, 1, 2, 3, 4}
    with mock.patch("random.randint", max):
        assert [backoff(3, retries) for retries in (0, 1, 2, 8, 10**9)] == [3, 6, 12, 600, 600]
        assert backoff(0.1, 1) == 2


@pytest.mark.parametrize(
    ("error", "last", "attempts"),
    [(RetryJob(0), MaxRetriesExceededError, 3), (Retry(), MaxRetriesExceededError, 3), (FailJob("no"), FailJob, 1)],
)
def test_the_exceptions_of_jobs_keep_to_max_retries(error, last, attempts):
    @shared_task(autoretry_for=(Exception,), max_retries=2)
    def task():
        raise error

    with IsolatedJobs(eager=True, propagate=False) as queue:
        assert type(task.delay().get(propagate=False)) is last
        assert queue.enqueued()[0].attempts == attempts


def test_a_task_can_be_copied_and_inspected():
    assert pickle.loads(pickle.dumps(echo)) is copy.deepcopy(echo) is echo
    assert pickle.loads(pickle.dumps(AsyncResult("a"))) == "a"
    assert str(inspect.signature(echo)) == "(value)"
    with mock.patch(f"{__name__}.echo", autospec=True):
        echo.delay(1)
        echo.delay.assert_called_once_with(1)


# -- failures


class Picky(Exception):
    def __init__(self, *, code):
        super().__init__(f"code {code}")


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (Picky(code=7), JobFailed, "Picky: code 7"),
        (type("Unknown", (Exception,), {})("gone"), JobFailed, "Unknown: gone"),
        (ValueError("é" * 100_000), ValueError, "ééé"),
        (ValueError({1}, ORDER), ValueError, r"\{1\}.*UUID"),
        (ValueError('x\nFor AsyncResult.get: builtins KeyError ["a"]'), ValueError, "KeyError"),
    ],
    ids=["other arguments", "unknown class", "long", "not JSON", "forged"],
)
def test_get_raises_the_exception_of_the_task_or_job_failed(error, kind, text):
    @shared_task
    def task():
        raise error

    with IsolatedJobs(eager=True, propagate=False), pytest.raises(kind, match=text):
        task.delay().get()


@pytest.mark.parametrize("note", ['builtins print ["a"]', "builtins SystemExit [1]", "this Error []", "x"])
def test_a_note_builds_only_exceptions_of_imported_modules(note):
    failure = JobFailed("", error=f"{[*note.split(), ''][1]}: a", traceback=f"For AsyncResult.get: {note}\n")
    assert original_of(failure) is failure


def test_a_note_omits_the_arguments_that_the_text_of_the_exception_omits():
    with pytest.raises(UnicodeEncodeError) as caught:
        "hunter2\xe4".encode("ascii")
    add_note(caught.value)
    [note] = caught.value.__notes__
    assert "hunter2" not in note
    assert type(original_of(JobFailed("", error="UnicodeEncodeError: ...", traceback=note))) is UnicodeEncodeError


@pytest.mark.stored
def test_the_stored_samples_of_the_adapter_are_read():
    late = datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=1)))
    values = [ORDER, late, {"a": [Decimal("1.10"), b"\xff", 2**70, "\ud800", late.date(), late.time(), ORDER]}]
    stored = (
        b"\xc8\x01\x02\x02\x92\xb1clusterkit.Tagged\x94\xa4list\x92\xa4uuid\xd9$00000000-0000-0000-0000-000000000007"
        b"\x92\xa8datetime\xb92030-01-02T00:00:00+01:00\x81\xa1a\x98\xa4list\x92\xa7decimal\xa41.10\x92\xa5bytes\xa2ff"
        b'\x92\xa4json\xb61180591620717411303424\x92\xa4json\xa8"\\ud800"\x92\xa4date\xaa2030-01-02'
        b"\x92\xa4time\xa800:00:00\x92\xa4uuid\xd9$00000000-0000-0000-0000-000000000007"
    )
    assert repr(job_type(echo).unpack_result(stored)) == repr(values)
    assert job_type(echo).pack_result(storable(values, "")) == stored
    note = 'For AsyncResult.get: builtins KeyError [["datetime", "2030-01-02T00:00:00+00:00"]]\n'
    error = original_of(JobFailed("", error="KeyError: ...", traceback=f"Traceback\n{note}"))
    assert (type(error), error.args) == (KeyError, (datetime(2030, 1, 2, tzinfo=UTC),))


# -- refusals


@pytest.mark.parametrize(
    ("code", "kind", "advice"),
    [
        ("from clusterkit.contrib.celery import Celery", ImportError, "@shared_task"),
        ("from clusterkit.contrib.celery import chord", ImportError, "parent job"),
        ("from clusterkit.contrib.celery.signals import task_prerun", ImportError, "hooks.around"),
        ("from clusterkit.contrib.celery.schedules import crontab", ImportError, "@cron"),
        ("from clusterkit.contrib.celery.exceptions import Ignore", ImportError, "FailJob"),
        ("from clusterkit.contrib.celery.result import GroupResult", ImportError, "parent job"),
        ("shared_task(rate_limit='1/s')", TypeError, r"@job\(rate_limit"),
        ("shared_task(priority=1, reject_on_worker_lost=True)", TypeError, "for priority, .*for reject.*task fails"),
        ("shared_task(base=object)", TypeError, "subclass of clusterkit"),
        ("shared_task(base=type('Base', (Task,), {'rate_limit': '1/s'}))", TypeError, r"@job\(rate_limit"),
        ("shared_task(retry_kwargs={'max_retry': 1})(lambda: 1)", TypeError, "max_retry=.*max_retries"),
        ("shared_task(retry_kwargs=5)(lambda: 1)", ConfigError, "retry_kwargs is 5"),
        ("shared_task(acks_late='False')(lambda: 1)", ConfigError, "acks_late is 'False'"),
        ("shared_task(max_retry=1)", TypeError, "max_retry=.*max_retries"),
        ("type('Alone', (Task,), {})().delay()", AttributeError, "base="),
        ("echo.apply_async([1], priority=1)", TypeError, "submit"),
        ("echo.apply_async([1], link=echo)", TypeError, "parent job"),
        ("echo.retry(kwargs={})", TypeError, "apply_async"),
        ("echo.retry([1])", TypeError, "args=.*apply_async"),
        ("echo.push_request(retries=1)", AttributeError, "patch.object"),
        ("echo.s(1)", AttributeError, "parent job"),
        ("echo.apply([1], link=echo)", TypeError, "link="),
        ("echo.update_state('other')", UsageError, "its own state"),
        ("echo.request.hostname", AttributeError, "info"),
        ("AsyncResult('a').revoke()", AttributeError, "cancel"),
        ("AsyncResult('a').get(interval=1)", TypeError, "timeout="),
        ("AsyncResult(None)", TypeError, "string"),
        ("echo.apply_async([1], eta=5)", TypeError, "eta is 5"),
        ("echo.apply_async([1], countdown='5')", TypeError, "countdown is '5'"),
        ("echo.delay({'a': [object()]})", TypeError, r"args\[0\]\['a'\]\[0\].*primary key"),
        ("shared_task('name')", ConfigError, "keywords"),
        ("shared_task(echo)", ConfigError, "for a function"),
        ("shared_task(lambda: (yield))", ConfigError, "generator"),
        ("shared_task(bind=True)(lambda: 1)", ConfigError, "first parameter"),
        ("shared_task(autoretry_for=OSError)(lambda: 1)", ConfigError, r"\(OSError,\)"),
        ("shared_task(max_retries=-1)(lambda: 1)", ConfigError, "max_retries is -1"),
        ("shared_task(time_limit=1, soft_time_limit=2)(lambda: 1)", ConfigError, "soft_time_limit"),
    ],
)
def test_anything_else_raises_at_once_and_names_what_to_use(code, kind, advice):
    with pytest.raises(kind, match=advice):
        exec(code, {"shared_task": shared_task, "Task": Task, "AsyncResult": AsyncResult, "echo": echo})


@pytest.mark.parametrize("is_automatic", [False, True], ids=["retry", "autoretry_for"])
@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("self.retry(args=[2])", TypeError),
        ("self.replace()", AttributeError),
        ("from clusterkit.contrib.celery import group", ImportError),
    ],
)
def test_a_refusal_is_not_retried(code, kind, is_automatic):
    @shared_task(bind=True, autoretry_for=(Exception,))
    def task(self):
        try:
            exec(code, {"self": self})
        except Exception as error:
            if is_automatic:
                raise
            self.retry(exc=error)

    with IsolatedJobs(eager=True, propagate=False) as queue:
        with pytest.raises(kind, match="does not have"):
            task.delay().get()
        assert queue.enqueued()[0].attempts == 1


def test_a_patched_retry_of_an_eager_task_is_called_once():
    @shared_task(bind=True)
    def task(self):
        self.retry(countdown=5)

    with IsolatedJobs(eager=True), mock.patch.object(task, "retry", side_effect=Retry()) as retry, pytest.raises(Retry):
        task.delay()
    retry.assert_called_once_with(countdown=5)


def test_a_task_that_assigns_its_retries_is_still_retried():
    @shared_task(bind=True)
    def task(self):
        seen.append(self.request.retries)
        self.request.retries = 0
        return self.retry() if len(seen) < 6 else "done"

    seen = []
    with IsolatedJobs(eager=True):
        assert task.delay().get() == "done"


def test_the_adapter_imports_only_public_names_and_not_celery():
    for path in Path(celery.__file__).parent.rglob("*.py"):
        for statement in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(statement, ast.Import | ast.ImportFrom):
                names = [alias.name for alias in statement.names]
                for module in [statement.module] if isinstance(statement, ast.ImportFrom) else names:
                    if module in [
                        f"clusterkit.{package}" for package in ("errors", "jobs", "sync", "core.values.codecs.objects")
                    ]:
                        assert {*names} <= {*clusterkit.__all__, *sync.__all__, "RunningJob"}
                    elif not module.startswith(celery.__name__):
                        assert module.partition(".")[0] not in ("clusterkit", "celery", "kombu"), path


def test_a_retry_gets_the_original_arguments_and_says_so_if_they_were_changed(node, caplog):
    seen = []

    @shared_task(bind=True)
    def notify(self, recipients, pops):
        seen.append((list(recipients), self.request.called_directly))
        if pops:
            recipients.pop()
        if not self.request.retries:
            raise self.retry(countdown=0)

    node.jobs.work(notify)
    notify.delay(["ada", "bob"], pops=False).get(WAIT)
    assert "changed its arguments" not in caplog.text
    notify.delay(["ada", "bob"], pops=True).get(WAIT)
    assert caplog.text.count("changed its arguments") == 1
    assert seen == [(["ada", "bob"], False)] * 4
    assert notify.request.called_directly


def test_a_stored_traceback_begins_at_the_function():
    with IsolatedJobs(eager=True, propagate=False) as queue:
        shared_task(lambda: 1 / 0).delay()
        assert queue.enqueued()[0].traceback.count('File "') == 1


def test_the_child_of_a_task_that_ignores_its_result_keeps_its_own():
    @shared_task
    def parent():
        seen.append(clusterkit.current_job().blocking.call("child", echo, 7))
        return object()

    seen = []
    with IsolatedJobs(eager=True):
        assert parent.apply_async(ignore_result=True).successful()
    assert seen == [7]


def test_a_later_patch_of_the_class_surrounds_each_call():
    original = Task.__call__
    with mock.patch.object(Task, "__call__", lambda task, value: [original(task, value)]), IsolatedJobs(eager=True):
        assert (echo(1), echo.delay(2).get()) == ([1], [2])


def read_elsewhere(group, database, results):
    """Return what a process without any task gets for each result, as its ``repr``."""
    program = (
        "import sys\n"
        "from clusterkit import sync\n"
        "from clusterkit.contrib.celery import AsyncResult\n"
        f"with sync.Node({group!r}, database={database!r}):\n"
        f"    for task_id in sys.argv[1:]: print(repr(AsyncResult(task_id).get({WAIT})))\n"
    )
    command = [sys.executable, "-c", program, *(result.id for result in results)]
    return subprocess.check_output(command, text=True, timeout=WAIT).splitlines()


def test_a_result_is_the_same_in_a_process_that_has_not_imported_its_task(node, group, database):
    values = [{"errors": [], "total": Decimal("9.50")}, ORDER, str(ORDER), Decimal(1), ["list", 7], 2**70, None]
    node.jobs.work(echo)
    assert read_elsewhere(group, database, map(echo.delay, values)) == list(map(repr, values))


@dataclass
class Report:
    rows: int


def test_the_result_of_a_plain_job_has_its_type_where_the_job_is_known_and_is_plain_elsewhere(node, group, database):
    @job
    def report() -> Report:
        return Report(3)

    @job
    def pair() -> tuple[int, int]:
        return 1, 2

    node.jobs.work(report, pair)
    handles = [node.jobs.enqueue(report), node.jobs.enqueue(pair)]
    assert [AsyncResult(handle.id).get(WAIT) for handle in handles] == [Report(3), (1, 2)]
    assert read_elsewhere(group, database, handles) == ["{'rows': 3}", "[1, 2]"]


def test_update_state_stores_an_exception_as_text(node):
    is_seen = threading.Event()

    @shared_task(bind=True)
    def load(self):
        self.update_state(state="FAILURE", meta=(error := ValueError("row 3")))
        is_seen.wait(WAIT)
        raise error

    node.jobs.work(load)
    result = load.delay()
    next(info for info in node.jobs.handle(result.id).watch() if info.progress or info.is_finished)
    seen = result.state, result.info
    is_seen.set()
    assert seen == ("FAILURE", "ValueError: row 3")
    with pytest.raises(ValueError, match="row 3"):
        result.get(WAIT)
