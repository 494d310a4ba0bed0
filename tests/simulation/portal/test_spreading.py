"""Workers that are spread while agents die and are cut off all run again, and never on two hosts."""

import asyncio
from random import Random

import pytest

from clusterkit.portal.scheduler.transfer import Transfer
from clusterkit.testing import simulate
from tests.simulation.portal.scheduler_hosts import Way
from tests.simulation.portal.test_scheduler import SETTLED, world


async def play(rng):
    async with world(rng) as hosts, Transfer(Way(hosts.keys, rng)) as transfer, Transfer(Way(hosts.keys, rng)):

        async def faults():
            for name in rng.choices(list(hosts.machines), k=8):
                await asyncio.sleep(rng.uniform(0, 2))
                hosts.ways[name].cut()
                await asyncio.sleep(rng.uniform(0, 5))
                hosts.ways[name].heal()
                if rng.random() < 0.5:
                    await hosts.kill(name)
                    await hosts.start(name)

        await asyncio.sleep(6)
        workers = (await transfer.create("work", 4)).workers
        disturbing = asyncio.create_task(faults())
        while not disturbing.done():
            await transfer.restart(rng.choice(workers), spread=True)
            await asyncio.sleep(rng.uniform(0, 0.5))
        await disturbing
        await asyncio.sleep(2 * SETTLED)
        assert (hosts.mistakes, set(hosts.where())) == ([], set(workers))


@pytest.mark.parametrize(
    "seeds", [pytest.param(2, marks=pytest.mark.slow), pytest.param(60, marks=[pytest.mark.slow, pytest.mark.long])]
)
def test_a_spread_worker_never_runs_twice(seeds):
    for seed in range(seeds):
        simulate(lambda seed=seed: play(Random(seed)), seed=seed)
