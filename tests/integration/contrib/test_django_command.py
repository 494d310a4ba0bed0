"""The options of ``manage.py clusterkit_worker``, the jobs that it finds, and the setting ``CLUSTERKIT``."""

import asyncio
import re
import sys
from pathlib import Path
from textwrap import dedent

import click
import httpx
import pytest

from clusterkit import Node
from clusterkit.cli.commands.jobs import work
from clusterkit.contrib.django.management.commands.clusterkit_worker import Command
from tests.conftest import COOKIE
from tests.integration.jobs.test_work_command import start as start  # noqa: PLC0414 - a fixture

MANAGE = sys.executable, "manage.py"
WORKER = *MANAGE, "clusterkit_worker"
PROJECT = {
    "manage.py": """
        import os
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        from django.core.management import execute_from_command_line
        execute_from_command_line()
    """,
    "settings.py": """
        from pathlib import Path
        BASE_DIR = Path(__file__).parent
        INSTALLED_APPS = ["clusterkit.contrib.django", "shop"]
        CLUSTERKIT = {"group": "shop", "database": f"sqlite:///{BASE_DIR}/jobs.db"}
    """,
    "shop/__init__.py": "",
}


def jobs(*names):
    return "from clusterkit import job\n" + "".join(f"@job\ndef {name}(): ...\n" for name in names)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        with Path(name).open("a") as file:
            file.write(dedent(text) + "\n")


@pytest.fixture
def run(start):
    """Write a project, and return a function that runs a command in it and returns the output."""
    write(PROJECT)

    async def run(*command, code=0):
        program = await start(*command)
        assert await program.code() == code, program.lines
        return "\n".join(program.lines)

    return run


def test_the_command_has_every_option_of_jobs_work():
    actions = Command().create_parser("manage.py", "clusterkit_worker")._option_string_actions
    for option in work.params:
        if isinstance(option, click.Option) and not option.hidden:
            for flag in option.opts:
                assert (actions[flag].nargs == 0, actions[flag].default == []) == (option.is_flag, option.multiple), (
                    flag
                )


SPREAD = {
    "shop/tasks/__init__.py": "from . import mail\n" + jobs("count"),
    "shop/tasks/mail.py": jobs("receipt"),
    "shop/tasks/reports/__init__.py": "",
    "shop/tasks/reports/daily.py": jobs("daily"),
    "shop/tasks/tests.py": "raise AssertionError",
    "shop/models.py": "from django.utils.functional import SimpleLazyObject\nlazy = SimpleLazyObject(exit)\n"
    + jobs("reindex"),
    "extra.py": jobs("extra"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "words", "running", "left_out"),
    [
        ("{}", [], "count", ["shop.models.reindex", "shop.tasks.mail.receipt", "shop.tasks.reports"]),
        ("{'all_jobs': True}", [], "count, daily, receipt, reindex", []),
        ("{'all_jobs': False, 'modules': ['shop.models']}", ["extra"], "count, extra, reindex", []),
        ("{}", ["--only", "receipt"], "receipt", []),
        ("{'all_jobs': False}", ["--all-jobs", "--name", "daily"], "daily", []),
    ],
)
async def test_jobs_outside_the_tasks_modules_run_on_request_and_are_named_otherwise(
    run, setting, words, running, left_out
):
    write(SPREAD | {"settings.py": f"CLUSTERKIT |= {setting}"})
    output = await run(*WORKER, "--burst", *words)
    assert f"at a time: {running}\n" in output
    assert re.findall(r"shop\.[\w.]*\w", "".join(re.findall("warning.*", output))) == left_out


@pytest.mark.slow
async def test_all_functions_that_share_a_name_are_listed_with_the_edit_that_they_need(run):
    write({"shop/tasks.py": jobs("send", "sync", "alone"), "blog/__init__.py": "", "blog/models.py": jobs("alone")})
    write({"blog/tasks.py": jobs("send", "sync"), "settings.py": "INSTALLED_APPS += ['blog']"})
    output = await run(*WORKER, "--burst", code=1)
    paths = ["blog.models.alone", "blog.tasks.send", "shop.tasks.send", "blog.tasks.sync", "shop.tasks.sync"]
    assert re.findall(r'@job\(name="(.*?)"\)', output) == paths
    for module, _, name in (path.rpartition(".") for path in paths):
        file = Path(module.replace(".", "/") + ".py")
        file.write_text(file.read_text().replace(f"@job\ndef {name}", f"@job(name='{module}.{name}')\ndef {name}"))
    assert "runs 6 jobs" in await run(*WORKER, "--burst", "--all-jobs")


