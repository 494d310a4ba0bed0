"""Locks in a `SimCluster` that was given no place for them."""

import asyncio

import pytest

from clusterkit import Config, LockLost, NoQuorum
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=2)


@pytest.mark.parametrize("config", [None, Config(voters=["a", "b", "c"]), Config(etcd="http://10.0.0.9:2379")])
async def test_a_job_runs_once_in_each_cluster(config):
    runs = []
    for _ in range(2):
        async with SimCluster(3, config=config) as sim:
            await asyncio.gather(*(node.once("job", lambda: runs.append(1)) for node in sim.running))
            assert not await (await sim.restart("a")).once("job", lambda: runs.append(1))
    assert len(runs) == 2


@pytest.mark.parametrize(
    "fault", [lambda sim: sim.crash("a"), lambda sim: sim.pause("a"), lambda sim: sim.partition("a", ["b", "c"])]
)
async def test_a_holder_that_fails_loses_its_lock_before_the_next_one_gets_it(fault):
    async def hold(node, held):
        async with node.lock("job") as lock:
            held.set_result(lock.token)
            await asyncio.sleep(600)

    async with SimCluster(3) as sim:
        held = asyncio.Future()
        holder = asyncio.create_task(hold(sim["a"], held))
        token = await held
        fault(sim)
        async with sim["b"].lock("job", wait=30) as lock:
            assert lock.token > token
            assert isinstance(holder.exception(), LockLost)


async def test_only_one_of_two_equal_sides_takes_locks():
    async with SimCluster(2) as sim:
        sim.partition("a", "b")
        assert await sim["a"].once("one", list)
        with pytest.raises(NoQuorum):
            await sim["b"].once("two", list, wait=3)
        sim.heal()
        assert await sim["b"].once("two", list, wait=3)
