"""``soft_timeout`` in a job's process: the exception reaches whatever the function does, and harms no later job."""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from functools import wraps
from itertools import count

import pytest

from clusterkit import JobFailed, SoftTimeout, current_job, job, sync
from clusterkit.testing import IsolatedJobs
from tests.support import forked
from tests.support.postgres import run_postgres

WAIT = 60.0


def compute():
    for _ in count():
        pass


def report():
    for number in count():
        logging.getLogger("export").warning("row %d %s", number, "x" * 20_000)
        current_job().progress(number)
        sum(range(5_000))


def take_steps():
    for number in count():
        current_job().step(f"row {number}", int)


def receive():
    left, right = socket.socketpair()
    with left, right:
        left.recv(1)


def with_own_alarm():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    time.sleep(300)


ACTIVITIES = {
    **{function.__name__: function for function in (compute, report, take_steps, receive, with_own_alarm)},
    "lock": lambda: threading.Event().wait(),
    "command": lambda: subprocess.run(["sleep", "300"], check=True),
}


@job(process=True, soft_timeout=0.1, timeout=WAIT, retries=0)
def export(activity: str) -> int:
    try:
        ACTIVITIES[activity]()
    except SoftTimeout:
        time.sleep(0.05)  # it is raised only once
        return os.getpid()
    raise AssertionError("it was not interrupted")


@job(process=True, soft_timeout=0.1, retries=0)
async def download() -> str:
    try:
        await asyncio.sleep(300)
    except SoftTimeout:
        await asyncio.sleep(0)
    return "cleaned up"


@job(process=True, soft_timeout=0.1, retries=0)
@wraps(download)
def decorated():
    return download()


@job(process=True, soft_timeout=0.1, retries=0)
def careless() -> None:
    time.sleep(300)


@job(process=True, soft_timeout=WAIT)
def quick() -> list[int]:
    return [os.getpid(), sum(thread.name == "clusterkit/soft_timeout" for thread in threading.enumerate())]


async def run(node, function, *args):
    return await (await node.jobs.enqueue(function, *args)).result(WAIT)


async def test_a_plain_function_is_interrupted_whatever_it_does_and_its_process_is_replaced(start_node):
    node = await start_node("worker")
    node.jobs.work(export, careless, quick, concurrency=1)
    pids = [await run(node, export, activity) for activity in ACTIVITIES]
    assert len(set(pids)) == len(ACTIVITIES)
    with pytest.raises(JobFailed, match=r"SoftTimeout: .* 0\.1 s") as failed:
        await run(node, careless)
    assert "time.sleep(300)" in failed.value.traceback
    pid, timers = await run(node, quick)
    assert [await run(node, quick), timers] == [[pid, 1], 1]


@pytest.mark.parametrize("function", [download, decorated])
async def test_an_async_function_gets_it_where_it_waits(start_node, function):
    node = await start_node("worker")
    node.jobs.work(function)
    assert await run(node, function) == "cleaned up"


def test_a_test_sees_the_limit_without_a_process():
    with IsolatedJobs(eager=True), sync.Node("shop") as node:
        assert node.jobs.enqueue(export, "compute").result() == os.getpid()
    assert signal.getsignal(signal.SIGVTALRM) == signal.SIG_DFL


DJANGO = """
import sys, django, psycopg.conninfo
from django.conf import settings
from django.db import connection, transaction
from clusterkit import JobFailed, SoftTimeout, current_job, job, sync

options = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(DATABASES={"default": database})
django.setup()

def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()[0]

def slow():
    query("UPDATE export SET state = 'running'; SELECT pg_sleep(300)")

@job(process=True, soft_timeout=1, timeout=60, retries=0)
def export(way: str) -> str:
    try:
        {"plain": slow, "atomic": transaction.atomic(slow), "step": lambda: current_job().step("slow", slow)}[way]()
    except SoftTimeout:
        return query(f"UPDATE export SET state = '{way}' RETURNING state")  # it needs the lock of the slow query

@job(process=True, soft_timeout=1, timeout=60, retries=0)
def careless() -> None:
    slow()

query("CREATE TABLE export AS SELECT 'new' AS state")
with sync.Node("shop") as node:
    node.jobs.work(export, careless)
    print(*[node.jobs.enqueue(export, way).result() for way in ("plain", "atomic", "step")])
    try:
        node.jobs.enqueue(careless).result()
    except JobFailed as error:
        print(error.error.partition(":")[0], "in slow" in error.traceback, query("SELECT state FROM export FOR UPDATE"))
"""


@pytest.mark.slow
def test_a_postgresql_query_is_cancelled_and_the_job_cleans_up_through_django(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    with run_postgres() as server:
        command = [sys.executable, "-c", DJANGO, server.new_database()]
        done = forked.run(command, capture_output=True, text=True, timeout=2 * WAIT)
    assert done.stdout.split() == ["plain", "atomic", "step", "SoftTimeout", "True", "step"], done.stderr
