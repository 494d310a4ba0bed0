"""Declaring workers and schedules, and draining, on simulated clusters."""

import asyncio

import pytest

from clusterkit import Config, ConfigError, MessageTooLarge, cron, current_job, job, sync
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

simulation = pytest.mark.simulation(seed=1)


@job
async def report(kind: str = "") -> None: ...


@job
async def tidy() -> None: ...


@job(name="report")
async def namesake() -> None: ...


CONFLICTS = {
    "concurrency": [("work", report), ("work", report, {"concurrency": 2})],
    "other jobs": [("work", report, tidy), ("work", tidy)],
    "one name": [("work", report, namesake)],
    "one name later": [("cron", report, "@daily"), ("work", namesake)],
    "expression": [("cron", report, "@daily"), ("cron", report, "@weekly")],
    "arguments": [("cron", report, "@daily"), ("cron", report, "@daily", {"args": ["x"]})],
    "no concurrency": [("work", report, {"concurrency": 0})],
    "only a name": [("cron", "report", "@daily")],
    "missed": [("cron", report, "@daily", {"missed": "never"})],
}


def declare(jobs, method, *args):
    options = args[-1] if isinstance(args[-1], dict) else {}
    return getattr(jobs, method)(*args[: -1 if options else None], **options)


@pytest.mark.parametrize("calls", CONFLICTS.values(), ids=CONFLICTS)
def test_conflicts_raise_before_a_blocking_node_is_open(calls):
    node = sync.Node("declarations")
    try:
        for call in calls[:-1] * 2:  # repeating a declaration is harmless
            declare(node.jobs, *call)
        with pytest.raises(ConfigError):
            declare(node.jobs, *calls[-1])
        assert "not open" in repr(node)
    finally:
        node.close()


@simulation
@pytest.mark.parametrize("calls", CONFLICTS.values(), ids=CONFLICTS)
async def test_conflicts_raise_on_an_open_node(calls):
    async def run(call):
        if (declared := declare(sim["a"].jobs, *call)) is not None:
            await declared

    async with SimCluster("a") as sim:
        for call in calls[:-1] * 2:
            await run(call)
        with pytest.raises(ConfigError):
            await run(calls[-1])


def test_the_decorator_names_its_mistakes():
    def fresh():
        return job(lambda number=0: None)

    with pytest.raises(ConfigError, match="put @cron above"):
        cron("@daily")(lambda: None)
    with pytest.raises(ConfigError, match="needs an expression"):
        cron(fresh())
    with pytest.raises(ConfigError, match="its own name="):
        cron("@daily")(cron("@weekly")(fresh()))
    with pytest.raises(TypeError, match="do not fit"):
        cron("@daily", args=[1, 2])(fresh())
    with pytest.raises(MessageTooLarge):
        cron("@daily", args=["x" * 5_000])(fresh())


@simulation
async def test_a_worker_declares_the_schedules_of_its_jobs():
    runs = []

    @cron("*/10 * * * * *", args=["often"])
    @cron("@yearly", args=["year"], name="yearly", timezone="america/new_york ")
    @job
    async def note(kind: str) -> None:
        runs.append(kind)

    async with SimCluster("ab") as sim:
        for name in "ab":
            sim[name].jobs.work(note)
        await asyncio.sleep(35)
        zones = {schedule.name: schedule.timezone for schedule in await sim["a"].jobs.schedules()}
    assert (runs, zones) == (["often"] * 3, {"note": "UTC", "yearly": "America/New_York"})


@simulation
async def test_a_schedule_skips_only_a_waiting_run_of_its_earlier_declaration():
    async with SimCluster("a") as sim:
        jobs = sim["a"].jobs
        await jobs.cron("removed", "*/10 * * * * *", name="export", work=False)
        await asyncio.sleep(55)
        assert [info.name async for info in jobs.list()] == ["removed"], "runs must not pile up without a worker"
        await jobs.cron(report, "*/10 * * * * *", name="export")
        await asyncio.sleep(55)
        assert len([info async for info in jobs.list(report, state="done")]) >= 5
        assert [info.state async for info in jobs.list("removed")] == ["waiting"]


@job
async def long_job(seconds: float) -> int:
    await asyncio.sleep(seconds)
    await current_job().node.store("marks").put("done", True)
    return current_job().attempt


@simulation
@pytest.mark.parametrize(
    ("settings", "limit"),
    [
        ({}, 20),
        ({"job_drain_timeout": 40}, 40),
        ({"drain_timeout": 50}, 30),
        ({"drain_timeout": 5, "job_drain_timeout": 20}, 20),
    ],
)
async def test_jobs_get_their_own_time_to_finish(settings, limit):
    async with SimCluster("abc", config=Config(**settings)) as sim:
        sim["a"].jobs.work(long_job)
        short, long = [await sim["b"].jobs.enqueue(long_job, seconds) for seconds in (limit + 1, limit + 3)]
        await asyncio.sleep(2)
        await sim.stop("a")
        assert await short.result(1) == 1
        assert ((info := await long.info()).state, info.attempts) == ("waiting", 0)


@simulation
async def test_cancelling_the_close_ends_the_draining():
    async with SimCluster("abc", config=Config(job_drain_timeout=3_600)) as sim:
        sim["a"].jobs.work(long_job)
        handle = await sim["b"].jobs.enqueue(long_job, 1_000)
        await asyncio.sleep(2)
        began = now()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await sim["a"].aclose()
        assert now() - began < 7  # virtual time
        assert ((info := await handle.info()).state, info.attempts) == ("waiting", 0)