@pytest.mark.slow
async def test_the_setting_serves_a_producer_in_another_folder_and_the_worker(run, start, tmp_path):
    write({"shop/tasks.py": jobs("count"), "home/empty": ""})
    enqueue = "from clusterkit.contrib.django import get_node; from shop.tasks import count\n"
    enqueue += "with get_node() as node: assert node is get_node()\nget_node().jobs.enqueue(count, id='one')"
    await run("env", "-C", "home", sys.executable, str(tmp_path / "manage.py"), "shell", "-c", enqueue)
    assert "done count one" in await run(*WORKER, "--burst")


@pytest.mark.slow
async def test_the_checks_refuse_relative_paths_and_name_unknown_keys(run):
    assert "no issues" in await run(*MANAGE, "check")
    cache = {"BACKEND": "clusterkit.contrib.django.Cache", "LOCATION": "pages", "OPTIONS": {"state_dir": "state"}}
    write(
        {"settings.py": f"CLUSTERKIT |= dict(database='sqlite:///var/a.db', seed=[])\nCACHES = dict(default={cache})"}
    )
    output = await run(*MANAGE, "check", code=1)
    assert (output.count("clusterkit.W002"), output.count("clusterkit.W003")) == (2, 1)
    assert all(text in output for text in ('f"sqlite:///{BASE_DIR}/var/a.db"', 'BASE_DIR / "state"', "['seed']"))


SLOW_JOB = """
    import time
    from clusterkit import job
    from clusterkit.contrib.django import get_node

    @job
    def endless():
        print("runs on", get_node().id.name, flush=True)
        time.sleep(600)
"""


@pytest.mark.slow
async def test_options_override_the_settings_of_a_node_that_an_application_has_opened(run, start):
    write({"shop/tasks.py": SLOW_JOB, "shop/models.py": "from shop.tasks import *\nget_node().open()"})
    write({"worker.toml": 'concurrency = 3\nmetrics = "127.0.0.1:0"\njob-drain-timeout = 500'})
    options = "--database", "sqlite:///other.db", "--job-drain-timeout", "100ms", "--config", "worker.toml"
    worker = await start(*WORKER, *options)
    await worker.printed("3 at a time")
    async with Node("shop", database="sqlite:///other.db") as node, httpx.AsyncClient(trust_env=False) as http:
        handle = await node.jobs.enqueue("endless")
        await worker.printed("runs on")
        assert "clusterkit_" in (await http.get(re.search(r"http://\S+", "\n".join(worker.lines))[0])).text
        worker.process.terminate()
        assert await worker.code() == 0
        assert (await handle.info()).state == "waiting"
    assert worker.count("is not used") == 0


@pytest.mark.slow
async def test_a_worker_with_an_address_joins_through_a_seed(run, start):
    write({"shop/tasks.py": SLOW_JOB, "settings.py": "del CLUSTERKIT['database']"})
    Path("cookie").touch(0o600)
    Path("cookie").write_bytes(COOKIE if isinstance(COOKIE, bytes) else COOKIE.encode())
    async with Node("seed@127.0.0.1:0", cookie=COOKIE) as node, asyncio.timeout(60):
        await node.ring.join("blue", [])
        options = "--address", "w@127.0.0.1:0", "--ring", "blue", "--seed", node.id.address, "--cookie-file", "cookie"
        worker = await start(*WORKER, *options, "--job-drain-timeout", "0.1", "--database", "memory")
        await worker.printed("worker w has joined blue")
        await node.jobs.enqueue("endless")
        await worker.printed("runs on w")
        worker.process.terminate()
        assert await worker.code() == 0


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--job-drain-timeout soon", "--job-drain-timeout"),
        ("--metrics nowhere", "--metrics nowhere"),
        ("--tls-cert a.pem", "--tls-key and --tls-ca"),
        ("--ring blue", "--address"),
        ("--config absent.toml", "absent.toml"),
        ("absent.jobs", "'absent'"),
        ("--reload --only nonsense", "nonsense"),
    ],
)
async def test_a_wrong_option_is_named_in_one_line(run, words, expected):
    write({"shop/tasks.py": jobs("count")})
    [line] = (await run(*WORKER, *words.split(), code=1)).splitlines()
    assert expected in line
