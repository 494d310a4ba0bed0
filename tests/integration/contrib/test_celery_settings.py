"""The settings for all tasks, and a Django project that follows "Coming from Celery" with real workers."""

import asyncio
import re
import shlex
from contextlib import suppress
from pathlib import Path

import pytest

from clusterkit import ConfigError, JobFailed, connect, sync
from clusterkit.contrib.celery import MaxRetriesExceededError, Task, configure, shared_task
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.testing import IsolatedJobs
from tests.integration.contrib.test_django_workers import project, until
from tests.integration.support.web_servers import TIMEOUT
from tests.support.pages import ROOT, blocks_of

__all__ = ["project"]

PAGE = ROOT / "docs/start/celery.md"
TASKS = """
import time
from pathlib import Path
from django.db import connection
from clusterkit import job
from clusterkit.contrib.celery import shared_task

def send(name):
    with open(name, "a") as file:
        file.write("x")
    while not Path(f"{name}.go").exists():
        time.sleep(0.02)

def was_connected():
    before = connection.connection is not None
    connection.ensure_connection()
    return before

once = shared_task(name="once")(send)
again = shared_task(name="again", acks_late=True)(send)
mail = shared_task(name="mail", queue="mail")(send)
in_task = shared_task(name="in_task")(was_connected)
in_job = job(name="in_job")(lambda: was_connected())
"""


@pytest.fixture(autouse=True)
def _unconfigured(monkeypatch):
    monkeypatch.setattr("clusterkit.contrib.celery.nodes.has_django", lambda: False)
    monkeypatch.setattr("clusterkit.contrib.celery.options._configured", {})


@pytest.fixture
async def site(project, group):
    settings = next(block.text for block in blocks_of(PAGE) if block.text.startswith("# shop/settings.py"))
    add_settings(f"del TASKS\nBASE_DIR = os.getcwd()\nINSTALLED_APPS = ['shop']\n{settings}")
    add_settings("DATABASES['default']['CONN_MAX_AGE'] = 600")
    Path("shop/tasks.py").write_text(TASKS)
    Path("shop/urls.py").write_text("urlpatterns = []")
    project.workers = []
    yield project
    for worker in project.workers:
        with suppress(ProcessLookupError):
            worker.kill()
        await worker.wait()


def add_settings(text):
    with Path("shop/settings.py").open("a") as file:
        print(text, file=file)


async def start_worker(site, *more):
    command = re.search(r"(?m)^python manage.py (clusterkit_worker.*)", PAGE.read_text(encoding="utf-8"))[1]
    worker = await site.start(*shlex.split(command, comments=True), *more)
    site.workers.append(worker)
    await until(lambda: "at a time" in worker.output())
    return worker


def test_the_decorator_comes_before_a_base_class_and_that_before_the_defaults():
    class Patient(Task):
        time_limit = 900
        acks_late = True

    def options(**given):
        found = job_type(shared_task(**given)(lambda: None)).options
        return found.timeout, found.soft_timeout, found.process, found.requeue, found.policy.keep

    assert options() == (None, 0, False, False, 86_400)
    configure(task_defaults={"time_limit": 300, "soft_time_limit": 60, "acks_late": False, "keep_result": 5})
    assert options() == options(time_limit=None) == (300, 60, True, False, 5)
    assert options(base=Patient) == (900, 60, True, True, 5)
    assert options(base=Patient, time_limit=30, keep_result=9) == (30, 0, True, True, 9)
    assert options(time_limit=0, soft_time_limit=0) == (None, 0, False, False, 5)
    configure(task_defaults={"base": Patient})
    assert (options()[0], options(base=Task)[0]) == (900, None)


def test_a_task_from_before_the_defaults_does_not_run_without_them(group):
    early = shared_task(lambda: None)
    configure(task_defaults={"acks_late": False})
    with pytest.raises(ConfigError, match="before task_defaults"):
        early.delay()
    with IsolatedJobs(eager=True), sync.Node(group) as node, pytest.raises(ConfigError, match="before task_defaults"):
        node.jobs.enqueue(early)  # as a schedule or another process does


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"always_eager": True}, "task_always_eager"),
        ({"task_always_eager": "False"}, "True or False"),
        ({"task_defaults": 300}, "dict"),
        ({"task_defaults": {"task_time_limit": 1}}, "task_time_limit.* time_limit"),
        ({"task_defaults": {"name": "all"}}, "name"),
    ],
)
def test_a_wrong_setting_is_named(given, named):
    with pytest.raises(ConfigError, match=named):
        configure(**given)


