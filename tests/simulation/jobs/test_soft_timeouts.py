"""An async job gets `SoftTimeout` wherever it waits, and may clean up until its hard limit."""

import asyncio
from contextlib import suppress

import pytest

from clusterkit import ConfigError, GenServer, JobFailed, RetryJob, SoftTimeout, call, current_job, job
from clusterkit.jobs.running.soft_limit import SoftLimit
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@pytest.fixture
async def run():
    async def run(function, *args):
        sim["a"].jobs.work(function)
        return await (await sim["a"].jobs.enqueue(function, *args)).result(600)

    async with SimCluster(1) as sim:
        yield run


async def in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(1_000))


async def at_lock():
    async with (lock := asyncio.Lock()):
        await lock.acquire()


async def in_timeout():
    async with asyncio.timeout(500):
        await asyncio.sleep(1_000)


class Slow(GenServer):
    @call
    async def answer(self) -> None:
        await asyncio.sleep(20)


async def at_actor():
    current_job().node.spawn(Slow(), "slow")
    await current_job().node.ref(Slow, "slow").with_(timeout=500).call(Slow.answer)


async def for_result():
    await (await current_job().node.jobs.enqueue("nobody")).result()


WAITS = {
    "actor": at_actor,
    "result": for_result,
    "sleep": lambda: asyncio.sleep(1_000),
    "gather": lambda: asyncio.gather(asyncio.sleep(1_000), asyncio.sleep(1_000)),
    "wait_for": lambda: asyncio.wait_for(asyncio.sleep(1_000), 500),
    "group": in_group,
    "lock": at_lock,
    "timeout": in_timeout,
    "step": lambda: current_job().step("slow", asyncio.sleep, 1_000),
}


@pytest.mark.parametrize("wait", WAITS)
async def test_a_job_cleans_up_and_returns(run, wait):
    @job(soft_timeout=10, timeout=60, retries=0)
    async def export() -> list[int]:
        began = now()
        try:
            await WAITS[wait]()
        except SoftTimeout:
            caught = now() - began
            with pytest.raises(TimeoutError):  # no request to cancel is left behind
                await asyncio.wait_for(asyncio.sleep(1_000), 30)
        return [round(caught), asyncio.current_task().cancelling()]

    assert await run(export) == [10, 0]


async def test_an_uncaught_one_fails_each_attempt_like_any_exception(run):
    cleaned = []

    @job(soft_timeout=10, retries=1)
    async def export() -> None:
        try:
            await asyncio.sleep(1_000)
        finally:
            await asyncio.sleep(20)
            cleaned.append(current_job().attempt)

    with pytest.raises(JobFailed, match=r"SoftTimeout: .* 10 s") as failed:
        await run(export)
    assert cleaned == [1, 2]
    assert "in export" in failed.value.traceback


async def test_the_hard_limit_still_ends_a_job_that_continues(run):
    caught = []

    @job(soft_timeout=10, timeout=20, retries=0)
    async def stubborn() -> None:
        while True:
            try:
                await asyncio.sleep(1_000)
            except Exception as error:
                caught.append(error)

    with pytest.raises(JobFailed, match=r"TimeoutError: .* 20 s"):
        await run(stubborn)
    assert [isinstance(error, SoftTimeout) for error in caught] == [True]


async def test_cancellations_before_the_limit_are_ordinary_ones(run):
    @job(soft_timeout=10, retries=0)
    async def quick() -> str:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.sleep(5)
        await current_job().sleep("pause", 100)  # each run has the whole time
        return "done"

    assert await run(quick) == "done"


@pytest.mark.parametrize("caught", [(), SoftTimeout])
@pytest.mark.parametrize("branches", [1, 2])
async def test_the_next_attempt_repeats_only_the_interrupted_steps(run, branches, caught):
    started = []

    async def work(name: str, seconds: float) -> None:
        started.append(name)
        await asyncio.sleep(seconds)

    @job(soft_timeout=10, retries=1)
    async def export() -> int:
        step = current_job().step
        await step("first", work, "first", 8)
        rest = [step(f"rest {number}", work, "rest", 8) for number in range(branches)]
        with suppress(caught):
            await (asyncio.gather(*rest) if branches > 1 else rest[0])
            return current_job().attempt
        raise RetryJob(0)

    assert await run(export) == 2
    assert started == ["first", *["rest"] * 2 * branches]


@pytest.mark.parametrize("branches", [1, 2])
async def test_a_job_that_waits_after_its_limit_takes_the_same_path_again(run, branches):
    started = []

    async def work() -> None:
        started.append(now())
        await asyncio.sleep(1_000)

    @job(soft_timeout=10, retries=0)
    async def export() -> str:
        steps = [current_job().step(f"part {number}", work) for number in range(branches)]
        try:
            await (asyncio.gather(*steps) if branches > 1 else steps[0])
        except SoftTimeout:
            await current_job().sleep("pause", 60)
            return "partial"
        return "whole"

    assert (await run(export), len(started)) == ("partial", branches)


async def test_a_limit_that_cannot_work_is_refused():
    with pytest.raises(ConfigError, match=r"thread.*process=True"):
        job(soft_timeout=1)(lambda: None)
    for options in ({"soft_timeout": 5, "timeout": 5}, {"soft_timeout": 0}, {"soft_timeout": "5"}):
        with pytest.raises(ConfigError, match="soft_timeout"):
            job(**options)


async def test_a_cancellation_at_the_moment_of_the_soft_limit_stays_a_cancellation():
    limit = SoftLimit(1, lambda: task.cancel())  # noqa: PLW0108 - the task does not exist yet
    task = asyncio.create_task(limit.wait(asyncio.sleep(100)))
    await asyncio.wait([task])
    assert task.cancelled()
