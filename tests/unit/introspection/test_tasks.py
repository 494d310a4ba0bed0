"""What a task waits for is found through each of asyncio's ways to wait."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterkit.base.introspection import tasks


@asynccontextmanager
async def waiting(work):
    task = asyncio.create_task(work)
    for _ in range(3):
        await asyncio.sleep(0)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def in_group(other):
    async def child():
        await other

    async with asyncio.TaskGroup() as group:
        group.create_task(child())


WAYS = {  # each with whether cancelling the wait cancels the other task
    "directly": (lambda other: other, True),
    "gather": (asyncio.gather, True),
    "wait_for": (lambda other: asyncio.wait_for(other, 60), True),
    "task group": (in_group, True),
    "shield": (asyncio.shield, False),
    "wait": (lambda other: asyncio.wait([other]), False),
}


@pytest.mark.parametrize("way", WAYS)
async def test_the_awaited_task_is_found(way):
    wait, owns = WAYS[way]

    async def work(other):
        await wait(other)

    async with waiting(asyncio.sleep(60)) as other, waiting(work(other)) as task:
        assert other in tasks.awaited_by(task)
        assert (other in tasks.awaited_by(task, owns=True)) is owns


async def first_completed(futures):
    await next(iter(asyncio.as_completed(futures)))


@pytest.mark.parametrize(
    ("wait", "ends_early"),
    [
        (asyncio.wait, False),
        (lambda futures: asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED), True),
        (lambda futures: asyncio.wait(futures, timeout=30), True),
        (lambda futures: asyncio.wait_for(futures[0], 30), True),
        (lambda futures: asyncio.wait_for(futures[0], 90), False),
        (first_completed, True),
    ],
)
async def test_a_wait_that_may_end_early_is_recognized(wait, ends_early):
    async with waiting(asyncio.sleep(60)) as one, waiting(asyncio.sleep(60)) as two, waiting(wait([one, two])) as task:
        calls = tasks.suspended_calls(task)
        assert any(call.may_end_early(lambda timeout: timeout == 30) for call in calls) is ends_early


@pytest.mark.parametrize("seconds", [60, None])
async def test_an_open_timeout_block_is_found(seconds):
    async def work():
        async with asyncio.timeout(seconds):
            await asyncio.Future()

    async with waiting(work()) as task:
        (call,) = tasks.suspended_calls(task)
        blocks = [held for held in call.held_objects() if isinstance(held, asyncio.Timeout)]
        assert [tasks.is_running(block) for block in blocks] == [seconds is not None]
        assert (call.awaits_a_future, call.mentions(["Future"]), call.mentions(["cancel"])) == (True, True, False)


async def test_an_async_generator_hides_its_frame():
    async def items():
        yield await asyncio.Future()

    async def work():
        await anext(items())

    async with waiting(work()) as task:
        assert not tasks.suspended_calls(task)[-1].awaits_a_future
