"""What ``clusterkit jobs work`` and ``manage.py clusterkit_worker`` print."""

import re

import pytest

from clusterkit import Node
from tests.conftest import COOKIE
from tests.integration.contrib.test_django_command import PROJECT, WORKER, write
from tests.integration.jobs.test_work_command import WORK
from tests.integration.jobs.test_work_command import start as start  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow

TASKS = r"""
    import logging
    from clusterkit import job

    log = logging.getLogger("shop")

    @job
    def talk():
        log.info("a detail")
        log.warning("a warning\nforged")

    @job(retries=1, backoff=0.01)
    def fail():
        raise ValueError("no\x1b[2J luck")

    @job(retries=0, process=True)
    def fail_in_child():
        raise KeyError("child")
"""
LOGGING = """
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"own": {"format": "own {levelname} {message}", "style": "{"}},
        "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "own"}},
        "root": {"handlers": ["console"]},
    }
"""
TIME = re.compile(r"\d\d:\d\d:\d\d ")
OF_TRACEBACK = ("Traceback", " ", "ValueError", "KeyError")


async def work(start, kind, *options, settings=""):
    write(PROJECT | {"shop/tasks.py": TASKS, "settings.py": PROJECT["settings.py"] + settings.replace("\n", "\n    ")})
    async with Node("shop", database="sqlite:///jobs.db") as node:
        for name in ("talk", "fail", "fail_in_child"):
            await node.jobs.enqueue(name, id=f"<{name}>")
    command = WORKER if kind == "django" else (*WORK, "shop.tasks", "--database", "sqlite:///jobs.db")
    worker = await start(*command, "--burst", *options)
    assert await worker.code() == 0, worker.lines
    assert not [line for line in worker.lines if "\x1b" in line]
    return worker


def counts(worker):
    texts = "<talk>", "a detail", "a warning", "<fail>", "<fail_in_child>", "Traceback"
    return [sum(text in line for line in worker.lines if " clusterkit.jobs: job " not in line) for text in texts]


@pytest.mark.parametrize(
    ("kind", "options", "expected"),
    [
        ("command", (), [1, 0, 1, 2, 1, 3]),
        ("command", ("--log-level", "ERROR"), [0, 0, 0, 1, 1, 2]),
        ("django", (), [1, 0, 1, 2, 1, 3]),
        ("django", ("--log-level", "info"), [1, 1, 1, 2, 1, 3]),
    ],
)
async def test_attempts_and_the_log_have_a_time_and_each_traceback_is_printed_once(start, kind, options, expected):
    worker = await work(start, kind, *options)
    assert counts(worker) == expected, worker.lines
    assert [worker.count(f"ERROR clusterkit.jobs: job <{name}>") for name in ("fail", "fail_in_child")] == [1, 1]
    untimed = [line for line in worker.lines if line and not (TIME.match(line) or line.startswith(OF_TRACEBACK))]
    assert not [line for line in untimed if "<" in line or "a detail" in line or "a warning" in line]
    if options:
        assert (untimed, worker.lines[-1].split()[1:]) == ([], ["stopped"])
    else:
        assert (untimed[0].split()[0], untimed[-1]) == ("worker", "stopped")  # programs read these


@pytest.mark.parametrize("kind", ["command", "django"])
async def test_with_a_log_level_the_lines_about_the_ring_and_the_metrics_have_a_time_too(start, kind):
    write(PROJECT | {"shop/tasks.py": TASKS})
    command = WORKER if kind == "django" else (*WORK, "shop.tasks", "--address", "one@127.0.0.1:0", "--ring", "shop")
    options = "--burst", "--metrics", "127.0.0.1:0", "--log-level", "warning"
    worker = await start(*command, *options, CLUSTERKIT_COOKIE=COOKIE, CLUSTERKIT_DATABASE="memory")
    assert (await worker.code(), worker.count("serves its metrics")) == (0, 1), worker.lines
    untimed = [line for line in worker.lines if line and not TIME.match(line)]
    assert all(line.startswith(("  File", "    ")) for line in untimed), untimed  # the stack of a slow loop's warning


async def test_a_project_that_prints_its_log_gets_the_attempts_in_its_own_format(start):
    worker = await work(start, "django", "--log-level", "info", settings=LOGGING)
    assert counts(worker) == [1, 1, 1, 2, 1, 3], worker.lines
    assert all(line.startswith("own ") for line in worker.lines if "<talk>" in line or "<fail" in line)
