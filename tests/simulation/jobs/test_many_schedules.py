"""Schedules that wait for each other, and the reports of missed runs and of failed jobs, in virtual time."""

import asyncio
import logging
from collections import Counter
from itertools import pairwise

import pytest

from clusterkit import ConfigError, JobFailed, NoQuorum, current_job, job
from clusterkit.jobs.declaring import declarations
from clusterkit.jobs.dispatch import schedules
from clusterkit.jobs.storage.schedule_table import ScheduleTable
from clusterkit.node.admin.jobs import measure_jobs
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.warning_rows import FailingJobs
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
runs = []


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


@job
async def note(seconds: float = 0.0) -> None:
    runs.append((current_job().id.partition("@")[0], now()))
    await asyncio.sleep(seconds)


@pytest.fixture
def slow_steps(monkeypatch):
    """Let a few schedules take as long as very many: each batch has two, and takes five seconds."""
    advance = schedules.Schedules._advance

    async def slowly(self, name, *arguments):
        await asyncio.sleep(0 if name == "tick" else 5)
        return await advance(self, name, *arguments)

    monkeypatch.setattr(schedules, "_BATCH", 2)
    monkeypatch.setattr(schedules.Schedules, "_advance", slowly)


async def save_many(jobs, every, **options):
    await asyncio.gather(*(jobs.save_schedule(f"{number:02}", note, every=every, **options) for number in range(40)))
    return [f"{number:02}" for number in range(40)]


def missed(node):
    return sum(value for name, *_, value in measure_jobs(node) if name == "clusterkit_schedule_runs_skipped_total")


@pytest.mark.usefixtures("slow_steps")
async def test_schedules_that_are_due_together_all_run_and_a_frequent_one_goes_on():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        names = await save_many(jobs, 300, missed="skip")
        await asyncio.sleep(295)
        await jobs.save_schedule("tick", note, every=4, missed="skip")
        jobs.work(note)
        await asyncio.sleep(222)
        assert missed(sim["a"]) == 0
    assert sorted(name for name, _ in runs if name != "tick") == names
    ticks = [at for name, at in runs if name == "tick"]
    assert len(ticks) == 55
    assert max(later - earlier for earlier, later in pairwise(ticks)) < 11


@pytest.mark.usefixtures("slow_steps")
async def test_a_worker_that_has_just_started_treats_all_alike():
    async with SimCluster(1) as sim:
        names = await save_many(sim["a"].jobs, 600, missed="skip")
        await asyncio.sleep(650)
        sim["a"].jobs.work(note)
        await asyncio.sleep(120)
    assert sorted(name for name, _ in runs) == names


async def test_a_worker_that_takes_over_a_backlog_continues_it(monkeypatch):
    async def leave_it_to_another(*_):
        return 1.0

    async with SimCluster(1) as sim:
        names = await save_many(sim["a"].jobs, 100, missed="skip")
        with monkeypatch.context() as before:
            before.setattr(schedules.Schedules, "review", leave_it_to_another)
            sim["a"].jobs.work(note)
            await asyncio.sleep(180)
        await asyncio.sleep(5)
    assert sorted(name for name, _ in runs) == names


async def test_runs_that_are_skipped_are_counted_and_logged_as_sums(caplog):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await save_many(jobs, 200, missed="skip")
        await asyncio.sleep(500)
        jobs.work(note)
        await asyncio.sleep(5)
        assert (runs, missed(sim["a"])) == ([], 80)
        [record] = [record for record in caplog.records if record.levelno == logging.WARNING]
        assert "80 runs of job note because of downtime" in record.message

        await jobs.save_schedule("slow", note, every=10, args=[25], missed="skip")
        await asyncio.sleep(38)
        assert missed(sim["a"]) == 82
        await asyncio.sleep(40)
        assert "the previous run was unfinished" in caplog.text


