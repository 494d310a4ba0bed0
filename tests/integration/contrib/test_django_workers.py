"""``manage.py clusterkit_worker`` as real processes. With Django 6 they run tasks and jobs, and before that only jobs."""

import asyncio
import json
import os
import re
import shutil
import signal
import sys
from contextlib import suppress
from itertools import count, cycle
from pathlib import Path
from subprocess import STDOUT
from urllib.parse import urlsplit

import django
import httpx
import psutil
import pytest
from websockets.asyncio.client import connect as open_websocket

from clusterkit import JobFailed, connect
from tests.integration.support.web_servers import TIMEOUT, serve
from tests.support.nodes import eventually
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import database_name, run_postgres

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group")]

ORDINARY = ["in_thread", "on_loop", "in_process", "plain_task", "async_task"]
DOOMED = ["hung_job", "crashing_job", "hung_task", "crashing_task"]
NEW_VERSION = """

@task
def added_later(number):
    return ship(number)
"""


class Project:
    """A copy of the project, and its commands."""

    def __init__(self, folder):
        self.folder = folder
        self._numbers = count()

    async def start(self, *arguments):
        name = str(next(self._numbers))
        with (log := self.folder / f"{name}.log").open("w") as file:
            environment = os.environ | {"SHOP_WORKER": name}
            command = sys.executable, "manage.py", *arguments
            process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=file, stderr=STDOUT)
        process.name, process.output = name, log.read_text
        return process

    async def run(self, *arguments, code=0):
        process = await self.start(*arguments)
        assert await asyncio.wait_for(process.wait(), TIMEOUT) == code, process.output()
        return process.output()

    async def start_worker(self):
        worker = await self.start("clusterkit_worker", "--concurrency", "4")
        await until(lambda: "at a time" in worker.output())
        return worker

    async def holder(self, number, workers):
        """Return the worker that runs the job `held` for an order."""

        def holders():
            return [worker for worker in workers if (self.folder / f"held-{number}-by-{worker.name}").exists()]

        await until(holders)
        return holders()[0]

    def processes(self):
        """Return the processes that run in the project's folder, whoever their parent is by now."""
        found = psutil.process_iter(["cwd", "cmdline"])
        return [process for process in found if process.info["cwd"] == str(self.folder) and process.pid != os.getpid()]


async def until(condition):
    await eventually(condition, TIMEOUT)


@pytest.fixture
async def project(tmp_path, database, monkeypatch):
    project = Project(shutil.copytree(Path(__file__).with_name("shop_project"), tmp_path / "project"))
    monkeypatch.chdir(project.folder)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    monkeypatch.setenv("SHOP_DATABASE", json.dumps({"ENGINE": "django.db.backends.sqlite3", "NAME": "orders.db"}))
    monkeypatch.setenv("SHOP_QUEUE", database)
    yield project
    for process in project.processes():
        with suppress(psutil.Error):
            process.kill()
    for log in sorted(project.folder.glob("*.log")):
        print(log.name, log.read_text()[-3_000:])


async def test_the_task_back_end_passes_the_tests_of_a_project_without_touching_its_queue(project, tmp_path):
    await project.run("test", "shop.check_tasks")
    assert list(tmp_path.glob("shop.db*")) == []


async def test_tasks_are_unique_and_expire_and_key_functions_use_the_orm(project):
    await project.run("test", "shop.check_unique")


@pytest.mark.parametrize("processes", ["1", "2"])
async def test_the_test_runner_runs_jobs_when_they_are_enqueued(project, tmp_path, processes):
    runner = "--testrunner=clusterkit.testing.django_runner.JobsRunner"
    await project.run("test", "shop.check_eager", runner, "--parallel", processes)
    assert list(tmp_path.glob("shop.db*")) == []


async def test_the_files_of_the_guide_make_a_project_that_works(project):
    Path("shop/tasks.py").unlink()
    Path("shop/urls.py").write_text("urlpatterns = []")
    for block in blocks_of(ROOT / "docs/guides/django-tasks.md"):
        if block.kind == "python":
            with Path(block.text.split()[1]).open("a") as file:  # each begins with its path in a comment
                file.write(block.text)
    assert "Ran 1 test" in await project.run("test", "shop.tests")
    await project.run("migrate", "--run-syncdb")
    await project.run("shell", "-c", "from shop import orders, tasks; orders.place_order(); tasks.count_soon()")
    output = await project.run("clusterkit_worker", "--burst")
    assert re.search(
        "schedule count_orders.* done +django:default:default \\w+ shop.tasks.send_receipt", output, re.DOTALL
    )


