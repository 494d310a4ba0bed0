"""A second Ctrl-C cuts the closing of blocking nodes at exit short, and the log counts the loss."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, signal, threading
from clusterkit import GenServer, cast, sync
signal.signal(signal.SIGINT, signal.default_int_handler)
class Stuck(GenServer):
    @cast
    async def work(self):
        await self.node.wait_closing()
        await asyncio.sleep(0.2)
        if self.node.id.name == "second":
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        await asyncio.Event().wait()
nodes = [sync.Node(f"{name}@127.0.0.1:0") for name in ("first", "second")]
for node in nodes:
    stuck = node.start(Stuck())
    for _ in range(20):
        stuck.cast(Stuck.work)
raise KeyboardInterrupt
"""


def test_each_node_logs_the_messages_that_it_drops(tmp_path):
    environ = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path), "CLUSTERKIT_COOKIE": "a cookie for this test only"}
    line = [sys.executable, "-c", PROGRAM]
    errors = subprocess.run(line, env=environ, capture_output=True, text=True, timeout=120, check=False).stderr
    losses = [line for line in errors.splitlines() if "19 messages for" in line]
    assert [("on second" in line, "on first" in line) for line in losses] == [(True, False), (False, True)], errors
    assert "could not close" not in errors
