"""examples/model_server answers every request while a child or a machine is killed and replaced."""

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_every_request_is_answered_and_no_model_is_left():
    command = [sys.executable, "-m", "examples.model_server.run"]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=250, check=False
    )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    killed = re.search(r"kill -9 (\S+)", done.stdout)[1]
    assert re.findall(r"the model on (\S+) is lost: (\w+)", done.stdout) == [(killed, "noconnection")]
    assert re.findall(r"(\d+) answers", done.stdout) == ["100", "200"]
    assert done.stdout.endswith("no model is left\n")


@pytest.mark.slow
def test_every_request_is_answered_while_a_child_is_replaced():
    command = [sys.executable, "-m", "examples.model_server.local"]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=250, check=False
    )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert "killed by signal 9" in done.stderr
    assert re.findall(r"(\d+) answers", done.stdout) == ["100", "200"]
    assert done.stdout.endswith("2 children are running again\n")
