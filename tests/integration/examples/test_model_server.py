"""examples/model_server answers every request while a machine is killed and another is added."""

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
