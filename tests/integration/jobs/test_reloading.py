"""``--reload`` of both worker commands, after mistakes in the source and after jobs that damage their process."""

import asyncio
import signal
from pathlib import Path

import psutil
import pytest

from clusterkit import Node
from tests.integration.contrib.test_django_command import PROJECT, WORKER, jobs, write
from tests.integration.jobs.test_work_command import WORK
from tests.integration.jobs.test_work_command import start as start  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow

DATABASE = "sqlite:///jobs.db"
WAITS = "the worker starts when the file is saved again"
TASKS = """
import ctypes, os, signal, sys, threading, time
from clusterkit import current_job, job

print("starts with", os.path.exists("manage.py"), os.environ.get("DAMAGE"), "--reload" in sys.argv, flush=True)

@job
def damage():
    os.chdir("/")
    os.environ.update(DAMAGE="done", DJANGO_SETTINGS_MODULE="absent", PYTHONHOME="/absent")
    sys.argv[:] = sys.orig_argv[:] = ["other"]
    for number in (signal.SIGTERM, signal.SIGINT):
        ctypes.CDLL(None).signal(number, ctypes.c_void_p(1))  # SIG_IGN
    threading.Thread(target=time.sleep, args=[600], daemon=False).start()

@job
def crash():
    if current_job().attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)

@job
async def block():
    print("blocks the loop", flush=True)
    time.sleep(600)
"""


@pytest.fixture(params=[(*WORK, "shop.tasks", "--database", DATABASE), WORKER], ids=["jobs work", "django"])
def reloading(request, start):
    write(PROJECT | {"shop/tasks.py": TASKS})
    return lambda **variables: start(*request.param, "--reload", **variables)


async def enqueue(name):
    async with Node("shop", database=DATABASE) as node:
        await node.jobs.enqueue(name)


async def test_mistakes_in_known_and_new_files_wait_for_their_correction(reloading):
    write({"shop/tasks.py": "def ("})
    worker = await reloading()
    await worker.printed(WAITS)
    Path("shop/tasks.py").write_text(TASKS)
    await worker.printed("runs 3 jobs")
    # Django imports this before it loads the command, so nothing can report the new file.
    write({"shop/helper.py": "def (", "shop/__init__.py": "from . import helper"})
    await worker.printed(WAITS, 2)
    Path("shop/helper.py").write_text("from . import absent")
    await worker.printed(WAITS, 3)
    write({"shop/absent.py": "", "shop/tasks.py": jobs("added")})
    await worker.printed("runs 4 jobs")
    worker.process.send_signal(signal.SIGINT)
    assert await worker.code() == 0


async def test_each_worker_starts_as_the_first_did_whatever_jobs_have_done(reloading):
    worker = await reloading()
    await worker.printed("runs 3 jobs")
    await enqueue("crash")
    await worker.printed("done crash")
    await enqueue("damage")
    await worker.printed("done damage")
    write({"shop/tasks.py": jobs("added")})
    await worker.printed("runs 4 jobs")
    assert worker.count("starts with") == worker.count("starts with True None True") == 3
    await enqueue("damage")
    await worker.printed("done damage", 2)
    worker.process.terminate()
    assert await worker.code() == 0


@pytest.mark.half_long
@pytest.mark.parametrize("end", ["edit", "reloader killed"])
async def test_a_worker_whose_loop_is_blocked_is_ended(reloading, end):
    worker = await reloading(CLUSTERKIT_DRAIN_TIMEOUT="0.1")
    await worker.printed("runs 3 jobs")
    [child] = psutil.Process(worker.process.pid).children()
    async with Node("shop", database=DATABASE) as node:
        await node.jobs.enqueue("block")
    await worker.printed("blocks the loop")
    if end == "edit":
        Path("shop/tasks.py").write_text(jobs("other"))
        await worker.printed("runs 1 job")
        assert not child.is_running()
    worker.process.kill()
    await asyncio.wait_for(worker.reading, 60)  # no process has the pipe any more
