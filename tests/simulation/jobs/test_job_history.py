"""What later runs of a job find of its failures and of the order of its branches, and what a failed attempt forgets."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum

import pytest

from clusterkit import Config, FailJob, JobFailed, RetryJob, current_job, job
from clusterkit.jobs.running.step_failures import Packer, unpack_failure
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.simulation.jobs.test_job_steps import double, nap, outcome, working

pytestmark = pytest.mark.simulation(seed=1)


class Provider:
    """Fails the first calls for some names."""

    def __init__(self, **failures):
        self.calls, self.failures = Counter(), failures

    async def __call__(self, name: str) -> str:
        self.calls[name] += 1
        if self.calls[name] <= self.failures.get(name, 0):
            raise ConnectionError(name)
        return name


class Reason(Enum):
    FUNDS = "funds"


@dataclass(frozen=True)
class DeclinedError(Exception):
    reason: Reason
    amount: Decimal


class Response:
    def __init__(self):
        self.status_code, self.token = 402, "secret"


async def test_later_runs_get_the_exception_that_the_job_has_handled(caplog):
    calls, seen = [], []

    @job(retries=0)
    async def collect() -> None:
        class HttpError(OSError):
            def __str__(self):
                return f"status {self.response.status_code} for {self.response.token}"[:10]

        async def charge() -> None:
            calls.append(1)
            error = HttpError(111, "refused")
            error.response = Response()
            raise ExceptionGroup("both", [DeclinedError(Reason.FUNDS, Decimal("9.90")), error]) from KeyError("k")

        try:
            await current_job().step("charge", charge)
        except* DeclinedError as group:
            seen.append((group.exceptions[0].reason, group.exceptions[0].amount, repr(group.__cause__)))
        except* HttpError as group:
            error = group.exceptions[0]
            seen.append((error.errno, error.response.status_code, str(error), hasattr(error.response, "token")))
        await current_job().sleep("pause", 1)

    async with working(collect) as (jobs, _):
        handle = await jobs.enqueue(collect)
        await handle.result(10)
        assert (await handle.steps())[0].error.startswith("ExceptionGroup: both")
    declined = Reason.FUNDS, Decimal("9.90"), "KeyError('k')"
    assert (calls, seen) == ([1], [declined, (111, 402, "status 402", True), declined, (111, 402, "status 402", False)])
    assert "response" in caplog.text


async def test_a_class_that_is_not_loaded_is_caught_by_its_base():
    seen = []

    def fail() -> None:
        kind = type("Missing", (LookupError,), {"__module__": "absent"})
        try:
            raise kind("no such order")
        finally:
            seen.append(kind)

    @job(retries=0)
    async def find() -> None:
        try:
            await current_job().step("find", fail)
        except LookupError as error:
            seen.append((type(error).__name__, str(error)))
        await current_job().sleep("pause", 1)

    async with working(find) as (jobs, _):
        handle = await jobs.enqueue(find)
        await asyncio.sleep(0.5)
        seen[0].__qualname__ = "Renamed"
        await handle.result(10)
    assert seen[1:] == [("Missing", "no such order")] * 2


class MovedError(LookupError):
    pass


async def test_an_exception_whose_class_has_moved_is_rebuilt_from_its_new_module(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(MovedError, "__module__", "shop_before_the_move.errors")
        packed = Packer(10_000).pack(MovedError("no such order"))
    assert type(unpack_failure(packed)) is MovedError


async def test_a_failed_attempt_forgets_only_the_failures_since_its_last_wait():
    provider = Provider(before=1, retried=1, since=1, fatal=1)

    @job(retries=1)
    async def order() -> None:
        run = current_job()
        with suppress(ConnectionError):
            await run.step("before", provider, "before")
        await run.sleep("pause", 1)
        for name in ("retried", "retried", "since"):
            with suppress(ConnectionError):
                await run.step(name, provider, name)
        await run.step("fatal", provider, "fatal")

    async with working(order) as (jobs, _):
        await outcome(jobs, order)
    assert provider.calls == {"before": 1, "retried": 2, "since": 2, "fatal": 2}


@pytest.mark.parametrize("chain", ["raise", "cause", "context", "group", "nested"])
async def test_a_failure_that_is_raised_after_a_wait_is_tried_again(chain):
    provider = Provider(charge=1)

    async def nested() -> str:
        return await current_job().step("inner", provider, "charge")

    @job(retries=1)
    async def order() -> str:
        run = current_job()
        try:
            return await (run.step("charge", nested) if chain == "nested" else run.step("charge", provider, "charge"))
        except ConnectionError as error:
            await run.sleep("before giving up", 1)
            if chain == "context":
                raise RuntimeError("no payment")  # noqa: B904
            failure = error
        if chain == "cause":
            raise RuntimeError("no payment") from failure
        raise ExceptionGroup("all", [failure]) if chain == "group" else failure

    async with working(order) as (jobs, _):
        assert await outcome(jobs, order) == "charge"


@pytest.mark.parametrize("end", ["error", "timeout"])
async def test_an_attempt_that_fails_early_keeps_the_failures_that_an_earlier_one_has_passed(end):
    provider, runs = Provider(charge=1, check=1), []

    @job(retries=1, timeout=5)
    async def order() -> None:
        run = current_job()
        runs.append(1)
        with suppress(ConnectionError):
            await run.step("charge", provider, "charge")
        if len(runs) == 2:
            with suppress(ConnectionError):
                await run.step("check", provider, "check")
            await asyncio.sleep(10 if end == "timeout" else 0)
            raise OSError("the database is away")
        await run.sleep("pause", 1)
        await run.step("check", provider, "check")

    async with working(order) as (jobs, _):
        await outcome(jobs, order)
    assert provider.calls == {"charge": 1, "check": 2}


async def test_a_step_can_ask_for_retries_that_do_not_count():
    answers = [None, None, "ready"]

    async def poll() -> str:
        if (answer := answers.pop(0)) is None:
            raise RetryJob(1, use_attempt=False)
        return answer

    @job(retries=0)
    async def order() -> str:
        return await current_job().step("poll", poll)

    async with working(order) as (jobs, _):
        assert await outcome(jobs, order) == "ready"


async def test_a_failing_attempt_lets_the_steps_of_other_branches_finish():
    provider = Provider(quick=1)

    async def slow() -> None:
        await provider("slow")
        await asyncio.sleep(20)

    @job(retries=1)
    async def order() -> None:
        await asyncio.gather(current_job().step("slow", slow), current_job().step("quick", provider, "quick"))

    async with working(order, concurrency=2) as (jobs, _):
        await outcome(jobs, order)
    assert provider.calls == {"slow": 1, "quick": 2}


async def test_a_handled_failure_of_a_child_survives_retries_of_the_child_and_of_the_parent():
    provider, is_broken = Provider(ship=1), [True]

    @job(retries=0)
    async def ship() -> None:
        await provider("ship")

    @job
    async def order() -> str:
        run, state = current_job(), "shipped"
        try:
            await run.call("ship", ship)
        except JobFailed as failure:
            state = f"refunded after {failure.error}"
        await run.sleep("pause", 1)
        if is_broken:
            raise FailJob("a bug")
        return state

    async with working(order, ship) as (jobs, _):
        handle = await jobs.enqueue(order)
        for is_child_retried in (False, True):
            with pytest.raises(JobFailed, match="a bug"):
                await handle.result(10)
            assert provider.calls["ship"] == 1
            if is_child_retried:
                is_broken.clear()
                await jobs.handle(*(await handle.steps())[0].children).retry()
                await asyncio.sleep(1)
            await handle.retry()
        assert await handle.result(10) == "refunded after ConnectionError: ship"


@pytest.mark.parametrize(("limits", "calls"), [([1, 1], 1), ([1, None], 2)])
async def test_a_step_that_has_timed_out_runs_again_only_if_it_is_no_longer_cancelled(limits, calls):
    provider, limits = Provider(), iter(limits)

    async def slow() -> None:
        await provider("slow")
        await asyncio.sleep(5)

    @job(retries=0)
    async def order() -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(current_job().step("slow", slow), next(limits))
        await current_job().sleep("pause", 1)

    async with working(order) as (jobs, _):
        await outcome(jobs, order)
    assert provider.calls["slow"] == calls


async def test_the_order_of_branches_is_kept_around_their_own_sleeps_and_timeouts():
    orders = []

    @job(retries=0)
    async def order() -> None:
        run, ended = current_job(), []

        async def dawdling():
            await asyncio.sleep(4)
            ended.append(await run.step("dawdling", str, "dawdling"))

        async def hurried():
            await run.step("long", asyncio.sleep, 3.5)
            async with asyncio.timeout(2):
                ended.append(await run.step("hurried", asyncio.sleep, 1, "hurried"))

        await asyncio.gather(dawdling(), hurried())
        orders.append(ended)
        await run.sleep("pause", 1)

    async with working(order) as (jobs, _):
        await outcome(jobs, order)
    assert orders == [["dawdling", "hurried"]] * 2


async def test_steps_can_be_added_and_removed_among_branches():
    versions = iter([["a", "b", "c"], ["new", "c", "a"], ["new", "c", "a"]])

    @job(retries=0)
    async def order() -> list[str]:
        run, names = current_job(), next(versions)

        async def branch():
            return [await run.step(name, str, name) for name in names]

        seen, _ = await asyncio.gather(branch(), run.step("other", int))
        await run.sleep("first", 1)
        await run.sleep("second", 1)
        return seen

    async with working(order) as (jobs, _):
        assert await (await jobs.enqueue(order)).result(3) == ["new", "c", "a"]


@pytest.mark.parametrize("others", [1, 25])
async def test_the_first_child_that_ends_wins_even_if_the_others_never_do(others):
    @job(retries=0)
    async def order() -> list[Decimal]:
        run = current_job()
        tasks = [asyncio.create_task(run.call("never", "unknown")) for _ in range(others)]
        done, late = await asyncio.wait(
            [*tasks, asyncio.create_task(run.call("soon", double, 1))], return_when="FIRST_COMPLETED"
        )
        for task in late:
            task.cancel()
        began = await run.step("now", now)
        results = await asyncio.gather(*done, *(run.call("more", double, 3) for _ in range(others)))
        assert now() - began < 2
        return results

    async with working(order, double, concurrency=30) as (jobs, _):
        assert await (await jobs.enqueue(order)).result(50) == [2] + [6] * others


async def test_a_child_ends_while_another_branch_runs_steps():
    @job(retries=0)
    async def order() -> int:
        run, polls = current_job(), 0
        child = asyncio.create_task(run.call("nap", nap, 2.5))
        while not child.done():
            polls += 1
            await run.step("poll", asyncio.sleep, 1)
        await run.sleep("pause", 1)
        return polls

    async with working(order, nap, concurrency=2) as (jobs, _):
        assert await outcome(jobs, order) == 3


async def test_a_node_that_keeps_its_queue_only_in_memory_finishes_a_job_when_it_closes(caplog):
    provider = Provider()

    @job
    async def order() -> None:
        for name in "abc":
            await current_job().step(name, provider, name)
            await asyncio.sleep(1)

    caplog.set_level(logging.ERROR)
    async with SimCluster(1, config=Config(job_drain_timeout=10)) as sim:
        sim["a"].jobs.work(order)
        await sim["a"].jobs.enqueue(order)
        while not provider.calls:
            await asyncio.sleep(0.1)
    assert provider.calls == dict.fromkeys("abc", 1)
