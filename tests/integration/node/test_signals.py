"""With `run_until_signal`, the first signal starts a clean shutdown and the second exits immediately."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, signal
from clusterkit import GenServer, Node
class Slow(GenServer):
    async def terminate(self, reason):
        print("ending", flush=True)
        await asyncio.sleep(600)
async def main():
    async with Node("a@127.0.0.1:0", cookie="c" * 32) as node:
        await node.start(Slow())
        waiting = asyncio.create_task(node.run_until_signal())
        while signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, signal.SIG_IGN):
            await asyncio.sleep(0)
        print("ready", flush=True)
        await waiting
asyncio.run(main())
"""
AS_FIRST = "import os, signal; os.getpid = lambda: 1; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"


@pytest.mark.parametrize(
    ("before", "code"), [("", -signal.SIGTERM), (AS_FIRST, 128 + signal.SIGTERM)], ids=["any", "1"]
)
def test_the_second_signal_ends_a_process_at_once(before: str, code: int) -> None:
    with subprocess.Popen([sys.executable, "-c", before + PROGRAM], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGTERM)
        assert process.stdout.readline() == "ending\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == code
