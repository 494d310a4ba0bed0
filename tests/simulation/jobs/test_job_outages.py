"""How long a worker without a lease keeps its jobs, with and without an outage that all workers have shared."""

import asyncio

import pytest

from clusterkit import job
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@job
async def ping() -> None:
    pass


@job(requeue=False)
async def encode() -> None:
    await asyncio.sleep(3_600)


async def running_on_c(sim):
    for name, work in zip("abc", (ping, ping, encode), strict=True):
        sim[name].jobs.work(work)
        await asyncio.sleep(1)
    handle = await sim["a"].jobs.enqueue(encode)
    await asyncio.sleep(1)
    return handle


async def outage(sim, *, c_is_late_by):
    sim.partition("a", "b", "c")
    await asyncio.sleep(12)
    sim.heal()
    sim.partition(["a", "b"], "c")
    await sim["a"].store("probe").put("is back", True)
    await asyncio.sleep(c_is_late_by)
    sim.heal()


@pytest.mark.parametrize(("delay", "state"), [(5, "running"), (25, "failed")])
async def test_after_an_outage_a_worker_has_one_lease_to_reconnect(delay, state):
    async with SimCluster(3) as sim:
        handle = await running_on_c(sim)
        await outage(sim, c_is_late_by=delay)
        await asyncio.sleep(30)
        assert (await handle.info()).state == state


@pytest.mark.parametrize("had_outage", [False, True])
async def test_at_other_times_a_lost_worker_gets_no_second_lease(had_outage):
    async with SimCluster(3) as sim:
        handle = await running_on_c(sim)
        if had_outage:
            await outage(sim, c_is_late_by=0)
            await asyncio.sleep(30)
        sim.crash("c")
        await asyncio.sleep(17)
        assert (await handle.info()).state == "failed"


async def test_a_job_is_recovered_although_the_leases_of_the_other_workers_keep_lapsing():
    async with SimCluster(3) as sim:
        handle = await running_on_c(sim)
        sim.crash("c")
        await asyncio.sleep(8)
        for step, seconds in [(sim.pause, 9), (sim.resume, 8)] * 4:
            step("a")
            step("b")
            await asyncio.sleep(seconds)
        assert (await handle.info()).state == "failed"
