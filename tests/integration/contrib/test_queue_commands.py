"""``--queue`` of both worker commands, and ``soft_timeout`` in the back end for Django's tasks."""

import re

import pytest

from clusterkit import Node
from tests.integration.cli.test_cli import COMMAND
from tests.integration.contrib.test_django_command import MANAGE, WORKER, write
from tests.integration.contrib.test_django_command import run as run  # noqa: PLC0414 - a fixture
from tests.integration.jobs.test_work_command import start as start  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow

JOBS = """
    from clusterkit import cron, job
    @job(queue="mail")
    def send(): ...
    @cron("0 3 1 1 *")
    @job
    def count(): ...
    @job(queue="pdf")
    def render(): ...
"""
BACKEND = "clusterkit.contrib.django.TaskBackend"
TASKS = """
    import asyncio, time
    from django.tasks import task
    from clusterkit import SoftTimeout
    @task(backend="heavy")
    def export():
        try:
            time.sleep(300)
        except SoftTimeout:
            print("cleaned up a file")
    @task
    async def download():
        try:
            await asyncio.sleep(300)
        except SoftTimeout:
            print("cleaned up a download")
            raise
"""


def done(output):
    return sorted(re.findall(r" done \S+ (\S+)", output))


@pytest.mark.parametrize("is_django", [False, True])
async def test_a_burst_runs_its_queues_and_named_jobs_and_ends_although_others_wait(run, is_django):
    write({"shop/tasks.py": JOBS, "settings.py": "CLUSTERKIT['queues'] = ['urgent']"})
    worker = (
        WORKER
        if is_django
        else (*COMMAND, "--group", "shop", "jobs", "work", "shop.tasks", "--database=sqlite:///jobs.db")
    )
    async with Node("shop", database="sqlite:///jobs.db") as node:
        for name in ("send", "count", "render"):
            for queue in (None, "urgent", "bulk"):
                await node.jobs.submit(name, queue=queue, id=f"{name}-{queue}")
        output = await run(*worker, "--burst", "--queue", "mail", "--queue", "urgent", "--only", "render")
        rendered = ["render-None", "render-bulk", "render-urgent"]
        assert done(output) == ["count-urgent", *rendered, "send-None", "send-urgent"]
        assert ("at a time: render, send\n" in output, "schedule count" in output) == (True, False)
        assert re.findall(r"queue (\w+), which no @job names", output) == ["urgent"]
        assert "QUEUE" in (
            listed := await run(*COMMAND, "-o", "table", "--group", "shop", "jobs", "list", "--name", "send")
        )
        assert re.search(r"send-bulk +send +bulk +waiting", listed)
        counts = await run(*COMMAND, "-o", "table", "--group", "shop", "jobs")
        assert re.search(r"send .*waiting for a worker of the queue bulk +bulk \(1\)", counts)
        assert done(await run(*worker, "--burst", "--queue", "default")) == ["count-None"]
    assert "'mail,pdf'" in await run(*worker, "--queue", "mail,pdf", code=1 if is_django else 2)


async def test_tasks_have_soft_limits_and_their_default_queue_leaves_jobs_out_as_it_always_has(run):
    options = {"group": "shop", "soft_timeout": 0.1, "timeout": 60}
    backends = {"default": options, "heavy": options | {"process": True}}
    tasks = {alias: {"BACKEND": BACKEND, "OPTIONS": given} for alias, given in backends.items()}
    write({"shop/tasks.py": JOBS + TASKS, "settings.py": f"TASKS = {tasks}"})
    async with Node("shop", database="sqlite:///jobs.db") as node:
        left_out = await node.jobs.enqueue("count")
        await run(*MANAGE, "shell", "-c", "from shop.tasks import *; export.enqueue(); download.enqueue()")
        output = await run(*WORKER, "--burst", "--queue", "default")
        assert (await left_out.info()).state == "waiting"
    for text in ("leaves out the jobs count:", "cleaned up a file", "cleaned up a download", "SoftTimeout: "):
        assert text in output
    assert "no @job names" not in output
    write({"shop/tasks.py": "@task\ndef in_thread(): ..."})
    assert re.search("InvalidTask: .*in_thread.*process=True", await run(*WORKER, "--burst", code=1))
