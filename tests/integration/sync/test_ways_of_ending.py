"""A blocking node handles its accepted casts however the program ends."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, contextlib, signal, sys, time
from clusterkit import GenServer, cast, sync
class Slow(GenServer):
    @cast
    async def work(self):
        await asyncio.to_thread(time.sleep, 0.03)
        print("handled", flush=True)
    async def terminate(self, reason):
        await asyncio.to_thread(print, "terminated", flush=True)
node = sync.Node("endings")
with node if sys.argv[1] == "block" else contextlib.nullcontext():
    slow = node.start(Slow())
    for _ in range(20):
        slow.cast(Slow.work)
    exec(sys.argv[2])
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["sys.exit(3)", "raise ValueError", "signal.raise_signal(signal.SIGINT)"])
@pytest.mark.parametrize("closed_by", ["block", "interpreter"])
def test_accepted_casts_are_handled(tmp_path, closed_by, end):
    environ = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path)}
    line = [sys.executable, "-c", PROGRAM, closed_by, end]
    ended = subprocess.run(line, env=environ, capture_output=True, text=True, timeout=120, check=False)
    assert ended.stdout.split() == ["handled"] * 20 + ["terminated"], ended.stderr
    assert ended.returncode
