"""All members of a large ring start together and write at once. A slow network stands in for overloaded machines."""

import asyncio
from functools import partial

import pytest

from clusterkit import Config
from clusterkit.services.store.protocol.election import Elections
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.reconfiguration import CALM
from clusterkit.services.store.replication.calls import StoreCalls
from clusterkit.services.store.replication.registrar import Registrar
from clusterkit.testing import Conditions, SimCluster
from tests.support.counting import Work

pytestmark = [pytest.mark.simulation(seeds=1), pytest.mark.slow]
MEMBERS, KEYS = 20, 8
CONFIG = Config(watchdog=None)


@pytest.fixture
def work(monkeypatch):
    """Count the requests of the protocol by type, and the elections and registrations."""
    counts = Work()
    count = partial(counts.count, monkeypatch)
    count(StoreCalls, "send", lambda _, request, __: [type(request).__name__, "requests"])
    count(Elections, "_fail", lambda *_: ["failed elections"])
    count(Elections, "_lead", lambda candidate, _: ["catalog terms" if candidate.part == CATALOG else "terms"])
    count(Registrar, "register", lambda parts: ["registrations"] * len(parts))
    return counts


async def start_and_write(sim, number):
    node = await sim.start(f"m{number}", seeds=["m0"] if number else [])
    while len(node.ring) < MEMBERS:
        await asyncio.sleep(0.25)
    store = node.store("names")
    await asyncio.gather(*(sim.run(node.id.name, store.put(f"{number}/{key}", key)) for key in range(KEYS)))


@pytest.mark.parametrize(("delay", "timeouts"), [(0.005, 0), pytest.param(0.2, 10, marks=pytest.mark.long)])
async def test_all_first_writes_succeed_and_each_leader_is_elected_once(work, delay, timeouts):
    """On the slow network, the first few registrations time out while the catalog is being created."""
    async with SimCluster((), config=CONFIG, conditions=Conditions(delay, delay, fragmentation=0)) as sim:
        await asyncio.gather(*(start_and_write(sim, number) for number in range(MEMBERS)))
        await asyncio.sleep(CALM + 1)  # replicas in the wrong place would move now
        partitions = sum(node.store.holding().partitions_led for node in sim.running)
        assert (work["catalog terms"], work["terms"]) == (1, partitions)
        assert work["failed elections"] <= timeouts
        assert work["registrations"] <= partitions + timeouts
        # Each new partition takes two promises and two adoptions, and each write two appends and a share of the catalog's.
        assert work["requests"] <= 6 * partitions + 3 * MEMBERS * KEYS + 15 * MEMBERS
        assert sum(node.store.holding().keys_led for node in sim.running) == MEMBERS * KEYS
