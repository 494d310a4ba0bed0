"""Forking workers while a node runs has no effect on the cluster."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator

import pytest

from clusterkit import Config, LinkDown, Node, Timers
from clusterkit.testing import Processes
from tests.conftest import COOKIE, NodeFactory, eventually
from tests.integration.node.forking_scenarios import LOOPS, STORIES

APP = "tests.integration.node.forking_app"
CALM = Timers(probe_interval=30.0, suspicion_least=60.0, suspicion_most=60.0)
PATIENT = Config(timers=CALM, cut_after=60.0)  # its links end only when a socket closes


@contextlib.contextmanager
def ended_at_last(worker: int) -> Iterator[None]:
    """End a worker that outlives its parent."""
    try:
        yield
        os.kill(worker, 0)  # check that it is still alive
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)


async def test_a_worker_keeps_no_port_and_no_connection_of_a_killed_parent(start_node: NodeFactory) -> None:
    seed = await start_node("seed", ring="forks", config=PATIENT)
    lost: list[LinkDown] = []
    seed.on(LinkDown, lost.append)
    async with Processes() as processes:
        parent = await processes.start("parent", f"{APP}:member_with_a_worker", {"seeds": [seed.id.address]})
        said = await parent.reported("worker", timeout=60)
        with ended_at_last(said["worker"]):
            parent.kill()
            await parent.ended(timeout=30)
            await eventually(lambda: lost, 30)
            async with Node(f"parent@127.0.0.1:{said['port']}", cookie=COOKIE) as again:
                assert again.id.port == said["port"]


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("story", STORIES)
async def test_each_forking_scenario_exits_cleanly_without_output(story: str, loop: str) -> None:
    warnings = ("-W", "error", "-W", "ignore:This process:DeprecationWarning")  # of forks with threads
    command = (sys.executable, *warnings, "-m", "tests.integration.node.forking_scenarios", story, loop)
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    try:
        async with asyncio.timeout(100):
            said, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert (process.returncode, said.decode()) == (0, "")
