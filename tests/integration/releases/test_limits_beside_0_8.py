"""Real workers of 0.8.0 and of this release share the limits of their jobs."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack
from itertools import accumulate

import pytest

from clusterkit import Node
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

WORKER = """
import asyncio, sys, time
from clusterkit import Config, Node, job

def define(name, **limits):
    @job(name=name, **limits)
    async def work() -> list:
        began = time.monotonic()
        await asyncio.sleep(0.01)
        return [began, time.monotonic(), hasattr(Config, "copy_messages")]
    return work

async def main():
    async with Node("mixed", database=sys.argv[1]) as node:
        node.jobs.work(define("one", cluster_concurrency=1), define("four", cluster_concurrency=4))
        node.jobs.work(define("rate", rate_limit=(20, 0.5)))
        await (await node.jobs.enqueue("one")).result(60)
        print(flush=True)
        await node.run_until_signal()

asyncio.run(main())
"""


def peak(intervals):
    changes = sorted(change for began, ended, *_ in intervals for change in ((began, 1), (ended, -1)))
    return max(accumulate(step for _, step in changes))


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")], ids=["old first", "new first"])
async def test_no_limit_is_exceeded(order, tmp_path):
    releases = {"old": release_environment(unpack_release("7f9bb783", tmp_path)), "new": {}}
    database = f"sqlite:///{tmp_path}/jobs.db"
    with ExitStack() as stack:
        for release in order:
            command, environment = (sys.executable, "-c", WORKER, database), os.environ | releases[release]
            worker = await asyncio.to_thread(subprocess.Popen, command, env=environment, stdout=subprocess.PIPE)
            stack.callback(stack.enter_context(worker).kill)
            assert await asyncio.to_thread(worker.stdout.readline)
        async with Node("mixed", database=database) as node:
            batches = [await node.jobs.enqueue_many(name, [()] * 100) for name in ("one", "four", "rate")]
            one, four, rate = [[await handle.result(120) for handle in handles] for handles in batches]
    assert peak(one) == 1
    assert 1 < peak(four) <= 4
    assert peak((began, began + 0.5) for began, *_ in rate) <= 20
    assert {is_new for *_, is_new in one + four + rate} == {False, True}
