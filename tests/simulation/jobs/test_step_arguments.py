"""A later run that does not fit the stored steps fails its job before anything else happens, and can be recovered."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

from clusterkit import ConfigError, JobFailed, current_job, job
from clusterkit.runtime import now
from tests.simulation.jobs.test_job_steps import double, outcome, working

pytestmark = pytest.mark.simulation(seed=1)

effects = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


async def act(label: str, _argument: object = None, seconds: float = 0) -> None:
    await asyncio.sleep(seconds)
    effects.append(label)


@dataclass
class Order:
    total: int = 100
    lines: list[str] = field(default_factory=list)

    async def discount(self) -> None:
        self.total -= 10


async def result_of(work):
    @job
    async def example() -> object:
        return await work(current_job())

    async with working(example, double) as (jobs, _):
        return await outcome(jobs, example)


async def catching_exceptions(run):
    try:
        await run.step("time", act, "first", now())
    except Exception:
        effects.append("handler")


async def catching_everything(run):
    with suppress(BaseException):
        await run.step("time", act, "first", now())


async def gathering(run):
    await asyncio.gather(run.step("time", act, "first", now()), run.sleep("other", 1), return_exceptions=True)


async def in_a_task_group(run):
    with suppress(Exception):
        async with asyncio.TaskGroup() as group:
            group.create_task(run.sleep("other", 1))
            group.create_task(run.step("time", act, "first", now()))


async def inside_a_step(run):
    async def outer():
        with suppress(Exception):
            await run.step("time", act, "first", now())
        if run.attempt == 1:
            raise ConnectionError

    await run.step("outer", outer)


async def through_a_lambda(run):
    time = now()
    await run.step("time", lambda: act("first", time))


@pytest.mark.parametrize(
    "begin", [catching_exceptions, catching_everything, gathering, in_a_task_group, inside_a_step, through_a_lambda]
)
async def test_a_job_cannot_go_on_after_other_arguments(begin):
    async def work(run):
        await begin(run)
        with suppress(BaseException):
            await run.sleep("pause", 1)
            await run.step("next", act, "next")

    with pytest.raises(JobFailed, match=r"time' was stored for other arguments.*variables of a lambda"):
        await result_of(work)
    assert effects == ["first"]


async def test_a_job_cannot_go_on_after_a_step_of_another_kind():
    async def work(run):
        with suppress(Exception):
            await (run.step("x", act, "first") if not effects else run.sleep("x", 1))
        await run.sleep("pause", 1)

    with pytest.raises(JobFailed, match=r"stored by run\.step"):
        await result_of(work)


async def test_a_set_is_refused_as_the_items_of_a_map():
    with pytest.raises(JobFailed, match=r"sorted\(items\)"):
        await result_of(lambda run: run.map("all", double, {1, 2}))


async def failing(order: Order) -> None:
    await order.discount()
    raise ValueError("declined")


async def hanging(order: Order) -> None:
    await order.discount()
    await asyncio.sleep(100)


@pytest.mark.parametrize("function", [Order.discount, failing, hanging, "method"])
async def test_a_lost_change_fails_the_job_however_its_step_has_ended(function):
    async def work(run):
        order = Order()
        with suppress(Exception):
            async with asyncio.timeout(5):
                await run.step("coupon", *([order.discount] if function == "method" else [function, order]))
        await run.sleep("pause", 1)
        await run.step("charge", act, "charge")

    with pytest.raises(JobFailed, match="'coupon' has changed an argument"):
        await result_of(work)
    assert effects == []


async def test_the_changes_that_a_step_returns_are_made_again():
    async def change(order: Order, tags: set[str], *, notes: list[str]) -> tuple[list[str], Order, set[str]]:
        await order.discount()
        order.lines.append("coupon")
        tags.add("cheap")
        notes.append(notes.pop(0))
        return notes, order, tags

    async def work(run):
        order, tags, notes = Order(), {"new"}, ["a", "b"]
        _, returned, _ = await run.step("change", change, order, tags, notes=notes)
        returned.lines.append("only in the copy")
        await run.sleep("pause", 1)
        return [order.total, order.lines, sorted(tags), notes]

    assert await result_of(work) == [90, ["coupon"], ["cheap", "new"], ["b", "a"]]


class Patch(BaseModel, extra="allow"):
    name: str = ""
    age: int = 0


async def test_a_model_that_a_step_returns_gets_its_extra_fields_and_knows_which_are_set():
    async def fill(patch: Patch) -> Patch:
        patch.age, patch.town = 36, "London"
        return patch

    async def work(run):
        await run.step("fill", fill, patch := Patch())
        await run.sleep("pause", 1)
        return patch.model_dump(exclude_unset=True)

    assert await result_of(work) == {"age": 36, "town": "London"}


async def test_a_change_by_another_branch_is_not_taken_for_the_steps_own():
    async def work(run):
        seen = []

        async def other():
            await run.step("quick", act, "quick")
            seen.append(1)

        await asyncio.gather(run.step("slow", act, "slow", seen, 2), other())
        await run.sleep("pause", 1)
        return seen

    assert await result_of(work) == [1]


async def test_an_operator_recovers_a_job_without_repeating_a_step_or_a_handled_failure():
    async def declined() -> None:
        effects.append("declined")
        raise ValueError

    @job(retries=0)
    async def checkout() -> None:
        run = current_job()
        await run.step("time", act, "first", now())
        await run.step("coupon", Order().discount)
        with suppress(ValueError):
            await run.step("card", declined)
        await run.step("invoice", act, "invoice")
        await asyncio.sleep(100 if len(starts) == 1 else 0)
        await run.step("last", act, "last")

    async with working(checkout) as (jobs, _):
        starts = [handle := await jobs.enqueue(checkout)]
        await asyncio.sleep(10)
        await handle.cancel()
        for _ in range(2):
            starts.append(await handle.retry())
            with pytest.raises(JobFailed, match="--accept-arguments"):
                await handle.result(100)
        for retry in (handle.retry, jobs.retry_all):
            with pytest.raises(ConfigError, match="accept_arguments"):
                await retry(accept_arguments="time")
        assert await handle.retry(accept_arguments=True)
        await handle.result(100)
    assert effects == ["first", "declined", "invoice", "last"]
