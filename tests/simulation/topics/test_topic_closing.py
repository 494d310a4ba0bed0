"""A publisher that waits for a silent node returns when its own node closes."""

import asyncio

import pytest

from clusterkit.testing import SimCluster


@pytest.mark.simulation
async def test_a_waiting_publish_returns_when_its_node_closes() -> None:
    async with SimCluster(2) as sim, sim["b"].topic("x").subscribe():
        topic = sim["a"].topic("x")
        await topic.publish(0)
        sim.pause("b")
        publishing = asyncio.create_task(topic.publish(1, timeout=600))
        await asyncio.sleep(0.1)
        await sim["a"].aclose(leave=False, drain=False)
        sim.resume("b")
        assert (await asyncio.wait_for(publishing, 100)).missed == ("b",)
