"""An idempotent call expires ``keep`` seconds after its job can first have made it."""

import asyncio
from contextlib import suppress

import pytest

from clusterkit import GenServer, JobFailed, ResultLost, call, current_job, job
from clusterkit.services.keyed import repeating
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation(seed=1)

KEEP = 60


class Account(GenServer):
    balance: int

    @call
    async def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @call
    async def forward(self) -> int:
        return await self.node.actors(Account).idempotent("inner", keep=KEEP)["other"].deposit(1)


def deposit(key="ada"):
    return current_job().node.actors(Account).idempotent(current_job().id, keep=KEEP)[key].deposit(1)


async def run(function, **options):
    """Return the result or the error of a job, and Ada's balance."""
    async with SimCluster(1) as sim:
        accounts = sim["a"].actors(Account)
        sim["a"].jobs.work(function)
        try:
            result = await (await sim["a"].jobs.enqueue(function, **options)).result()
        except JobFailed as failure:
            result = failure.error.partition(":")[0]
        return result, await accounts["ada"].deposit(0)


async def test_a_first_run_may_take_any_time():
    @job(retries=0)
    async def slow() -> int:
        await asyncio.sleep(2 * KEEP)
        return await deposit()

    assert await run(slow) == (1, 1)


async def test_the_time_in_the_queue_does_not_count():
    @job(retries=1)
    async def flaky() -> int:
        if current_job().attempt == 1:
            raise OSError
        return await deposit()

    assert await run(flaky, delay=2 * KEEP) == (1, 1)


async def test_a_call_after_a_wait_counts_from_the_end_of_that_wait():
    @job(retries=0)
    async def patient() -> int:
        await current_job().sleep("nap", 2 * KEEP)
        return await deposit()

    assert await run(patient) == (1, 1)


@pytest.mark.parametrize(("seconds", "result"), [(2 * KEEP, 1), (KEEP + 700, "ResultLost")])
async def test_a_call_before_a_wait_is_answered_only_from_its_receipt(seconds, result):
    @job(retries=0)
    async def patient() -> int:
        balance = await deposit()
        await current_job().sleep("nap", seconds)
        return balance

    assert await run(patient) == (result, 1)


async def retry_by_hand(before_the_failure, after_the_failure):
    """Let a job fail, and retry it when its receipts have expired. Return its final state, and Ada's balance."""

    @job(retries=0)
    async def child() -> None:
        if not is_repaired:
            raise OSError

    @job(retries=0)
    async def pay() -> None:
        await before_the_failure(current_job(), child, is_repaired)
        await child()
        await after_the_failure(current_job())

    async with SimCluster(1) as sim:
        accounts, is_repaired = sim["a"].actors(Account), False
        sim["a"].jobs.work(pay, child)
        handle = await sim["a"].jobs.enqueue(pay)
        with pytest.raises(JobFailed, match="OSError"):
            await handle.result()
        await asyncio.sleep(KEEP + 700)

        is_repaired = True
        await handle.retry()
        with suppress(JobFailed):
            await handle.result()
        return (await handle.info()).state, await accounts["ada"].deposit(0)


@pytest.mark.parametrize("wait", ["timeout", "child", "added by a deploy"])
async def test_a_wait_that_a_late_retry_starts_does_not_let_a_call_run_again(wait):
    async def wait_and_deposit(run, child, is_repaired):
        with suppress(TimeoutError, JobFailed):
            if wait == "timeout":
                await run.wait("veto", timeout=10)
            elif wait == "child":
                await run.call("check", child)
            elif is_repaired:
                await run.sleep("pause", 10)
        await deposit()

    assert await retry_by_hand(wait_and_deposit, lambda _: asyncio.sleep(0)) == ("failed", 1)


async def test_a_job_that_was_retried_by_hand_may_still_wait_longer_than_keep():
    async def wait_and_deposit(run):
        await run.sleep("nap", 1000)
        with suppress(TimeoutError):
            await run.wait("veto", timeout=1000)
        await run.node.actors(Account).idempotent(run.id, keep=900)["ada"].deposit(1)

    assert await retry_by_hand(lambda *_: asyncio.sleep(0), wait_and_deposit) == ("done", 1)


async def test_a_handler_does_not_inherit_the_age_of_the_job_that_calls_it():
    @job(retries=1, backoff=2 * KEEP)
    async def late() -> tuple[str, int]:
        if current_job().attempt == 1:
            raise OSError
        with pytest.raises(ResultLost) as raised:
            await deposit()
        return raised.value.reason, await current_job().node.actors(Account)["bob"].forward()

    assert await run(late) == (("expired", 1), 0)


async def test_the_holder_refuses_an_expired_call_whatever_the_clock_of_its_caller_says(monkeypatch):
    @job(retries=1, backoff=2 * KEEP)
    async def late() -> int:
        if current_job().attempt == 1:
            monkeypatch.setattr(repeating, "wall_time", lambda began=repeating.wall_time(): began)  # noqa: B008
            raise OSError
        return await deposit()

    assert await run(late) == ("ResultLost", 0)


async def test_a_job_that_a_stopping_worker_has_only_claimed_has_not_run():
    @job(retries=0)
    async def pay(seconds: float) -> int:
        if not seconds:
            return 0
        await asyncio.sleep(seconds)
        return await deposit()

    async with SimCluster(2, conditions=Conditions(0.0002, 0.0002)) as sim:
        sim["a"].actors(Account)
        sim["b"].jobs.work(pay, concurrency=1)
        handles = await asyncio.gather(*(sim["a"].jobs.enqueue(pay, 0 if n < 30 else 2) for n in range(40)))
        await handles[29].result()
        assert (await handles[31].info()).state == "running"  # it is claimed ahead
        await sim.stop("b")
        await asyncio.sleep(2 * KEEP)
        sim["a"].jobs.work(pay)
        assert sorted([await handle.result() for handle in handles[30:]]) == [*range(1, 11)]
