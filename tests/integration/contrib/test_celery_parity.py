"""The programs in celery_project/ have the same results with a worker of Celery and with one of clusterkit."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.pages import ROOT

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).with_name("celery_project")
PROGRAMS = re.findall(r"^def (check_\w+)", (PROJECT / "programs.py").read_text(encoding="utf-8"), re.MULTILINE)
WORKERS = {
    # With two processes, a retry may fail in one before the other stores the state RETRY, which then stays forever.
    "celery": "celery -A api.app worker --concurrency 1 -Q default,mail --without-mingle --without-gossip",
    "adapter": "clusterkit jobs work tasks --group shop --database sqlite:///jobs.db --queue default --queue mail",
}


@pytest.fixture(scope="module", params=WORKERS)
def failures(request, tmp_path_factory):
    """Run all programs next to a worker, and return the traceback of each, which is empty if it has passed."""
    folder = shutil.copytree(PROJECT, tmp_path_factory.mktemp(request.param) / "project")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("CLUSTERKIT_", "CELERY_"))}
    environment |= {"IMPLEMENTATION": request.param, "CLUSTERKIT_LOCAL_DIR": str(folder / "local")}
    environment |= {"PYTHONPATH": str(ROOT), "TZ": "Asia/Tokyo"}  # a time without a zone is not local time
    with (folder / "output.log").open("w") as log:
        options = {"cwd": folder, "env": environment, "stdout": log, "stderr": log}
        if request.param == "celery":
            subprocess.run([sys.executable, "api.py"], check=True, timeout=120, **options)
        command = [sys.executable, "-m", *WORKERS[request.param].split()]
        with subprocess.Popen(command, start_new_session=True, **options) as worker:
            try:
                subprocess.run([sys.executable, "programs.py"], check=True, timeout=240, **options)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)
                print((folder / "output.log").read_text()[-5_000:])
    return json.loads((folder / "failures.json").read_text())


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_for_celery(program, failures):
    assert not failures[program], failures[program]
