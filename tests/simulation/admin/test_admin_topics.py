"""The subscriptions that a node keeps for the command line."""

import asyncio

import pytest

from clusterkit.node.admin.topics import TopicMessages
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


async def test_a_subscription_reports_history_gaps_and_large_values_and_expires_when_idle():
    async with SimCluster(1) as sim:
        room, reader = sim["a"].topic("room", history=2), TopicMessages(sim["a"].topic, 65_536)
        await room.publish(b"\xff")
        number = (await reader.read("room", None, 5, 0))["subscription"]

        async def read():
            return (await reader.read("room", number, 0, 4))["messages"]

        assert [message["value"] for message in await read()] == ["b'\\xff'"]
        assert await read() == []
        await room.publish("x" * 20_000)
        assert [message["omitted"] > 20_000 for message in await read()] == [True]
        for value in range(1_003):
            room.publish_nowait(value)
        gap, *messages = await read()
        while page := await read():
            messages += page
        assert (gap["missed"], [message["value"] for message in messages]) == (3, list(range(3, 1_003)))
        await asyncio.sleep(15)
        assert room.subscribers() == []
        assert await read() == [{"type": "Lagged", "missed": None}]
        await reader.aclose()
        assert room.subscribers() == []
