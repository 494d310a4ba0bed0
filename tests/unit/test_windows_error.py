"""On Windows, the parts that need POSIX name WSL in their errors, and the other parts can still be imported."""

import subprocess
import sys

import pytest

AS_ON_WINDOWS = """
import asyncio, os, sys, types
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "termios"]))
del os.fork, os.getuid
from clusterkit import HashRing, Node, VectorClock, job
from clusterkit.core.disk import local_group
local_group.os = types.SimpleNamespace(**vars(os) | {"name": "nt"})  # for the whole process, this would break pathlib

@job(process=True)
def resize(): ...

async def main():
    async with Node(*sys.argv[1:], cookie="a secret of 16 bytes or more") as node:
        await node.ring.join("shop")
        node.jobs.work(resize)

asyncio.run(main())
"""


@pytest.mark.parametrize(("name", "cause"), [("shop", "file locks"), ("a@127.0.0.1:0", "worker processes")])
def test_the_error_on_windows_names_wsl(name, cause):
    command = [sys.executable, "-c", AS_ON_WINDOWS, name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    error = done.stderr.splitlines()[-1]
    assert cause in error, done.stderr
    assert "WSL" in error
