"""Members that start together and write at once create one store."""

import asyncio

import pytest

from clusterkit import Config, StoreConflict, StoreDataLoss
from clusterkit.services.store.protocol.catalog import STORE, text_of
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "first_writes_alone"),
    [(10, False), *(pytest.param(32, alone, marks=pytest.mark.long) for alone in (False, True))],
)
async def test_all_first_puts_succeed_in_one_store(size, first_writes_alone):
    names, events = [f"m{number}" for number in range(size)], []

    async def app(node):
        node.on(StoreConflict, events.append)
        node.on(StoreDataLoss, events.append)

    async with SimCluster((), app=app, config=Config(watchdog=None), conditions=Conditions(0.02, 0.02)) as sim:

        async def start_and_put(name):
            node = await sim.start(name, seeds=[] if name == "m0" else ["m0"])
            if name == "m0" and not first_writes_alone:
                await asyncio.sleep(0.3)
            await sim.run(name, node.store("crowd").put(name, name))

        async def read_all(name):
            return await asyncio.gather(*map(sim[name].store("crowd").get, names))

        await asyncio.gather(*map(start_and_put, names))
        assert await asyncio.gather(*(sim.run(name, read_all(name)) for name in names)) == [names] * size
        assert len({text_of(node.store.backend.service.member.catalog, STORE) for node in sim.running}) == 1
        assert events == []


@pytest.mark.slow
async def test_the_timeout_of_a_first_put_begins_when_members_have_stopped_arriving():
    config = Config(watchdog=None, call_timeout=3.0)
    async with SimCluster("ab", config=config, conditions=Conditions(0.1, 0.0)) as sim:

        async def arrive(number):
            await asyncio.sleep(0.3 * number)
            await sim.start(f"m{number}", seeds=["a"])

        arrivals = asyncio.gather(*map(arrive, range(8)))
        await asyncio.sleep(0.6)
        await sim.run("a", sim["a"].store("crowd").put("key", 1))
        assert arrivals.done()


async def test_members_that_accept_each_other_wait_for_a_slow_seed_that_has_the_store():
    async with SimCluster("a", config=Config(watchdog=None)) as sim:
        await sim.run("a", sim["a"].store("crowd").put("key", 1))
        sim.pause("a")
        await asyncio.gather(sim.start("x", seeds="ay"), sim.start("y", seeds="ax"))
        reading = asyncio.ensure_future(sim.run("x", sim["x"].store("crowd").get("key")))
        await asyncio.sleep(2.0)
        sim.resume("a")
        assert await reading == 1
