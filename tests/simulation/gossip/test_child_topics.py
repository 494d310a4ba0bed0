"""Nobody waits for a child that has not used a topic yet, and its first use loses nothing."""

import asyncio

import pytest

from clusterkit import GenServer, Lagged, call, connect
from clusterkit.runtime import now
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.gossip.families import Families

pytestmark = pytest.mark.simulation


class Reporter(GenServer):
    @call(timeout=100)
    async def report(self, seconds: float) -> tuple[str, ...]:
        self.node.compute(seconds)
        await asyncio.sleep(0)  # it continues after the computation, before the child has read its sockets
        return (await self.node.topic("news").publish("done")).reached

    @call
    async def count_subscribers(self) -> int:
        return len(self.node.topic("news").subscribers())


async def serve(node):
    await node.start(Reporter(), name="reporter")


@pytest.fixture
async def sim():
    async with Families(serve) as sim:
        for parent in "ab":
            await sim.start(parent)
        await sim.start_children("a", 2)
        await sim.settle(strict=True)
        yield sim


def reporter_of(sim):
    return sim["a"].ref(Reporter, "reporter", on=sim["a.1"].id)


async def values_within(subscription, seconds):
    items = []
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(seconds):
            async for item in subscription:
                items.append(item if isinstance(item, Lagged) else item.value)  # noqa: PERF401
    return items


@pytest.mark.parametrize("has_topics", [False, True])
@pytest.mark.parametrize("seconds", [1, 40])
@pytest.mark.parametrize("subscriber", ["a", "b", "a.2"])
async def test_the_first_message_after_a_computation_reaches_a_new_subscriber(sim, subscriber, seconds, has_topics):
    if has_topics:
        await sim["b"].topic("other").publish("the child now knows that nobody subscribes")
        await asyncio.sleep(1)
    report = asyncio.create_task(reporter_of(sim).call(Reporter.report, seconds))
    await asyncio.sleep(0.5)
    began = now()
    async with sim[subscriber].topic("news", history=5).subscribe() as news:
        assert now() - began < 0.1
        assert await values_within(news, seconds + 20) == ["done"]
    assert await report == (() if subscriber == "a.2" else (subscriber,))  # it does not wait for a sibling


async def test_only_the_first_subscriber_gives_a_blocked_child_a_moment(sim):
    sim.pause("a.1")
    async with sim["b"].topic("news").subscribe():
        await asyncio.sleep(0.01)
        began = now()
        async with sim["b"].topic("news").subscribe():
            assert now() - began < 0.02
    sim.resume("a.1")


async def test_the_first_look_of_an_idle_child_shows_all_subscribers(sim):
    async def visit():
        async with sim["a"].topic("news").subscribe():
            seen = await reporter_of(sim).call(Reporter.count_subscribers)
            await asyncio.sleep(1)
            return seen

    assert await asyncio.gather(visit(), visit(), visit()) == [3, 3, 3]


async def test_a_child_that_has_caught_up_sends_only_to_subscribers(sim):
    await reporter_of(sim).call(Reporter.report, 0)
    await asyncio.sleep(1)
    received = sim["b"].topic.counters["received"]
    await reporter_of(sim).call(Reporter.report, 0)
    await asyncio.sleep(1)
    assert sim["b"].topic.counters["received"] == received


async def test_the_first_message_of_a_child_waits_for_no_blocked_child(sim):
    await sim["a.2"].topic("other").publish("now it is active")
    await asyncio.sleep(1)
    sim.pause("a.2")
    async with asyncio.timeout(0.1):
        assert (await sim["a.1"].topic("news").publish("hello")).missed == ()
    sim.resume("a.2")


async def test_the_history_of_a_child_is_found_right_after_its_first_message(sim):
    await sim["b"].topic("other").publish("all members now use topics")
    await asyncio.sleep(1)
    await sim["a.1"].topic("news", history=5).publish("first")
    async with sim["b"].topic("news", history=5).subscribe() as news:
        assert await values_within(news, 1) == ["first"]


async def test_a_subscriber_waits_for_a_child_that_has_used_a_topic(sim):
    await sim["a.1"].topic("news", history=5).publish("first")
    await sim.start("c", seeds=["a"])
    sim.pause("a.1")
    asyncio.get_running_loop().call_later(2, sim.resume, "a.1")
    async with sim["c"].topic("news", history=5).subscribe() as news:
        assert await values_within(news, 5) == ["first"]


@pytest.mark.parametrize("delay", [step / 1000 for step in range(8, 20, 2)])
async def test_a_child_that_subscribes_during_a_join_and_then_computes_misses_nothing(sim, delay):
    async def listen(child):
        await asyncio.sleep(delay)
        async with child.topic("news").subscribe() as news:
            child.compute(8)
            subscribed.set()
            return await values_within(news, 20)

    subscribed = asyncio.Event()
    listening = asyncio.create_task(sim.run("a.1", listen(sim["a.1"])))
    await sim.start("c", seeds=["b"])
    await subscribed.wait()
    await sim["c"].topic("news").publish("hello")
    assert "hello" in await listening


async def test_a_new_member_publishes_and_closes_without_waiting_for_a_blocked_child(sim):
    sim.pause("a.1")
    await sim.start("c", seeds=["b"])
    async with asyncio.timeout(0.1):
        assert (await sim["c"].topic("news").publish("hello")).missed == ()
    async with asyncio.timeout(1):
        await sim.run("c", sim["c"].topic.aclose())
    sim.resume("a.1")


@pytest.mark.parametrize("subscribes_after", [0.1, 20])
async def test_the_first_message_of_a_child_reaches_a_subscriber_after_a_network_split(sim, subscribes_after):
    await sim["b"].topic("other").publish("all members now use topics")
    await asyncio.sleep(1)
    sim.partition(["a", "a.1", "a.2"], ["b"])
    await asyncio.sleep(subscribes_after)
    async with sim["b"].topic("news").subscribe() as news:
        await reporter_of(sim).call(Reporter.report, 0)
        sim.heal()
        assert "done" in await values_within(news, 30)


async def test_a_client_subscribes_during_a_computation_and_gets_its_first_message(sim):
    report = asyncio.create_task(reporter_of(sim).call(Reporter.report, 10))
    await asyncio.sleep(0.5)
    async with connect(sim["b"].id.address, cookie=COOKIE, network=sim.world.network("client")) as client:
        async with asyncio.timeout(0.2):
            news = await client.topic("news", history=5).subscribe().__aenter__()
        assert await values_within(news, 20) == ["done"]
    assert await report == ("b",)
