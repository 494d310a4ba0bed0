"""Key functions that raise or need a thread, and options of ``enqueue`` that a job's ``**fields`` would accept."""

import asyncio

import pytest

from clusterkit import JobFailed, UsageError, job
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class SynchronousOnlyOperation(Exception):
    """Named like the error with which Django's ORM refuses an event loop."""


async def test_enqueue_refuses_an_option_that_could_be_one_of_the_fields_of_a_job():
    @job
    async def update(**fields: object) -> list[str]:
        return sorted(fields)

    @job
    async def fixed(title: str = "") -> None:
        pass

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(update)
        await jobs.enqueue(fixed, priority=1)
        whole = await jobs.submit(update, kwargs={"priority": 1, "id": 7}, priority=2)
        assert await whole.result() == ["id", "priority"]
        assert await (await jobs.enqueue(update, unique=1, expires=2)).result() == ["expires", "unique"]
        for option, value in {"id": "a", "delay": 1, "at": None, "priority": 1}.items():
            with pytest.raises(TypeError, match=rf"{option}=.*\*\*fields.*submit"):
                await jobs.enqueue(update, title="", **{option: value})
        assert len([info async for info in jobs.list(update)]) == 2
        assert await (await jobs.enqueue("update", title="", id="by name")).result() == ["title"]


@pytest.mark.parametrize("option", ["unique_key", "concurrency_key"])
async def test_the_exception_of_a_key_function_reaches_the_producer(option):
    function = job(name="bill", **{option: lambda order: {}[order]})(lambda order: None)
    async with SimCluster(1) as sim:
        with pytest.raises(KeyError) as raised:
            await sim["a"].jobs.enqueue(function, 7)
        assert option in raised.value.__notes__[0]
        assert [info async for info in sim["a"].jobs.list()] == []


async def test_a_job_whose_key_a_worker_cannot_compute_fails_without_running():
    runs = []

    @job(concurrency_key=lambda order: 1 // order, unfit_timeout=20)
    async def bill(order: int) -> None:
        runs.append(order)

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(bill)
        broken, next_one = [await sim["a"].jobs.enqueue("bill", order) for order in (0, 1)]
        await next_one.result(timeout=10)
        with pytest.raises(JobFailed, match=r"concurrency_key.*ZeroDivisionError"):
            await broken.result(timeout=60)
    assert runs == [1]


async def test_a_job_keeps_its_producers_key_if_the_function_fails_later(caplog):
    customers, running = {1: "ada", 2: "ada"}, []

    @job(concurrency_key=lambda order: customers[order], retries=0)
    async def bill(order: int) -> None:
        running.append(order)
        await asyncio.sleep(1)
        assert running.pop() == order
        assert not running

    async with SimCluster(1) as sim:
        handles = await sim["a"].jobs.enqueue_many(bill, [(1,), (2,)])
        customers.clear()
        sim["a"].jobs.work(bill)
        for handle in handles:
            await handle.result(timeout=30)
    assert "keeps the key" in caplog.text


async def test_an_actor_is_told_that_a_unique_key_may_not_query_on_its_event_loop():
    def query(_):
        raise SynchronousOnlyOperation

    function = job(name="bill", unique_key=query)(lambda order: None)
    async with SimCluster(1) as sim:
        with pytest.raises(UsageError, match="unique_key function may not query"):
            sim["a"].jobs.producer.pack(function, [7], {})