async def test_an_eager_task_may_be_async_and_does_not_retry_forever(caplog):
    @shared_task(bind=True, max_retries=None, on_failure=lambda self, *_: retries.append(self.request.retries))
    async def poll(self):
        await asyncio.sleep(0)
        raise self.retry()

    retries = []
    result = poll.apply(retries=998)
    assert (type(result.result), retries) == (MaxRetriesExceededError, [1_000])
    assert result.id in caplog.text


@pytest.mark.slow
async def test_a_deploy_finishes_a_task_and_a_kill_fails_it(site):
    old = await start_worker(site)
    async with connect("shop") as client:
        elsewhere = await client.jobs.submit("mail", ["elsewhere"], queue="mail")
        finished = await client.jobs.enqueue("once", "finished")
        await until(Path("finished").exists)
        old.terminate()
        await until(lambda: "or after 86,400 s" in old.output())
        new = await start_worker(site)
        lost, repeated = await client.jobs.enqueue("once", "lost"), await client.jobs.enqueue("again", "repeated")
        Path("finished.go").touch()
        assert await old.wait() == 0
    await until(lambda: all(Path(name).exists() and Path(name).read_text() for name in ("lost", "repeated")))
    new.kill()
    await start_worker(site)
    Path("repeated.go").touch()
    async with connect("shop") as client:
        with pytest.raises(JobFailed, match="WorkerLost"):
            await client.jobs.handle(lost.id).result(TIMEOUT)
        await client.jobs.handle(repeated.id).result(TIMEOUT)
        await client.jobs.handle(finished.id).result(TIMEOUT)
        assert (await client.jobs.handle(elsewhere.id).info()).state == "waiting"
    assert [Path(name).read_text() for name in ("finished", "lost", "repeated")] == ["x", "x", "xx"]


@pytest.mark.slow
async def test_only_a_task_on_a_worker_loses_its_connection(site):
    await start_worker(site, "--concurrency", "1")
    async with connect("shop") as client:

        async def were_connected(*names):
            return [await (await client.jobs.enqueue(name)).result(TIMEOUT) for name in names]

        assert not any(await were_connected(*["in_task"] * 4, "in_job"))
        assert any(await were_connected(*["in_job"] * 6))
        assert not any(await were_connected("in_task"))
    Path("calls.py").write_text(
        "from django.conf import settings\n"
        "from clusterkit.testing import IsolatedJobs\n"
        "from shop.tasks import in_task\n"
        "print(in_task(), in_task.apply().get())\n"
        "with IsolatedJobs(eager=True): print(in_task.delay().get())\n"
        "settings.CLUSTERKIT['task_always_eager'] = True\n"
        "print(in_task.delay().get(), in_task())\n"
    )
    assert "False True\nTrue\nTrue True" in await site.run("shell", "-c", "import calls")


@pytest.mark.slow
async def test_the_check_names_leftover_settings_without_failing(site):
    names = ["CELERYBEAT_SCHEDULE", "CELERY_ALWAYS_EAGER", "CELERY_TASK_TIME_LIMIT"]
    add_settings(f"{' = '.join(names)} = CELERY_TASK_SERIALIZER = SHOP_TIME_LIMIT = 1")
    output = await site.run("check", "--fail-level", "DEBUG")
    assert re.findall(r"I001\) (\w+)", output) == names
    Path("shop/tasks.py").write_text("raise SystemExit('these tasks are for Celery, and a check does not import them')")
    assert "no issues" in await site.run("check")


@pytest.mark.slow
async def test_the_check_names_applications_that_still_need_celery_without_failing(site):
    sources = {
        "mailer/tasks.py": "from celery import shared_task",
        "probes/tasks/disk.py": "import celery\n",
        "moved/tasks.py": "from celery import states\nfrom clusterkit.contrib.celery import shared_task",
        "native/tasks.py": "from celery.utils.log import get_task_logger\n# from celery import shared_task",
    }
    for name, text in sources.items():
        Path(name).parent.mkdir(parents=True)
        Path(name).write_text(text)
        Path(app := Path(name).parts[0], "__init__.py").touch()
        add_settings(f"INSTALLED_APPS += [{app!r}]")
    output = await site.run("check", "--fail-level", "DEBUG")
    assert re.findall(r"I002\) The tasks of (\w+)", output) == ["mailer", "probes"]
    for app in ("shop", "moved"):  # a project without the adapter has chosen Celery
        Path(app, "tasks.py").unlink()
    assert "no issues" in await site.run("check")