async def test_a_new_worker_plans_no_saved_schedule_again(monkeypatch):
    planned, next_at = Counter(), schedules.Schedules._next_at

    def counting(self, name, *arguments):
        planned[name] += 1
        return next_at(self, name, *arguments)

    async with SimCluster(1) as sim:
        await sim["a"].jobs.cron(note, every=1_000, name="declared")
        await save_many(sim["a"].jobs, 1_000)
        await sim["a"].jobs.change_schedule("00", paused=True)
        await asyncio.sleep(5)
        monkeypatch.setattr(schedules.Schedules, "_next_at", counting)
        sim["a"].jobs.work(mail)  # to the dispatcher, a changed lease is like a new one
        await asyncio.sleep(70)
    assert set(planned) == {"declared"}


async def test_a_long_expression_is_refused_unless_it_is_stored_already(monkeypatch):
    long = "1," * 3_000 + "1 * * * * *"
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        with monkeypatch.context() as without_limit:
            without_limit.setattr(declarations, "_MAX_EXPRESSION", 10_000)
            await jobs.save_schedule("old", note, long)
        with pytest.raises(ConfigError, match="4,096"):
            await jobs.save_schedule("new", note, long)
        with pytest.raises(ConfigError, match="4,096"):
            await jobs.cron(note, long)
        with pytest.raises(ConfigError, match="4,096"):
            await jobs.change_schedule("old", expression=f"2,{long}")
        assert (await jobs.change_schedule("old", args=[0.5])).expression == long
        jobs.work(note)
        await asyncio.sleep(61)
    assert {name for name, _ in runs} == {"old"}


async def test_a_unique_key_that_contains_itself_is_refused():
    key = ["a"]
    key.append(key)
    async with SimCluster(1) as sim:
        with pytest.raises(TypeError, match="unique_key contains itself"):
            await sim["a"].jobs.submit(note, unique_key=key)


@job(retries=1, backoff=10)
async def mail() -> None:
    raise ConnectionError("refused")


async def test_status_warns_of_failed_attempts_while_they_are_recent():
    def warnings():
        found = list(FailingJobs(sim["a"]).problems(now() - 60, Thresholds()))
        assert all(problem.harmless and "refused" in problem.why for problem in found)
        return [(problem.what, problem.count) for problem in found]

    async with SimCluster(1) as sim:
        assert warnings() == []
        sim["a"].jobs.work(mail)
        handles = await sim["a"].jobs.enqueue_many(mail, [(), ()])
        await asyncio.sleep(1)
        assert warnings() == [("mail failed and was to be retried", 2)]
        for handle in handles:
            with pytest.raises(JobFailed):
                await handle.result()
        assert warnings()[0] == ("mail failed", 2)
        await asyncio.sleep(61)
        assert warnings() == []


async def test_schedules_that_cannot_be_read_hold_up_no_others(monkeypatch):
    read = ScheduleTable.read

    async def fail_for_some(self, name):
        if int(name) % 3 == 0:
            raise NoQuorum("its partition is down")
        return await read(self, name)

    monkeypatch.setattr(schedules, "_BATCH", 4)
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(note)
        names = await save_many(jobs, 30)
        await asyncio.sleep(5)
        runs.clear()
        monkeypatch.setattr(ScheduleTable, "read", fail_for_some)
        await asyncio.sleep(80)
        assert {name for name, _ in runs} == {name for name in names if int(name) % 3}


async def test_status_warns_while_a_worker_cannot_run_a_saved_schedule(monkeypatch):
    def warnings():
        return [(problem.what, problem.why) for problem in FailingJobs(sim["a"]).problems(now() - 1, Thresholds())]

    def lacking(*_, **__):
        raise ConfigError("it lacks cronsim")

    async with SimCluster(1) as sim:
        await sim["a"].jobs.save_schedule("nightly", note, "0 3 * * *")
        with monkeypatch.context() as patch:
            patch.setattr(schedules, "plan", lacking)
            sim["a"].jobs.work(note)
            for _ in range(10):
                await asyncio.sleep(29)
                assert warnings() == [("cannot run schedules such as 'nightly'", "it lacks cronsim")]
        await asyncio.sleep(100)
        assert warnings() == []
