"""Jobs that have not started in time are dropped, and everybody can see that."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from clusterkit import ConfigError, JobExpired, current_job, job
from clusterkit.jobs.storage.expiry import Expiry
from clusterkit.jobs.storage.table import JobTable
from clusterkit.node.admin.jobs import measure_jobs
from clusterkit.runtime import wall_time
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@job(expires=10)
async def ring(seconds: float = 0.0) -> str:
    await asyncio.sleep(seconds)
    return "rung"


@job
async def other() -> None:
    pass


@pytest.mark.parametrize("obstacle", ["paused", "no worker", "busy"])
async def test_a_dispatcher_drops_a_job_that_nobody_looks_at(obstacle, caplog):
    async with SimCluster(2) as sim:
        jobs, worker = sim["a"].jobs, sim["b"].jobs
        worker.work(other if obstacle == "no worker" else ring, concurrency=1)
        await (jobs.pause(ring) if obstacle == "paused" else jobs.submit(ring, [100], expires=1_000))
        await asyncio.sleep(3)
        handle = await jobs.enqueue(ring)
        await asyncio.sleep(9)
        assert "expired" not in caplog.text
        await asyncio.sleep(4)
        assert [entry.job_id for entry in caplog.records if "expired" in entry.message] == [handle.id]
        metrics = [*map(tuple, measure_jobs(sim["b"]))]
        assert {("clusterkit_jobs_expired_total", "ring", 1), ("clusterkit_jobs", "ring", "expired", 1)} <= {
            metric for metric in metrics if "duration" not in metric[0]
        }
        [info] = [info async for info in jobs.list(state="expired")]
        assert (info.id, info.is_finished, info.started_at) == (handle.id, True, None)
        assert [info async for info in jobs.list(state="cancelled")] == []
        assert await jobs.purge(state="expired") == 1


@pytest.mark.parametrize("reader", ["result", "info", "list", "counts", "enqueue"])
async def test_without_any_worker_whoever_reads_the_job_drops_it(reader, caplog):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        handle = await jobs.submit(ring, unique=True)
        if reader == "result":
            with pytest.raises(JobExpired):
                await handle.result(timeout=11)
        await asyncio.sleep(10.1)
        if reader == "info":
            assert (await handle.info()).state == "expired"
        elif reader == "list":
            assert [info.state async for info in jobs.list()] == ["expired"]
        elif reader == "counts":
            assert [(row.waiting, row.cancelled, row.expired) for row in await jobs.counts()] == [(0, 0, 1)]
        elif reader == "enqueue":
            assert not (await jobs.submit(ring, unique=True)).is_duplicate
        assert caplog.text.count("has expired") == 1


@pytest.mark.parametrize("producer", [ring, "ring"])
async def test_a_worker_does_not_start_a_late_job_even_if_its_producer_had_only_the_name(producer, monkeypatch):
    monkeypatch.setattr(Expiry, "announce", lambda *_: asyncio.sleep(0))
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        late = await jobs.enqueue(producer)
        await asyncio.sleep(11)
        jobs.work(ring)
        assert await (await jobs.enqueue(producer)).result() == "rung"
        with pytest.raises(JobExpired):
            await late.result()
        assert await late.retry()
        assert await late.result() == "rung"


async def test_a_job_that_was_claimed_ahead_does_not_start_late():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await jobs.enqueue_many(ring, [(0.0,)] * 60 + [(5.0,)], expires=1_000)
        late = await jobs.submit(ring, expires=4)
        jobs.work(ring, concurrency=1)
        with pytest.raises(JobExpired):
            await late.result()


async def test_seconds_count_from_the_due_time_and_a_datetime_is_taken_as_it_is():
    async with SimCluster(1) as sim:
        jobs, moment = sim["a"].jobs, datetime.fromtimestamp(int(wall_time()) + 20, UTC)
        jobs.work(ring)
        in_time = await jobs.submit(ring, delay=100, expires=timedelta(seconds=5))
        late = [await jobs.submit(ring, delay=100, expires=at) for at in (moment, datetime(1960, 1, 1, tzinfo=UTC))]
        assert (await late[0].info()).expires_at == moment
        assert await in_time.result() == "rung"
        assert [(await handle.info()).state for handle in late] == ["expired"] * 2
        for expires in (0, -1, "10", True, datetime(2030, 1, 1)):  # noqa: DTZ001
            with pytest.raises(ConfigError, match="expires"):
                await jobs.submit(ring, expires=expires)
        await jobs.purge()
        await asyncio.sleep(40)
        assert [key async for key, _ in sim["a"].store("clusterkit.jobs").items("expiry/")] == []


async def test_a_job_that_has_started_does_not_expire_while_it_runs_sleeps_or_waits_for_a_retry():
    @job(expires=5, backoff=20)
    async def slow() -> int:
        await asyncio.sleep(20)
        await current_job().sleep("pause", 20)
        return 1 // (current_job().attempt - 1)

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(slow)
        assert await (await sim["a"].jobs.enqueue(slow)).result() == 1


async def test_a_job_that_has_run_leaves_no_notice_until_its_deadline():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(ring)
        await jobs.submit("no worker", expires=1e6, id="waits")
        await (await jobs.submit(ring, expires=1e6)).result()
        assert [key.split("/")[2] async for key, _ in sim["a"].store("clusterkit.jobs").items("expiry/")] == ["waits"]


async def test_a_job_whose_producer_has_paused_after_its_notice_is_dropped_too(monkeypatch):
    add = JobTable.add

    async def add_late(*args):
        await asyncio.sleep(60)
        return await add(*args)

    monkeypatch.setattr(JobTable, "add", add_late)
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(other)
        await sim["a"].jobs.enqueue(ring)
        await asyncio.sleep(2)
        assert sim["a"].jobs.count_expired()["ring"] == 1


async def test_a_job_whose_arguments_fit_no_worker_expires():
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(other)
        with pytest.raises(JobExpired):
            await (await sim["a"].jobs.submit("other", [1], expires=5)).result(timeout=8)


async def test_a_replacement_brings_its_own_deadline():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(other)
        handle = await jobs.submit(ring, unique=True)
        await jobs.submit(ring, unique=True, replace=True, expires=100)
        await asyncio.sleep(95)
        assert (await handle.info()).state == "waiting"
        await asyncio.sleep(10)
        assert jobs.count_expired() == {"ring": 1}


async def test_a_parent_gets_the_expiry_of_its_child_in_every_run():
    @job
    async def parent() -> str:
        try:
            return await current_job().call("ring", ring)
        except JobExpired:
            await current_job().sleep("pause", 10)
            return "too late"

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(parent)
        handle = await sim["a"].jobs.enqueue(parent)
        assert await handle.result(timeout=30) == "too late"
        assert [*(await handle.steps())[0].children.values()] == ["expired"]


async def test_a_restarted_member_reports_waiting_jobs_once_it_has_counted_them(tmp_path):
    async with SimCluster(1, state_dir=tmp_path) as sim:
        await sim["a"].jobs.enqueue(other)
        sim.crash("a")
        await sim.restart("a")
        assert not [*measure_jobs(sim["a"])]
        await sim["a"].jobs.counts()
        for _ in range(40):  # ten minutes of scrapes
            await asyncio.sleep(15)
            metrics = [*map(tuple, measure_jobs(sim["a"]))]
        assert ("clusterkit_jobs", "other", "waiting", 1) in metrics
        assert ("clusterkit_jobs_workers", "other", 0) in metrics