async def test_the_files_of_the_page_for_celery_users_make_a_project_that_works(project):
    Path("shop/tasks.py").unlink()
    Path("shop/urls.py").write_text("urlpatterns = []")
    Path("shop/apps.py").write_text(
        "from django.apps import AppConfig as Base\n"
        "class Shop(Base):\n    name = 'shop'\n    def ready(self):\n        import shop.signals\n"
    )
    logged = "{'version': 1, 'handlers': {'h': {'class': 'logging.StreamHandler'}}, 'loggers': {'shop': {'handlers': ['h'], 'level': 1}}}"
    with Path("shop/settings.py").open("a") as file:
        file.write(f"del TASKS\nBASE_DIR = os.getcwd()\nINSTALLED_APPS = ['shop']\nLOGGING = {logged}\n")
        file.write(
            "ADMINS = [('', 'admin@example.com')]\n" if django.VERSION < (6,) else "ADMINS = ['admin@example.com']\n"
        )
        file.write("EMAIL_BACKEND = 'django.core.mail.backends.console.EmailBackend'\n")
    for block in blocks_of(ROOT / "docs/start/celery.md"):
        if block.text.startswith("# shop/"):
            with Path(block.text.split()[1]).open("a") as file:
                file.write(block.text)
    assert "Ran 3 tests" in await project.run("test", "shop.tests")
    assert not Path("jobs.db").exists()
    await project.run("migrate", "--run-syncdb")
    imports = "from shop import orders, tasks; from clusterkit.contrib.django import get_node"
    enqueue = "orders.place_order(); tasks.export.delay(7); get_node().jobs.enqueue(tasks.consume, [1, 2])"
    await project.run("shell", "-c", f"{imports}; {enqueue}")
    output = await project.run("clusterkit_worker", "--burst", "--concurrency", "4")
    assert re.search("done +index.* done +consume", output, re.DOTALL)
    assert re.search("schedule shop.tasks.count_orders.*starting shop.tasks.send_receipt", output, re.DOTALL)
    assert re.search("done +shop.tasks.send_receipt", output)
    assert re.search(r"shop.tasks.export has failed.*\[7\].*DoesNotExist", output, re.DOTALL)


async def test_the_chat_example_sends_a_reminder(project, database, monkeypatch):
    shutil.copytree(ROOT / "examples" / "django_chat", project.folder, dirs_exist_ok=True)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "chat.settings")
    monkeypatch.setenv("CLUSTERKIT_DATABASE", database)
    worker = await project.start_worker()
    async with (
        serve("uvicorn", "--port", "0", "--lifespan", "off", "chat.asgi:application") as server,
        open_websocket(f"ws://127.0.0.1:{server.port}/rooms/lobby", origin="http://127.0.0.1", proxy=None) as socket,
        asyncio.timeout(TIMEOUT),
    ):
        await socket.recv()
        await socket.send(json.dumps("/remind 1 tea is ready"))
        await socket.recv()
        assert json.loads(await socket.recv()) == {"name": "reminder", "text": "tea is ready"}
    worker.terminate()
    assert await worker.wait() == 0


async def test_the_command_runs_what_is_selected_and_exits_when_the_queue_is_empty(project):
    await project.run("migrate", "--run-syncdb")
    await project.run("shell", "-c", f"from shop.urls import enqueue; list(map(enqueue, {ORDINARY}))")
    selection = ["--only", "on_loop", "--queue", "mail"]
    selected = {"on_loop", "django:default:mail"}
    others = {"in_thread", "in_process", "django:default:default"}
    for options, expected in ((selection, selected), ([], others)):
        lines = [line.split() for line in (await project.run("clusterkit_worker", "--burst", *options)).splitlines()]
        assert {words[2] for words in lines if words[1:2] == ["done"]} == expected


@pytest.mark.parametrize("option", ["--queue=nonsense", "--concurrency=-7"])
async def test_the_command_names_a_wrong_option(project, option):
    [line] = (await project.run("clusterkit_worker", option, code=1)).splitlines()
    assert option.partition("=")[2] in line


