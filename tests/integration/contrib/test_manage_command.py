"""``manage.py clusterkit``: the status and the jobs of a Django project, with its own settings."""

import json
from pathlib import Path

import pytest

from clusterkit.cli.ask.failure import ExitCode
from tests.integration.contrib.test_django_command import MANAGE, WORKER, jobs, write
from tests.integration.contrib.test_django_command import run as run  # noqa: PLC0414 - a fixture
from tests.integration.jobs.test_work_command import start as start  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.slow

COMMAND = *MANAGE, "clusterkit"
CALL = """
import io, json
from django.core.management import CommandError, call_command
call_command("clusterkit", "jobs", "cancel", "one", stdout=(out := io.StringIO()))
print("changed", json.loads(out.getvalue())["data"]["changed"])
try:
    call_command("clusterkit", "status", stdout=out)
except CommandError as error:
    print("code", int(error.returncode))
"""


async def test_status_and_jobs_use_the_database_and_the_cookie_of_the_settings(run, start):
    write({"shop/tasks.py": jobs("count"), "settings.py": "CLUSTERKIT['cookie'] = 'the secret of this project'"})
    printed = await run(*COMMAND, "jobs", "list", "-v", "0", "--no-color", code=ExitCode.UNREACHABLE)
    assert "does not exist" in printed
    assert "in a new project" in printed
    assert not [*Path().glob("jobs.db*")]

    worker = await start(*WORKER)
    await worker.printed("runs 1 job")
    assert json.loads(await run(*COMMAND, "status", "-t", "60", "--settings", "settings"))["data"]["ring"] == "shop"
    await run(*MANAGE, "shell", "-c", "import clusterkit.contrib.django as d; d.get_node().jobs.enqueue('f', id='one')")
    worker.process.terminate()
    await worker.code()

    assert "one" in await run(*COMMAND, "jobs", "list", "--newest-first", "-o", "table")
    assert (await run(*MANAGE, "shell", "-c", CALL)).splitlines()[-2:] == ["changed 1", "code 3"]
    assert "clusterkit_worker" in await run(*COMMAND, "jobs", "work", code=1)
