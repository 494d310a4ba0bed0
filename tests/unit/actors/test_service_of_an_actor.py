"""A service is offered only while its actor runs."""

import asyncio

import pytest

from clusterkit import GenServer
from clusterkit.testing import SimCluster


@pytest.mark.simulation(seed=1)
async def test_a_withdrawn_service_returns_when_another_actor_takes_the_name() -> None:
    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.services.register("greeter", "greetings")
        await node.stop(await node.start(GenServer(), name="greeter"))
        assert not node.services.offers()
        await node.start(GenServer(), name="greeter")
        await asyncio.sleep(1)
        assert [offer.module for offer in node.services.offers()] == ["greeter"]
