"""A caller that waits for a job learns why it does not end."""

import asyncio
import logging

import pytest

from clusterkit import current_job, job
from clusterkit.testing import SimCluster, simulate


@job(retries=0)
async def double(number: int) -> int:
    return 2 * number


@job
async def delegate() -> int:
    return await current_job().call("part", double, 1)


@job
async def nap() -> None:
    await asyncio.sleep(100)


async def unfit(worker, web):
    worker.work(double)
    return await web.enqueue("double", "seven")


async def misspelt(worker, web):
    worker.work(double)
    return await web.enqueue("duoble", 1)


async def without_workers(_, web):
    return await web.enqueue(double, 1)


async def paused(worker, web):
    await web.pause(double)
    worker.work(double)
    return await web.enqueue(double, 1)


async def child_without_worker(worker, web):
    worker.work(delegate)
    return await web.enqueue(delegate)


async def running(worker, web):
    worker.work(nap)
    return await web.enqueue(nap)


async def behind_another(worker, web):
    worker.work(nap, concurrency=1)
    await web.enqueue(nap)
    return await web.enqueue(nap)


async def scheduled(_, web):
    return await web.enqueue(double, 1, delay=100)


@pytest.mark.parametrize(
    ("arrange", "words"),
    [
        (unfit, ["arguments fit no", "expected int"]),
        (misspelt, ["no worker runs jobs named 'duoble'", "have double"]),
        (without_workers, ["no worker runs jobs named 'double'"]),
        (paused, ["paused"]),
        (child_without_worker, ["child", "no worker runs jobs named 'double'"]),
        (running, []),
        (behind_another, []),
        (scheduled, []),
    ],
)
def test_the_timeout_and_the_log_name_the_obstacle(arrange, words, caplog):
    async def main():
        async with SimCluster(3) as sim:
            handle = await arrange(sim["a"].jobs, sim["b"].jobs)
            with pytest.raises(TimeoutError) as raised:
                await handle.result(3)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.gather(handle.result(), handle.result()), 30)
            await handle.cancel()
            await sim["b"].jobs.cancel_all()
            return str(raised.value)

    with caplog.at_level(logging.WARNING):
        text = simulate(main, seed=1)
    logged = [message for message in caplog.messages if "is waiting for job" in message]
    assert len(logged) == bool(words)
    assert all(word in text and word in logged[0] for word in words)
    assert words or text.endswith("it is not cancelled")


def test_an_obstacle_that_was_removed_is_not_named():
    async def main():
        async with SimCluster(1) as sim:
            handle = await sim["a"].jobs.enqueue(nap)
            with pytest.raises(TimeoutError, match="no worker"):
                await handle.result(0.1)
            behind = await behind_another(sim["a"].jobs, sim["a"].jobs)
            with pytest.raises(TimeoutError, match=r"not cancelled$"):
                await behind.result(0.3)
            await sim["a"].jobs.cancel_all()

    simulate(main, seed=1)
