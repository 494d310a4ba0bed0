"""The clients of examples/portal/ in C++ and Java, compiled and run against a Portal."""

import json
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from clusterkit import LocalStore
from clusterkit.portal import Portal
from clusterkit.runtime import in_thread
from tests.integration.support.dead_port import DEAD_ADDRESS

FOLDER = Path(__file__).parents[3] / "examples" / "portal"
HUNG = 240.0  # seconds
COMPILE = {
    "c++": ["c++", "-std=c++17", "-Wall", "-Wextra", "-Werror", "-o", "client", str(FOLDER / "portal_client.cpp")],
    "javac": ["javac", "-Xlint:all", "-Werror", "-d", ".", str(FOLDER / "PortalClient.java")],
}
RUN = {"c++": ["./client"], "javac": ["java", "-XX:TieredStopAtLevel=1", "-cp", ".", "PortalClient"]}


async def run(folder: Path, *command: str) -> subprocess.CompletedProcess[str]:
    work = partial(subprocess.run, cwd=folder, capture_output=True, text=True, timeout=HUNG, check=False)
    return await in_thread(lambda: work(command))


@pytest.mark.slow
@pytest.mark.parametrize("compiler", COMPILE)
async def test_a_client_in_another_language_reads_and_writes_keys(compiler: str, tmp_path: Path) -> None:
    if shutil.which(compiler) is None:
        pytest.skip(f"{compiler} is not installed")
    compiled = await run(tmp_path, *COMPILE[compiler])
    assert (compiled.returncode, compiled.stdout + compiled.stderr) == (0, "")
    task = json.dumps({"taskName": "testTask", "threadCount": "222", "text": "é" * 100})
    async with LocalStore() as store, Portal(store, "127.0.0.1:0") as portal:
        client = partial(run, tmp_path, *RUN[compiler], *portal.address.split(":"))
        done = await client("set", "CreateWorker", task)
        assert (done.returncode, done.stderr) == (0, "")
        assert await store.get("CreateWorker") == task
        await store.put("answer", "ü" * 5_000)
        done = await client("get", "answer")
        assert (done.returncode, done.stdout) == (0, f"{'ü' * 5_000}\n")
        assert (await client("get", "missing")).stdout == "\n"
        done = await client("set", "", "x")
        assert done.returncode == 1
        assert "a key has 1 to 1,024 bytes, not 0" in done.stderr
    done = await run(tmp_path, *RUN[compiler], *DEAD_ADDRESS.split(":"), "get", "answer")
    assert (done.returncode, done.stderr) == (1, f"no Portal at {DEAD_ADDRESS}\n")
