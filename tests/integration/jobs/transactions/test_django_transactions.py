"""Jobs and tasks in Django's transactions, in a real project. With Django 6 its tests include the Tasks back end."""

import asyncio
import json
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from clusterkit import Node, job
from tests.integration.jobs.transactions.django_project import Project, django_settings
from tests.support import forked
from tests.support.nodes import QUICK, eventually
from tests.support.pages import ROOT, blocks_of

pytestmark = pytest.mark.slow

PRELUDE = """
import pathlib, time
from django.db import connection, transaction
from shop.tasks import *
"""
# Django does not report this commit, so only a worker can move the rows.
MANUAL = "transaction.set_autocommit(False)\n{}\ntransaction.commit()\n"


@job
async def unrelated() -> None:
    pass


async def status(queue):
    command = [sys.executable, "-m", "clusterkit", "--group", "shop", "status", "--slow-job", "0"]
    options = {"env": os.environ | {"CLUSTERKIT_DATABASE": queue}, "capture_output": True, "text": True, "timeout": 60}
    done = await asyncio.to_thread(forked.run, command, **options)
    assert done.stdout, done.stderr
    return " ".join(done.stdout.split())


async def test_the_tests_of_a_project_pass_and_the_migration_is_complete(tmp_path, url, postgres):
    postgres.sql("ALTER ROLE app CREATEDB")
    databases = {"default": django_settings(tmp_path / "site.db"), "other": django_settings(url)}
    async with Project(tmp_path, f"sqlite:///{tmp_path}/jobs.db", **databases) as project:
        await project.run("test", "shop.check_transactions")
        await project.run("makemigrations", "--check", "--dry-run", "clusterkit_outbox")
    assert not (tmp_path / "jobs.db").exists()


async def test_a_long_transaction_holds_up_nobody_even_if_the_dispatcher_has_no_django(tmp_path, url):
    queue = f"sqlite:///{tmp_path}/jobs.db"
    databases = {"default": django_settings(url), "other": django_settings(tmp_path / "never migrated.db")}
    program = """
with transaction.atomic():
    node.jobs.enqueue(inside, "long")
    print("waiting", flush=True)
    while not pathlib.Path("commit").exists():
        time.sleep(0.01)
time.sleep(600)
"""
    async with Project(tmp_path, queue, **databases) as project, Node("shop", database=queue, config=QUICK) as node:
        node.jobs.work(unrelated)
        await project.run("migrate")
        long = await project.start("shell", "-c", PRELUDE + program)
        await eventually(lambda: "waiting" in long.output())
        quick = MANUAL.format("node.jobs.enqueue(inside, 'quick')") + "time.sleep(600)"
        await project.start("shell", "-c", PRELUDE + quick)
        async with asyncio.timeout(60):
            while "django:default" not in await status(queue):
                await asyncio.sleep(0.2)
        worker = await project.start("clusterkit_worker")
        await eventually(lambda: project.ran() == ["quick"])
        (project.folder / "commit").touch()
        await eventually(lambda: project.ran() == ["long", "quick"])
        assert "outbox" not in worker.output()


async def test_calls_after_a_commit_find_its_jobs_and_a_failing_queue_leaves_them_to_the_workers(tmp_path, url):
    program = """
from unittest.mock import patch
from clusterkit import NoQuorum
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.transactions import committing

committing.TIMEOUT = 60
with transaction.atomic():
    node.jobs.enqueue(inside, "first", id="same")
    node.jobs.enqueue_many(unique_inside, [(1,)] * 250)
    with transaction.atomic():
        node.jobs.enqueue(inside, "rolled-back")
        transaction.set_rollback(True)
assert node.jobs.enqueue(inside, "second", id="same").is_duplicate
assert node.jobs.cancel_all(unique_inside) == 1

with patch.object(JobTable, "write", side_effect=NoQuorum("down")) as write:
    for value in ("late-1", "late-2"):
        with transaction.atomic():
            node.jobs.enqueue(inside, value)
assert write.call_count == 1
"""
    async with Project(tmp_path, f"sqlite:///{tmp_path}/jobs.db", default=django_settings(url)) as project:
        await project.run("migrate")
        await project.run("shell", "-c", PRELUDE + program)
        await project.run("clusterkit_worker", "--burst")
        assert project.ran() == ["first", "late-1", "late-2"]


