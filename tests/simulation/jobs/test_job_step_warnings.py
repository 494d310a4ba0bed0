"""A job's author is warned in its first run of what a later run would do differently."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass

import pytest

from clusterkit import JobFailed, current_job, job
from clusterkit.system.logs import PROCESS_WARNINGS
from tests.simulation.jobs.test_job_steps import outcome, working

pytestmark = pytest.mark.simulation(seed=1)


async def warnings_of(work, caplog):
    @job(retries=0)
    async def example() -> None:
        await work(current_job())

    PROCESS_WARNINGS.reset()
    async with working(example) as (jobs, _):
        await outcome(jobs, example)
    return caplog.messages


async def fetch(run, name):
    await run.step(name, asyncio.sleep, 0.1)
    await run.sleep("pause", 1)


async def test_a_name_that_concurrent_branches_share_is_reported_once(caplog):
    [warning] = await warnings_of(lambda run: asyncio.gather(*(fetch(run, "fetch") for _ in range(3))), caplog)
    assert "'fetch' in several tasks" in warning


async def test_a_name_may_be_repeated_where_the_order_is_fixed(caplog):
    async def work(run):
        await asyncio.gather(*(fetch(run, f"fetch {number}") for number in range(3)))
        await asyncio.gather(*(run.step("together", asyncio.sleep, 0.1) for _ in range(3)))
        for _ in range(3):
            await asyncio.create_task(fetch(run, "in turn"))

    assert await warnings_of(work, caplog) == []


def unannotated():
    return defaultdict(list)


def with_a_lambda() -> defaultdict[str, int]:
    return defaultdict(lambda: 5)


def with_a_class() -> defaultdict[str, list[int]]:
    return defaultdict(list)


def nested() -> defaultdict[str, defaultdict[str, int]]:
    return defaultdict(lambda: defaultdict(int))


def as_a_dict() -> dict[str, int]:
    return defaultdict(int)


async def test_a_defaultdict_that_would_get_another_factory_fails_the_job(caplog):
    with pytest.raises(JobFailed, match=r"'group' .* without its factory"):
        await warnings_of(lambda run: run.step("group", with_a_lambda), caplog)


@pytest.mark.parametrize("function", [unannotated, with_a_class, nested, as_a_dict])
async def test_a_defaultdict_that_its_annotation_describes_is_not_reported(function, caplog):
    assert await warnings_of(lambda run: run.step("group", function), caplog) == []


@dataclass
class Campaign:
    recipients: dict[str, frozenset[str]]


def as_a_set() -> set[str]:
    return {"ada", "bob"}


def in_a_field() -> list[Campaign]:
    return [Campaign({"new": frozenset({"ada"})})]


def as_a_list() -> list[str]:
    return sorted(as_a_set())


@pytest.mark.parametrize(("function", "count"), [(as_a_set, 1), (in_a_field, 1), (as_a_list, 0)])
async def test_a_set_from_a_step_is_reported_once(function, count, caplog):
    async def work(run):
        for number in range(3):
            await run.step(f"recipients {number}", function)
            await run.sleep("pause", 1)

    warnings = await warnings_of(work, caplog)
    assert [function.__name__ in warning and "sorted(" in warning for warning in warnings] == [True] * count


async def test_a_set_as_an_argument_or_from_a_child_is_reported_only_for_a_job_with_steps(caplog):
    @job
    async def without_steps(people: set[str]) -> set[str]:
        return people

    @job
    async def with_steps(people: set[str]) -> None:
        await current_job().call("child", without_steps, people)

    PROCESS_WARNINGS.reset()
    async with working(without_steps, with_steps) as (jobs, _):
        for _ in range(2):
            await outcome(jobs, with_steps, people={"ada"})
    argument, result = caplog.messages
    assert ("with_steps" in argument, "as an argument" in argument, "from the child" in result) == (True,) * 3
