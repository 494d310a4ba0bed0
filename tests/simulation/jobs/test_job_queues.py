"""A worker that is given queues runs the jobs in them and no others, and everybody can see a queue without a worker."""

import asyncio
from dataclasses import asdict
from datetime import datetime

import pytest

from clusterkit import ConfigError, cron, current_job, job
from clusterkit.node.admin.status.health import job_problems
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@job(queue="mail")
async def send() -> str:
    return current_job().node.id.name


@job(retries=1)
async def plain(failures: int = 0) -> str:
    assert current_job().attempt > failures
    return current_job().node.id.name


@job
async def parent() -> list[str]:
    return [await current_job().call("send", send), current_job().node.id.name]


@cron("* * * * *")
@job(queue="reports")
async def report() -> str:
    return current_job().node.id.name


async def test_each_job_goes_to_a_worker_of_its_queue():
    async with SimCluster(3) as sim:
        for name, queues in {"a": ["mail"], "b": ["default"], "c": ["urgent", "reports"]}.items():
            sim[name].jobs.work(send, plain, parent, queues=queues)
        jobs = sim["a"].jobs
        calls = [
            (send, (), {}, "a", "mail"),
            ("send", (), {}, "a", None),
            (plain, (), {}, "b", None),
            (send, (), {"queue": "default"}, "b", "default"),
            (send, (), {"queue": "urgent", "unique": True}, "c", "urgent"),
            ("plain", [1], {"queue": "urgent", "delay": 5}, "c", "urgent"),
            (parent, (), {"queue": "reports"}, ["a", "c"], "reports"),
        ]
        for function, args, options, worker, queue in calls * 3:
            handle = await jobs.submit(function, args, **options)
            assert (await handle.result(60), (await handle.info()).queue) == (worker, queue)
        handles = await jobs.enqueue_many(plain, [()] * 30, queue="mail")
        assert {await handle.result(60) for handle in handles} == {"a"}


async def test_a_queue_without_a_worker_is_reported_and_holds_up_no_other():
    async with SimCluster(2) as sim:
        jobs = sim["a"].jobs
        jobs.work(send, plain, queues=["mail"], concurrency=1)
        stuck = await jobs.enqueue_many(send, [()] * 1_200, queue="bulk", priority=1)
        unstated = await jobs.enqueue(plain)
        assert await (await jobs.enqueue(send)).result(60) == "a"
        assert [(row.name, row.workers, row.queues, row.unserved, row.unfit) for row in await jobs.counts()] == [
            ("plain", [], {}, [], 0),
            ("send", ["a"], {"bulk": 1_200}, ["bulk"], 0),
        ]
        assert "--queue=bulk" in str(job_problems([*map(asdict, await jobs.counts())], 300))
        for handle, queue in ((stuck[0], "'bulk'"), (unstated, "'default'")):
            with pytest.raises(TimeoutError, match=f"no worker takes .*{queue}"):
                await handle.result(1)
        assert await stuck[0].cancel()
        assert await stuck[0].retry()
        assert (await stuck[0].info()).queue == "bulk"
        sim["b"].jobs.work(send, plain)
        assert {await handle.result(600) for handle in (unstated, *stuck[:3])} == {"b"}
        assert [row.unserved for row in await jobs.counts()] == [[], []]


async def test_only_a_worker_of_its_queue_declares_and_runs_a_schedule():
    async with SimCluster(2) as sim:
        sim["a"].jobs.work(report, plain, queues=["default"])
        await asyncio.sleep(130)
        assert await sim["a"].jobs.schedules() == []
        sim["b"].jobs.work(report, queues=["reports"])
        await asyncio.sleep(200)
        assert {info.result async for info in sim["a"].jobs.list(report, state="done")} == {"b"}


async def test_invalid_queues_are_refused_before_anything_changes():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        for name in ("", "a b", "a,b", "a\n", "+unique", "x" * 101, 7, ["mail"], datetime):
            with pytest.raises(ConfigError, match="queue"):
                job(queue=name)
            with pytest.raises(ConfigError, match="queue"):
                await jobs.submit(send, queue=name)
        for queues in ("mail", [], [""], 3):
            with pytest.raises(ConfigError, match="queue"):
                jobs.work(send, queues=queues)
        assert await jobs.counts() == []
        jobs.work(send, queues=["mail"])
        jobs.work(send, queues=iter(["mail"]))
        with pytest.raises(ConfigError, match="other queues"):
            jobs.work(send, queues=["bulk"])
