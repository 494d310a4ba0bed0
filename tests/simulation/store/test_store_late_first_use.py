"""The extra time of a large ring that is starting does not apply to a member that first uses the store much later."""

import asyncio

import pytest

from clusterkit import Config, NoQuorum
from clusterkit.runtime import now
from clusterkit.services.store.protocol import placement
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=1)
CONFIG = Config(call_timeout=3.0, watchdog=None)


async def test_a_first_write_during_a_split_fails_after_the_usual_timeout(monkeypatch):
    monkeypatch.setattr(placement, "SMALL_RING", 4)  # so that five members are a large ring
    async with SimCluster(["a", "b", "c", "d", "e"], config=CONFIG) as sim:
        await sim.run("a", sim["a"].store("names").put("key", 1))
        await asyncio.sleep(30)
        sim.partition("e", ["a", "b", "c", "d"], reset=True)
        await asyncio.sleep(0.1)
        began = now()
        with pytest.raises(NoQuorum):
            await sim.run("e", sim["e"].store("names").put("key", 2))
        assert now() - began < 2 * CONFIG.call_timeout  # simulated seconds, which include a short wait for the links
        sim.heal()
