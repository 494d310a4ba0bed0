"""A job that ends may leave its slot of a ``cluster_concurrency`` to the next job of its worker."""

import asyncio
from itertools import pairwise

import pytest

from clusterkit import current_job, job
from clusterkit.jobs.dispatch.dispatcher import Dispatchers
from clusterkit.jobs.model.backlog import JobBacklog
from clusterkit.jobs.working.lease import ClusterLimit
from clusterkit.jobs.working.worker import Worker
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster
from tests.support.counting import Work

pytestmark = pytest.mark.simulation(seed=1)


class Load:
    """A limited job, and what its functions have seen."""

    def __init__(self, seconds=0.05, **limits):
        self.running = self.peak = 0
        self.labels, self.workers, self.times = [], [], []

        @job(**limits)
        async def work(label: str = "") -> None:
            self.labels.append(label)
            self.workers.append(current_job().node.id.name)
            self.times.append(now())
            self.running += 1
            self.peak = max(self.peak, self.running)
            try:
                await asyncio.sleep(seconds)
                if label == "parent":
                    await current_job().node.jobs.enqueue(work, "urgent")
            finally:
                self.running -= 1

        self.job = work

    async def begin(self, sim, jobs, workers):
        self.handles = await sim["a"].jobs.enqueue_many(self.job, [()] * jobs)
        for name in workers:
            sim[name].jobs.work(self.job)

    async def started(self, jobs):
        while len(self.labels) < jobs:
            await asyncio.sleep(0.01)

    async def finish(self):
        for handle in self.handles:
            await handle.result(120)


@pytest.fixture
def work(monkeypatch):
    counts = Work()
    counts.count(monkeypatch, ClusterLimit, "release", lambda _: ["slot"])
    return counts


async def test_a_backlog_takes_few_slots_and_frees_them_all(work):
    load = Load(cluster_concurrency=4)
    async with SimCluster(3) as sim:
        await load.begin(sim, 60, "ab")
        await load.finish()
        assert (len(load.labels), load.peak) == (60, 4)
        assert work["slot"] < 12
        assert [value async for _, value in sim["a"].store("clusterkit.jobs").items("limit/")] == [[1]]


@pytest.mark.parametrize("worker", "ab")
async def test_no_more_jobs_than_the_limit_are_counted_as_running(worker):
    load, counted = Load(cluster_concurrency=2), set()
    async with SimCluster(3, conditions=Conditions(latency=0.002)) as sim:
        await load.begin(sim, 40, worker)
        while len(load.labels) < 40:
            counted.update(counts.running for counts in await sim["a"].jobs.counts())
            await asyncio.sleep(0.007)
    assert max(counted) == 2


@pytest.mark.parametrize("limit", [1, 3])
async def test_the_workers_keep_the_limit_although_the_dispatcher_does_not(limit, monkeypatch):
    monkeypatch.setattr(JobBacklog, "_is_limited", lambda *_: False)
    load = Load(cluster_concurrency=limit)
    async with SimCluster(3) as sim:
        await load.begin(sim, 40, "ab")
        await load.finish()
    assert (len(load.labels), load.peak) == (40, limit)


async def test_a_new_worker_gets_a_slot_soon():
    load = Load(0.5, cluster_concurrency=6)
    async with SimCluster(3) as sim:
        await load.begin(sim, 36, "a")
        await load.started(6)
        sim["b"].jobs.work(load.job)
        await load.finish()
    assert "b" in load.workers[:24]


async def test_a_slot_is_freed_every_five_seconds(work):
    load = Load(2, cluster_concurrency=2)
    async with SimCluster(1) as sim:
        await load.begin(sim, 18, "a")
        await load.finish()
    assert work["slot"] == 6


async def test_a_slot_is_freed_for_a_job_that_only_another_worker_takes():
    load = Load(0.2, queue="bulk", cluster_concurrency=2)
    async with SimCluster(3) as sim:
        for name, queue in zip("abc", ["bulk", "bulk", "special"], strict=True):
            sim[name].jobs.work(load.job, queues=[queue], concurrency=1, order="turns")
        await asyncio.sleep(3)  # all have found the dispatcher
        await sim["a"].jobs.enqueue_many(load.job, [()] * 80)
        await load.started(10)
        await (await sim["c"].jobs.submit(load.job, ["urgent"], queue="special", priority=5)).result(30)
    assert load.labels.index("urgent") < 20


async def test_an_urgent_job_that_a_job_enqueues_gets_its_slot(monkeypatch):
    put = JobBacklog.put  # the dispatcher lags behind the store
    monkeypatch.setattr(
        JobBacklog, "put", lambda *arguments: asyncio.get_running_loop().call_later(0.005, put, *arguments)
    )
    load = Load(cluster_concurrency=2)
    async with SimCluster(3, conditions=Conditions(0.01, 0.0)) as sim:
        for _ in range(12):
            await sim["a"].jobs.enqueue(load.job, "parent", priority=-1)
        sim["a"].jobs.work(load.job, concurrency=1, order="turns")
        await load.started(24)
    assert load.labels == ["parent", "urgent"] * 12


async def test_an_outcome_does_not_wait_for_a_slow_dispatcher(monkeypatch):
    answers = asyncio.Event()

    async def take_now(*_):
        await answers.wait()
        return []

    monkeypatch.setattr(Dispatchers, "take_now", take_now)
    load = Load(cluster_concurrency=2)
    async with SimCluster(1) as sim:
        await load.begin(sim, 3, "a")
        assert [await handle.result(5) for handle in load.handles[:2]] == [None, None]
        answers.set()
        await load.finish()


async def test_no_job_starts_in_a_slot_from_before_a_gap_in_the_lease(work, monkeypatch):
    find_successor = Worker._find_successor

    def after_a_gap(worker, ended):
        worker.lease.lapses += 1
        return find_successor(worker, ended)

    monkeypatch.setattr(Worker, "_find_successor", after_a_gap)
    load = Load(cluster_concurrency=2)
    async with SimCluster(1) as sim:
        await load.begin(sim, 10, "a")
        await load.finish()
    assert work["slot"] >= len(load.labels) == 10


@pytest.mark.parametrize("limit", [None, 4])
async def test_short_jobs_keep_their_rate_limit(limit):
    load = Load(0.001, rate_limit=(10, 1), cluster_concurrency=limit)
    async with SimCluster(3) as sim:
        await load.begin(sim, 30, "abc")
        await load.finish()
    assert all(later - start >= 1 for first in range(10) for start, later in pairwise(load.times[first::10]))
    assert load.peak <= (limit or 10)
