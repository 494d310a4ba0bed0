"""Queues in each storage, beyond the front that the dispatcher holds, and next to a worker of the previous release."""

import asyncio
import os
import sys

import pytest

from clusterkit import current_job, job
from clusterkit.jobs.model import backlog
from tests.integration.support.store_members import release_environment, unpack_release

WAIT = 60.0
EARLIER = """
import asyncio, sys
from clusterkit import Node, job

@job
async def where() -> str:
    return "earlier"

@job
async def limited() -> str:
    return "earlier"

async def main():
    async with Node("shop", database=sys.argv[1]) as node:
        node.jobs.work(where, limited, concurrency=1)
        await node.run_until_signal()

asyncio.run(main())
"""


@job(queue="mail")
async def where() -> str:
    return current_job().node.id.name


@job(soft_timeout=WAIT)
async def limited() -> str:
    return "new"


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
@pytest.mark.essential
async def test_a_stored_backlog_goes_to_the_worker_of_its_queue(make_storage, kind, monkeypatch):
    monkeypatch.setattr(backlog, "_LONGEST", 4)
    storage = make_storage(kind)
    [node] = await storage.start(config=None)
    ids = {}
    for queue in ("bulk", None):
        ids[queue] = [handle.id for handle in await node.jobs.enqueue_many(where, [()] * 20, queue=queue)]
    await storage.stop()
    [node] = await storage.start(config=None)
    node.jobs.work(where, queues=["mail"])
    assert {await node.jobs.handle(job_id).result(WAIT) for job_id in ids[None]} == {node.id.name}
    [row] = await node.jobs.counts()
    assert (row.done, row.queues, row.unserved) == (20, {"bulk": 20}, ["bulk"])
    assert [info.queue async for info in node.jobs.list(where, state="waiting")] == ["bulk"] * 20


@pytest.mark.slow
async def test_a_worker_of_the_previous_release_leaves_queues_and_soft_limits_alone(make_storage, tmp_path):
    storage = make_storage("sqlite")
    [node] = await storage.start(config=None)
    new = [await node.jobs.enqueue(function, priority=1) for function in (where, limited)]
    environment = {**os.environ, **release_environment(unpack_release("a3414d3e", tmp_path / "earlier"))}
    earlier = await asyncio.create_subprocess_exec(
        sys.executable, "-c", EARLIER, storage.url, env=environment, cwd=tmp_path / "earlier"
    )
    try:
        for name in ("where", "limited"):
            assert await (await node.jobs.enqueue(name)).result(WAIT) == "earlier"
        assert [(await handle.info()).state for handle in new] == ["waiting"] * 2
        node.jobs.work(where, limited, queues=["mail", "default"])
        assert [await handle.result(WAIT) for handle in new] == [node.id.name, "new"]
    finally:
        earlier.kill()
        await earlier.wait()
