"""A member knows the subscribers before it has used a topic itself."""

import asyncio

import pytest

from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=2)


def names(node):
    return [subscriber.name for subscriber in node.topic("room").subscribers()]


async def test_the_first_list_is_complete_as_soon_as_the_subscription_has_begun():
    async with SimCluster(3) as sim:
        await asyncio.sleep(5)
        assert not any(node.topic.is_used for node in sim.running)
        async with sim["a"].topic("ro*").subscribe(name="ada"):
            assert names(sim["b"]) == names(sim["c"]) == ["ada"]
