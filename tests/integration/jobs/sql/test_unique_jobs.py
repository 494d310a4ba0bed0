"""Unique and expiring jobs on each kind of storage, and through each way in."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

import clusterkit.sync
from clusterkit import JobExpired, connect, job
from clusterkit.testing import IsolatedJobs
from tests.support.nodes import eventually

WAIT = 60.0
PAST = datetime(2020, 1, 1, tzinfo=UTC)


@job(unique_key="page")
async def render(page: int, text: str = "") -> str:
    return text


@job(unique_key=lambda page, _: ("page", page), replace=True, expires=3_600)
def save(page: int, text: str) -> str:
    return text


@pytest.mark.parametrize("kind", ["memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
async def test_members_and_a_client_compete_for_keys(kind, make_storage, caplog):
    nodes = await make_storage(kind).start(2)
    async with connect("shop") as client:
        queues = [owner.jobs for owner in (*nodes, client)]
        calls = (queue.enqueue(render, page) for page in range(5) for queue in queues * 2)
        handles = await asyncio.gather(*calls)
        assert len({handle.id for handle in handles}) == sum(not handle.is_duplicate for handle in handles) == 5
        await asyncio.gather(*(queue.enqueue(save, 1, "draft", delay=3_000) for queue in queues * 2))
        last = await client.jobs.enqueue(save, 1, "final")
        unread = await client.jobs.submit("no worker", expires=0.2)
        nodes[0].jobs.work(render, save)
        await eventually(lambda: f"{unread.id} (no worker) has expired" in caplog.text, WAIT)
        assert (last.is_duplicate, await last.result(WAIT)) == (True, "final")
        await asyncio.gather(*(handle.result(WAIT) for handle in handles))
        counts = {row.name: (row.done, row.waiting + row.cancelled, row.expired) for row in await client.jobs.counts()}
        assert counts == {"no worker": (0, 0, 1), "render": (5, 0, 0), "save": (1, 0, 0)}
        assert [info.id async for info in client.jobs.list(state="expired")] == [unread.id]


def enqueue_in_threads(jobs):
    """Use a blocking queue without a worker, and return the handles of the jobs that wait."""
    with ThreadPoolExecutor(4) as threads:
        handles = [*threads.map(lambda _: jobs.enqueue(render, 7, "once"), range(8))]
    [first] = [handle for handle in handles if not handle.is_duplicate]
    assert jobs.submit("render", [7], unique_key=7).id == first.id
    drafts = jobs.enqueue_many(save, [(1, "a"), (1, "b")])
    assert [handle.is_duplicate for handle in (*drafts, jobs.enqueue(save, 1, "final"))] == [False, True, True]
    with pytest.raises(JobExpired):
        jobs.submit("render", [8], expires=PAST).result(WAIT)
    return first, drafts[0]


@pytest.mark.parametrize("is_client", [False, True])
async def test_blocking_nodes_and_clients_do_the_same(database, is_client):
    def use():
        with clusterkit.sync.Node("shop", database=database.url) as node, clusterkit.sync.connect("shop") as client:
            handles = enqueue_in_threads((client if is_client else node).jobs)
            node.jobs.work(render, save)
            return [handle.result(WAIT) for handle in handles]

    assert await asyncio.to_thread(use) == ["once", "final"]


def test_an_isolated_queue_does_the_same():
    with IsolatedJobs() as queue, clusterkit.sync.Node("shop") as node:
        enqueue_in_threads(node.jobs)
        assert [info.result for info in queue.run()] == ["once", "final"]
        assert [info.args for info in queue.enqueued(state="expired")] == [[8]]


def test_an_eager_job_has_ended_so_the_next_is_no_duplicate_and_a_late_one_does_not_run():
    with IsolatedJobs(eager=True), clusterkit.sync.Node("shop") as node:
        handles = [node.jobs.enqueue(save, 1, text, delay=600) for text in "ab"]
        assert [(handle.is_duplicate, handle.info().result) for handle in handles] == [(False, "a"), (False, "b")]
        assert node.jobs.submit(render, [7], expires=PAST).info().state == "expired"