async def test_the_options_for_django_are_refused_without_it():
    program = """
from clusterkit import ConfigError, job, sync
from clusterkit.testing import IsolatedJobs

with IsolatedJobs() as queue:
    for option in ("enqueue_on_commit", "enqueue_in_transaction"):
        try:
            sync.Node("shop").jobs.enqueue(job(name=f"with {option}", **{option: True})(lambda: None))
        except ConfigError as error:
            print(error)
    assert queue.enqueued() == []
"""
    options = {"capture_output": True, "text": True, "timeout": 60, "check": True}
    done = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], **options)
    assert re.findall("'with (.*?)'.*Django.*connection=", done.stdout) == [
        "enqueue_on_commit",
        "enqueue_in_transaction",
    ]


async def test_a_burst_worker_empties_the_outbox_and_leaves_the_rows_of_another_group(tmp_path):
    program = MANUAL.format("""
node.jobs.enqueue_many(inside, [(n,) for n in range(500)])
clusterkit.sync.Node("blog", database="sqlite:///blog.db").jobs.enqueue(inside, "blog")
""")
    async with Project(
        tmp_path, f"sqlite:///{tmp_path}/jobs.db", default=django_settings(tmp_path / "site.db")
    ) as project:
        await project.run("migrate")
        await project.run("shell", "-c", PRELUDE + program)
        manual = {"default": {**django_settings(tmp_path / "site.db"), "AUTOCOMMIT": False}}
        project.environment["SHOP_DATABASES"] = json.dumps(manual)
        await project.run("clusterkit_worker", "--burst")
        with closing(sqlite3.connect(tmp_path / "site.db")) as connection:
            assert connection.execute('SELECT "group" FROM clusterkit_django_outbox').fetchall() == [("blog",)]
        assert project.ran() == sorted(map(str, range(500)))


async def test_the_guide_works_and_jobs_in_threads_and_processes_use_transactions_too(tmp_path):
    program = """
from clusterkit import Node, UsageError
from asgiref.sync import async_to_sync

async def enqueue_and_stop():
    async with Node("shop", database=settings.GROUP["database"]) as member:
        await member.jobs.enqueue(after, "lost")

try:
    with transaction.atomic():
        async_to_sync(enqueue_and_stop)()
except UsageError as error:
    print(error)
place_order(7)
node.jobs.enqueue(enqueues_another, "thread")
node.jobs.enqueue(enqueues_in_a_process, "process")
"""
    default = django_settings(tmp_path / "site.db")
    async with Project(tmp_path, f"sqlite:///{tmp_path}/jobs.db", default=default) as project:
        with (project.folder / "shop/settings.py").open("a") as file:
            file.write("INSTALLED_APPS.remove('clusterkit.contrib.django.outbox')\n")
        for block in blocks_of(ROOT / "docs/guides/job-transactions.md"):
            if block.text.startswith("# shop/"):
                with (project.folder / block.text.split()[1]).open("a") as file:
                    file.write(block.text)
        await project.run("migrate")
        output = await project.run("shell", "-c", f"{PRELUDE}from shop import settings{program}")
        assert "keep it open until the transaction has ended" in output
        worker = await project.start("clusterkit_worker")
        await eventually(lambda: project.ran() == ["process", "process-after", "thread"])
        await eventually(lambda: re.search("done +ship", worker.output()))


@pytest.mark.parametrize("vendor", ["sqlite", "postgresql"])
async def test_a_missing_table_is_explained_and_a_committed_row_is_known_by_its_id(tmp_path, url, vendor):
    program = """
from django.core.management import call_command
from django.test.utils import CaptureQueriesContext
from clusterkit import ConfigError

def refusal():
    with transaction.atomic():
        try:
            node.jobs.enqueue(inside, "early")
        except ConfigError as error:
            assert not connection.needs_rollback
            return str(error)

assert "('clusterkit_outbox', '0001_initial')" in refusal()
call_command("migrate", verbosity=0)
transaction.set_autocommit(False)
with CaptureQueriesContext(connection) as queries:
    node.jobs.enqueue(inside, "manual", id="seven")
transaction.commit()
transaction.set_autocommit(True)
assert len(queries) == 1, list(queries)
assert node.jobs.handle("seven").cancel()
call_command("migrate", "clusterkit_outbox", "zero", verbosity=0)
assert "dependencies" in refusal()
"""
    default = django_settings(url if vendor == "postgresql" else tmp_path / "site.db")
    databases = {"default": default, "other": django_settings(tmp_path / "other.db")}
    async with Project(tmp_path, f"sqlite:///{tmp_path}/jobs.db", **databases) as project:
        await project.run("shell", "-c", PRELUDE + program)
