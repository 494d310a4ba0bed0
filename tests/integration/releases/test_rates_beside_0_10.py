"""Real workers of 0.10.0 and of this release share a rate limit, while the dispatcher is paused and then killed."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from clusterkit import Node
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.nodes import eventually
from tests.support.rates import shortest_span, wait_for_no_living_token

pytestmark = pytest.mark.slow

LIMIT, PERIOD = 20, 0.5
WORKER_PROGRAM = f"""
import asyncio, os, sys, time
from clusterkit import Node, job

starts = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)

@job(name="call", rate_limit=({LIMIT}, {PERIOD}))
async def call() -> None:
    os.write(starts, f"{{time.monotonic()}} {{sys.argv[3]}}\\n".encode())

@job(name="other")
async def other() -> None: ...

async def main():
    async with Node("mixed", database=sys.argv[1]) as node:
        node.jobs.work(other if sys.argv[3] == "dispatcher" else call)
        await (await node.jobs.enqueue(other)).result(60)
        print(flush=True)
        await node.run_until_signal()

asyncio.run(main())
"""


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")], ids=["old first", "new first"])
async def test_the_limit_holds_and_no_token_stays(first, second, tmp_path):
    releases = {"old": release_environment(unpack_release("91c748a6", tmp_path)), "new": {}}
    database, log = f"sqlite:///{tmp_path}/jobs.db", tmp_path / "starts"
    log.touch()

    def starts():
        return [line.split() for line in log.read_text().splitlines()]

    async def start(release, role):
        command = sys.executable, "-c", WORKER_PROGRAM, database, log, role
        options = {"env": os.environ | releases[release], "stdout": subprocess.PIPE}
        worker = await asyncio.to_thread(subprocess.Popen, command, **options)
        stack.callback(stack.enter_context(worker).kill)
        assert await asyncio.to_thread(worker.stdout.readline)
        return worker

    with ExitStack() as stack:
        dispatcher = await start(first, "dispatcher")
        for release in (second, first):
            await start(release, release)
        async with Node("mixed", database=database) as node:
            handles = await node.jobs.enqueue_many("call", [()] * 200)
            await eventually(lambda: len(starts()) > 2 * LIMIT, 60)
            dispatcher.send_signal(signal.SIGSTOP)
            await asyncio.sleep(1.5)  # longer than a worker waits for the answer to a block
            dispatcher.send_signal(signal.SIGCONT)
            await eventually(lambda: len(starts()) > 6 * LIMIT, 60)
            dispatcher.kill()
            for handle in handles:
                await handle.result(120)
            await wait_for_no_living_token(node, "call")

    times = sorted(float(time) for time, _ in starts())
    assert shortest_span(times, LIMIT) >= PERIOD
    assert {release for _, release in starts()} == {"old", "new"}
