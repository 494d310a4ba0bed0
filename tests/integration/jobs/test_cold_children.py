"""A job keeps its place in a rate limit while its child process starts, for a time that grows with the period."""

import asyncio
import sys
from dataclasses import replace

import pytest

from clusterkit import Node, job
from clusterkit.jobs.working import attempt
from tests.conftest import QUICK, eventually
from tests.integration.jobs.spawned_jobs import hourly
from tests.integration.jobs.test_process_jobs import WAIT, is_running, pids_in
from tests.support.rates import wait_for_holders

pytestmark = pytest.mark.slow


@pytest.fixture
def blocker(tmp_path, monkeypatch):
    """A file for whose removal the imports of a child wait."""
    monkeypatch.setenv("IMPORT_BLOCKER", str(tmp_path / "blocker"))
    monkeypatch.setenv("IMPORT_PID_FILE", str(tmp_path / "pid"))
    (tmp_path / "blocker").touch()
    return tmp_path / "blocker"


async def test_an_urgent_job_keeps_its_turn_beside_a_warm_worker(start_node, blocker, tmp_path):
    @job(name="hourly", rate_limit=(1, 3_600))
    def warm() -> int:
        return 0

    node = await start_node("worker")
    node.jobs.work(hourly, concurrency=1)
    urgent = await node.jobs.enqueue(hourly, priority=10)
    [pid] = await pids_in(tmp_path / "pid")

    other = await start_node("other", seeds=(node,))
    other.jobs.work(warm)
    ordinary = await other.jobs.enqueue(warm)
    await asyncio.sleep(1)  # enough for the ordinary job to start, if the place were free
    blocker.unlink()
    assert await urgent.result(WAIT) == pid
    assert (await ordinary.info()).state == "waiting"


@pytest.mark.parametrize(("period", "seconds"), [(0.3, 0.1), (1, 0.1), (61, 15), (600, 60), (86_400, 60)])
async def test_the_wait_for_a_child_grows_with_the_period_up_to_a_minute(start_node, monkeypatch, period, seconds):
    timeouts, wait = [], asyncio.wait

    def record(futures, **options):
        if sys._getframe(1).f_code is attempt.JobAttempt._wait_for_child.__code__:
            timeouts.append(options["timeout"])
        return wait(futures, **options)

    @job(name="call", process=True, rate_limit=(1, period))
    def call() -> None: ...

    monkeypatch.setattr(asyncio, "wait", record)
    node = await start_node("worker")
    node.jobs.work(call)
    await (await node.jobs.enqueue(call)).result(WAIT)
    assert timeouts == [seconds]


@pytest.mark.parametrize("end", ["cancellation", "stop"])
async def test_a_job_that_ends_while_it_keeps_its_place_frees_that_at_once(end, blocker, tmp_path, monkeypatch):
    monkeypatch.setattr(attempt, "_MAX_CHILD_WAIT", 3_600)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    database, config = f"sqlite:///{tmp_path}/jobs.db", replace(QUICK, job_drain_timeout=0.1)
    async with (
        Node("shop", database=database, config=config) as node,
        Node("shop", database=database, config=config) as worker,
    ):
        worker.jobs.work(hourly)
        handle = await node.jobs.enqueue(hourly)
        [pid] = await pids_in(tmp_path / "pid")
        await wait_for_holders(node, "hourly", tokens=1, starts=0)

        await node.jobs.pause(hourly)
        await (handle.cancel() if end == "cancellation" else worker.aclose())
        await eventually(lambda: not is_running(pid), WAIT)
        await wait_for_holders(node, "hourly", tokens=0, starts=0)
