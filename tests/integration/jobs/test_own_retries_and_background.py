"""``RetryJob(retries=)`` and ``current_job().in_background``."""

import asyncio
import threading
import time
from functools import partial

import pytest

from clusterkit import ConfigError, JobFailed, RetryJob, UsageError, current_job, job

WAIT = 60.0


@pytest.fixture
async def run(start_node):
    node = await start_node("worker")

    async def run(function):
        node.jobs.work(function)
        handle = await node.jobs.enqueue(function)
        async with asyncio.timeout(WAIT):
            return [info async for info in handle.watch()][-1]

    return run


@pytest.mark.parametrize(("own", "given"), [(0, 2), (5, 0)])
@pytest.mark.parametrize("process", [False, True])
async def test_a_requested_retry_may_bring_its_own_limit(run, process, own, given):
    @job(retries=own, process=process)
    def postpone():
        raise RetryJob(0, retries=given)

    info = await run(postpone)
    assert (info.state, info.attempts) == ("failed", given + 1)


async def test_that_limit_does_not_apply_to_a_later_failure(run):
    @job(retries=0, backoff=0)
    def postpone():
        raise RetryJob(0, retries=9) if current_job().attempt == 1 else OSError

    info = await run(postpone)
    assert (info.error, info.attempts) == ("OSError", 2)


async def test_an_attribute_of_a_subclass_is_not_that_limit(run):
    class Throttled(RetryJob):
        retries = 9

    @job(retries=1)
    def postpone():
        raise Throttled(0)

    assert (await run(postpone)).attempts == 2
    with pytest.raises(ConfigError, match="retries"):
        RetryJob(0, retries=-1)


@pytest.mark.parametrize("fails", [False, True])
async def test_an_attempt_ends_after_its_background_work(run, fails):
    def append(number):
        has_returned.wait(WAIT)
        time.sleep(0.1 if number == 0 else 0)
        done.append((number, current_job().name))

    @job(retries=0)
    async def parent():
        for number in range(3):
            current_job().in_background(partial(append, number))
        has_returned.set()
        assert not fails

    done, has_returned = [], threading.Event()
    assert (await run(parent)).state == ("failed" if fails else "done")
    assert done == [(0, "parent"), (1, "parent"), (2, "parent")]


async def test_background_work_that_fails_fails_the_attempt(start_node):
    @job(retries=0)
    async def parent():
        current_job().in_background(lambda: 1 / 0)

    node = await start_node("worker")
    node.jobs.work(parent)
    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        await (await node.jobs.enqueue(parent)).result(WAIT)


async def test_background_work_needs_a_running_async_job(run):
    @job(retries=0)
    def plain():
        current_job().in_background(print)

    assert (await run(plain)).error.startswith(UsageError.__name__)
