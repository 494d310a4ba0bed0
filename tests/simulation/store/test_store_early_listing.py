"""A listing in a large ring that is starting waits for slow members, instead of asking all members again."""

import asyncio

import pytest

from clusterkit import Config
from clusterkit.services.store.protocol import placement
from clusterkit.services.store.replication.readers import Readers
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=1)


async def test_a_slow_member_is_asked_only_once(monkeypatch):
    monkeypatch.setattr(placement, "SMALL_RING", 2)  # so that five members are a large ring
    rounds, ask_all = [], Readers._ask_all
    monkeypatch.setattr(Readers, "_ask_all", lambda *arguments: rounds.append(1) or ask_all(*arguments))

    async def listed():
        return {key: value async for key, value in store.items()}

    async with SimCluster(5, config=Config(watchdog=None)) as sim:
        store, values = sim["a"].store("names"), {f"key {number}": number for number in range(40)}
        await sim.run("a", store.put_many(values))
        assert sim["e"].store.holding().keys_led
        rounds.clear()
        sim.pause("e")
        asyncio.get_running_loop().call_later(2, sim.resume, "e")
        assert await sim.run("a", listed()) == values
        assert len(rounds) == 1
