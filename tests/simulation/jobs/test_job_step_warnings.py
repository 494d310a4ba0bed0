"""A step's ``defaultdict`` fails its job in the first run if a later run would get another factory."""

from collections import defaultdict

import pytest

from clusterkit import JobFailed, current_job, job
from clusterkit.base.system.logs import PROCESS_WARNINGS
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


@pytest.mark.parametrize("function", [unannotated, with_a_lambda])
async def test_a_defaultdict_that_would_get_another_factory_fails_the_job(function, caplog):
    with pytest.raises(JobFailed, match=r"'group' .* without its factory"):
        await warnings_of(lambda run: run.step("group", function), caplog)


@pytest.mark.parametrize("function", [with_a_class, nested, as_a_dict])
async def test_a_defaultdict_that_its_annotation_describes_is_not_reported(function, caplog):
    assert await warnings_of(lambda run: run.step("group", function), caplog) == []
