"""A datetime keeps its zone, and an array stays an array, on every way through a cluster."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import numpy as np
import pytest

from clusterkit import GenServer, call, current_job, job
from clusterkit.testing import SimCluster
from tests.simulation.jobs.test_job_steps import working
from tests.unit.values.moment_samples import REPEATED, Booking, exactly

pytestmark = pytest.mark.simulation(seed=1)
NAIVE = REPEATED.replace(tzinfo=None)


class Calendar(GenServer):
    @call
    async def echo(self, at: datetime, extra: dict[str, Any]) -> tuple[Booking, Any]:
        return Booking(at), extra["array"]

    @call
    async def repeat(self, at: datetime) -> AsyncIterator[datetime]:
        yield at


@job(retries=0)
async def remind(at: datetime, extra: Any) -> tuple[list[datetime], Any]:
    def annotated() -> datetime:
        return at

    run = current_job()
    steps = [await run.step("annotated", annotated), await run.step("bare", lambda: at)]
    return [*steps, await run.wait("one", datetime), *await run.wait("many", list[datetime])], extra


@pytest.mark.parametrize("moment", [REPEATED, NAIVE], ids=repr)
async def test_calls_streams_stores_and_topics(moment):
    async with SimCluster(2) as sim:
        await sim["b"].start(Calendar(), name="calendar")
        ref = sim["a"].ref(Calendar, "calendar", on="b")
        booking, replied = await ref.call(Calendar.echo, moment, {"array": np.ones(2)})
        async with ref.stream(Calendar.repeat, moment) as items:
            item = await anext(items)
        await sim["a"].store("days", type=list[datetime]).put("key", [moment])
        await sim["a"].store("any").put("key", {"array": np.ones(2)})
        [stored] = await sim["b"].store("days", type=list[datetime]).get("key")
        async with sim["b"].topic("days", type=datetime).subscribe() as subscription:
            await sim["a"].topic("days", type=datetime).publish(moment)
            published = (await anext(subscription)).value
        assert {*map(exactly, (booking.at, item, stored, published))} == {exactly(moment)}
        assert type(replied) is type((await sim["b"].store("any").get("key"))["array"]) is np.ndarray


@pytest.mark.parametrize("moment", [REPEATED, NAIVE], ids=repr)
async def test_jobs_steps_and_sent_values(moment):
    async with working(remind) as (jobs, _):
        handle = await jobs.enqueue(remind, moment, [np.ones(2)])
        await handle.send("one", moment)
        await handle.send("many", [moment])
        moments, [array] = await handle.result(10)
        assert ([*map(exactly, moments)], type(array)) == ([exactly(moment)] * 4, np.ndarray)


async def test_a_wait_without_a_type_gets_a_datetime_in_utc():
    @job(retries=0)
    async def take() -> str:
        return (await current_job().wait("any"))["at"].isoformat()

    async with working(take) as (jobs, _):
        handle = await jobs.enqueue(take)
        await handle.send("any", {"at": REPEATED})
        assert await handle.result(10) == REPEATED.astimezone(UTC).isoformat()
