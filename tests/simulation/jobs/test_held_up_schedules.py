"""A run that holds up its schedule is reported in the log, the status and the metrics. Other long runs are not."""

import asyncio

import pytest

from clusterkit import ConfigError, RetryJob, cron, job
from clusterkit.jobs.dispatch import schedules
from clusterkit.node.admin.jobs import measure_jobs
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.warning_rows import FailingJobs
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


@job
async def export(seconds: float = 86_400.0) -> None:
    await asyncio.sleep(seconds)


@job
async def postpone() -> None:
    raise RetryJob(86_400, "not yet")


@cron(every=60)
@job
async def invoices() -> None:
    await asyncio.Event().wait()


def held_up(node):
    return [row[1] for row in measure_jobs(node) if row[0] == "clusterkit_schedules_held_up" and row[2]]


def warnings(caplog):
    return [message for message in caplog.messages if "held up" in message]


@pytest.mark.parametrize("missed", ["once", "skip"])
async def test_a_hung_run_is_reported_without_a_gap_until_it_is_cancelled(missed, caplog):
    async with SimCluster(1) as sim:
        node = sim["a"]
        node.jobs.work(export)
        await node.jobs.save_schedule("100%s", export, every=200, missed=missed)
        await asyncio.sleep(690)
        assert held_up(node) == warnings(caplog) == []
        await asyncio.sleep(90)
        for _ in range(20):
            assert held_up(node) == ["export"]
            await asyncio.sleep(10)
        [problem] = FailingJobs(node).problems(now(), Thresholds())
        assert "100%s" in problem.what
        [schedule], [warning] = await node.jobs.schedules(), warnings(caplog)
        assert schedule.last_id in warning
        await node.jobs.handle(schedule.last_id).cancel()
        await asyncio.sleep(100)
        assert held_up(node) == []


async def test_of_several_long_runs_only_the_one_that_holds_up_a_schedule_is_reported(caplog):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(export, postpone, invoices, concurrency=50)
        await jobs.enqueue(export)
        await jobs.save_schedule("overlaps", export, every=60, overlap=True)
        await jobs.save_schedule("falls behind", export, every=10, args=[100.0], missed="all")
        await jobs.save_schedule("retries", postpone, every=60)
        for name in ("paused", "removed"):
            await jobs.save_schedule(name, export, every=60)
        await asyncio.sleep(130)
        await jobs.change_schedule("paused", paused=True)
        await jobs.remove_schedule("removed")
        await asyncio.sleep(500)
        assert held_up(sim["a"]) == ["invoices"]
        assert len(warnings(caplog)) == 1
        await jobs.pause(invoices)
        await asyncio.sleep(100)
        assert held_up(sim["a"]) == []


async def test_a_schedule_that_the_worker_cannot_read_is_held_up(monkeypatch):
    def lacking(*_, **__):
        raise ConfigError("it lacks cronsim")

    async with SimCluster(1) as sim:
        await sim["a"].jobs.save_schedule("nightly", export, "0 3 * * *")
        monkeypatch.setattr(schedules, "plan", lacking)
        sim["a"].jobs.work(postpone)
        await asyncio.sleep(30)
        assert held_up(sim["a"]) == ["export"]
