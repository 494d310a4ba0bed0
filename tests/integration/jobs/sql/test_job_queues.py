"""Queues in each storage, also beyond the front that the dispatcher holds."""

import pytest

from clusterkit import current_job, job
from clusterkit.jobs.model import backlog

WAIT = 60.0


@job(queue="mail")
async def where() -> str:
    return current_job().node.id.name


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
