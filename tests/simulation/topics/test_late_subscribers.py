"""Readers that begin while their own node closes, or while another member is silent."""

import asyncio

import pytest

from clusterkit import GenServer, Lagged, UsageError, cast
from clusterkit.node.client.streams import presence_of
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("feed", ["subscribe", "presence"])
@pytest.mark.parametrize("size", [1, 2])
async def test_a_loop_that_reads_again_neither_freezes_its_closing_node_nor_costs_a_backlog(feed, size):
    class Follower(GenServer):
        async def init(self):
            self.create_task(self.follow())

        async def follow(self):
            for _ in range(5_000):
                async with getattr(self.node.topic("prices"), feed)() as items:
                    async for _ in items:
                        pass
            done.append("spun")

        @cast
        async def write(self, line):
            done.append(await asyncio.sleep(0.02, line))

        async def terminate(self, reason):
            done.append(reason)

    done = []
    async with SimCluster(size) as sim:
        follower = await sim["a"].start(Follower())
        await asyncio.sleep(1)
        for line in range(20):
            await follower.cast(Follower.write, line)
        await sim.stop("a")
    assert done == [*range(20), "shutdown"]


@pytest.mark.parametrize("feed", ["subscribe", "presence"])
async def test_a_handler_that_keeps_reading_again_on_a_closing_node_gets_an_error(feed):
    class Follower(GenServer):
        async def read(self):
            async with getattr(self.node.topic("prices"), feed)() as items:
                async for _ in items:
                    pass
            done.append("ended")

        @cast
        async def follow(self):
            try:
                for _ in range(100):
                    await self.read()
            except UsageError:
                done.append("refused")

        @cast
        async def read_once(self):
            await self.read()

    done = []
    async with SimCluster(1) as sim:
        follower = await sim["a"].start(Follower())
        for handler in (Follower.follow, Follower.read_once, Follower.read_once):
            await follower.cast(handler)
        await asyncio.sleep(1)
        await sim.stop("a")
    assert done == ["ended", "ended", "refused", "ended", "ended"]


async def test_a_closing_node_still_reads_history_and_gives_no_client_an_empty_list_of_subscribers():
    class Pricer(GenServer):
        async def terminate(self, reason):
            async with topic.subscribe() as messages:
                seen["history"] = [value async for value in messages.values()]
            seen["client"] = [item async for item in presence_of(topic._topics.watchers, "prices")]

    seen = {}
    async with SimCluster(1) as sim:
        topic = sim["a"].topic("prices", history=1)
        await topic.publish(120)
        await sim["a"].start(Pricer())
    assert seen == {"history": [120], "client": [None]}


async def test_a_subscription_that_begins_before_a_silent_publisher_is_down_gets_lagged():
    async with SimCluster(3) as sim:
        prices = sim["a"].topic("prices")
        await asyncio.sleep(5)
        sim.partition("a", ["b", "c"])
        await asyncio.sleep(2)
        async with sim["b"].topic("prices").subscribe() as messages:
            await prices.publish("missed")
            sim.heal()
            await asyncio.sleep(20)
            await prices.publish("next")
            assert await anext(messages) == Lagged(0)
            assert (await anext(messages)).value == "next"


@pytest.mark.parametrize("reset", [False, True])
async def test_a_subscription_that_begins_just_after_a_crash_gets_no_gap(reset):
    async with SimCluster(3) as sim:
        await sim["a"].topic("other").publish(0)
        await asyncio.sleep(5)
        sim.crash("a", reset=reset)
        await asyncio.sleep(0 if reset else 2)
        async with sim["b"].topic("prices").subscribe() as messages:
            await sim.start("a")
            await asyncio.sleep(20)
            await sim["a"].topic("prices").publish("next")
            assert await anext(messages.values()) == "next"
