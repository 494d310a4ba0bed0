"""Django's test command and its parallel workers are recognized, and other commands are not."""

import asyncio
import os
import subprocess
import sys

from clusterkit.base.introspection.runners import runs_tests

PROGRAM = """
import sys
from django.conf import settings
from django.core.management import execute_from_command_line
from django.test import runner, utils
from clusterkit.base.introspection.runners import django_test_worker, runs_django_tests

def stop(_):
    sys.exit(runs_django_tests())

def is_noticed_during_set_up(*words):
    try:
        execute_from_command_line(["manage.py", *words])
    except SystemExit as end:
        return end.code

settings.configure(LOGGING_CONFIG="__main__.stop", LOGGING={"version": 1})
print(is_noticed_during_set_up("test"), is_noticed_during_set_up("migrate", "test"))
utils.setup_test_environment()
runner._worker_id += 2
print(runs_django_tests(), django_test_worker(), callable(runner._init_worker))
"""


def test_a_test_run_is_recognized_from_its_start():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == ["True", "False", "True", "worker-2", "True"], done.stderr


PLUGIN = """
from clusterkit.base.introspection.runners import runs_django_tests

seen = [runs_django_tests()]

def pytest_collection():
    print("seen", *seen, runs_django_tests())
"""


def test_pytest_is_recognized_while_it_loads_the_plugin_for_django_and_collects(tmp_path):
    (tmp_path / "pytest_django.py").write_text(PLUGIN)
    command = [sys.executable, "-m", "pytest", "-s", "-p", "pytest_django"]
    options = {"cwd": tmp_path, "env": os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}}
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, **options)
    assert "seen True True" in done.stdout, done.stderr


async def test_no_other_thread_reads_the_stack_of_the_main_thread():
    assert (runs_tests(), await asyncio.to_thread(runs_tests)) == (True, None)