@pytest.mark.timeout(600)
async def test_a_site_works_through_a_database_restart_a_deploy_bad_jobs_and_kill_9(project, monkeypatch):
    with run_postgres() as postgres:
        own, queue = urlsplit(postgres.new_database()), postgres.new_database()
        settings = {"NAME": own.path[1:], "USER": own.username, "PASSWORD": own.password, "HOST": own.hostname}
        settings |= {"ENGINE": "django.db.backends.postgresql", "PORT": own.port, "CONN_MAX_AGE": 600}
        monkeypatch.setenv("SHOP_DATABASE", json.dumps(settings))
        monkeypatch.setenv("SHOP_QUEUE", queue)
        await project.run("migrate", "--run-syncdb")
        workers = list(await asyncio.gather(project.start_worker(), project.start_worker()))
        gunicorn = ("gunicorn", "--bind", "127.0.0.1:0", "--workers", "2", "--timeout", "120")
        async with (
            serve(*gunicorn, "django.core.wsgi:get_wsgi_application()") as server,
            httpx.AsyncClient(base_url=server.url, trust_env=False, timeout=TIMEOUT) as http,
        ):
            accepted = {}  # the id of the job by the number of its order

            async def order(name):
                """Ask until the site has accepted an order. It refuses while PostgreSQL is down."""
                async with asyncio.timeout(TIMEOUT):
                    while True:
                        with suppress(httpx.HTTPError):
                            number, accepted[number] = (await http.get(name)).raise_for_status().text.split()
                            return number
                        await asyncio.sleep(0.05)

            async def keep_ordering():
                for name in cycle(ORDINARY):
                    await order(name)
                    await asyncio.sleep(0.05)

            async def more_orders():
                wanted = len(accepted) + 3 * len(ORDINARY)
                await until(lambda: len(accepted) >= wanted)

            async with asyncio.TaskGroup() as group:
                ordering = group.create_task(keep_ordering())
                await more_orders()
                doomed = {name: accepted.pop(await order(name)) for name in DOOMED}

                await asyncio.to_thread(postgres.stop)
                await asyncio.to_thread(postgres.start)
                await more_orders()

                # A deploy: the site gets the new code first, and each worker finishes its jobs before it is replaced.
                with Path("shop/tasks.py").open("a") as file:
                    file.write(NEW_VERSION)
                os.kill(server._process.pid, signal.SIGHUP)
                new = await order("added_later")
                drained = await order("held")
                busy = await project.holder(drained, workers)
                for old in sorted(workers, key=lambda worker: worker is not busy):
                    old.terminate()
                    await until(lambda old=old: "stopping" in old.output())
                    Path(f"release-{drained}").touch()
                    assert await old.wait() == 0
                    workers[workers.index(old)] = await project.start_worker()
                await more_orders()

                interrupted = await order("held")
                workers.remove(killed := await project.holder(interrupted, workers))
                killed.kill()
                await killed.wait()
                await project.holder(interrupted, workers)
                Path(f"release-{interrupted}").touch()
                await more_orders()
                ordering.cancel()

            async with connect("shop", database=queue) as client:
                results = {number: await client.jobs.handle(job).result(TIMEOUT) for number, job in accepted.items()}
                assert (results[drained], results[interrupted]) == (1, 2)  # the numbers of their last attempts
                assert (await client.jobs.handle(accepted[new]).info()).attempts == 1
                for name, job in doomed.items():
                    with pytest.raises(JobFailed, match="TimeoutError" if "hung" in name else "ProcessDied"):
                        await client.jobs.handle(job).result(TIMEOUT)
            shipped = postgres.sql("SELECT id FROM shop_order WHERE shipped", database_name(own.geturl()))
            assert accepted.keys() <= set(shipped.split())
            workers[0].terminate()
            assert await workers[0].wait() == 0
            assert (await server.stop())[0] == 0
        await until(lambda: not project.processes())


FRESH_TASK = """

@task(backend="fresh")
def look():
    return [Order.objects.count(), "clusterkit_worker" in str(sys.modules)]
"""


async def test_a_task_runs_in_a_fresh_interpreter_with_django_set_up(project, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_WATCHDOG", "none")  # its warnings of a busy machine would be in the output
    with Path("shop/settings.py").open("a") as file:
        file.write('TASKS["fresh"] = {"BACKEND": BACKEND, "OPTIONS": {**GROUP, "process": "spawn"}}\n')
    with Path("shop/tasks.py").open("a") as file:
        file.write(f"import sys{FRESH_TASK}")
    await project.run("migrate", "--run-syncdb")
    shell = "shell", "--no-imports", "-c"
    result_id = (await project.run(*shell, "from shop.tasks import look; print(look.enqueue().id)")).strip()
    await project.run("clusterkit_worker", "--burst")
    read = f"from shop.tasks import look; print(look.get_result({result_id!r}).return_value)"
    assert (await project.run(*shell, read)).strip() == "[0, False]"
