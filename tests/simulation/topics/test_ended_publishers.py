"""A publisher that ends while it is cut off or silent causes a `Lagged` on its topics, and on no others."""

import asyncio

import pytest

from clusterkit import Config, Lagged, LinkDown, LinkUp, connect
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.topics.test_topic_gaps import CONFIG, GAP, unread

pytestmark = pytest.mark.simulation


async def silence(sim, how):
    """Let node b publish a message that does not leave it, and keep b silent until the others suspect it."""
    if how == "frozen":
        sim["b"].topic("prices").publish_nowait("in flight")
        sim["b"].topic("prices").publish_nowait("missed")
        sim.pause("b")
    else:
        sim.partition("b", ["a", "c"], reset=how == "reset")
        await asyncio.sleep(0.1)
        sim["b"].topic("prices").publish_nowait("in flight")
        sim["b"].topic("prices").publish_nowait("missed")
    await asyncio.sleep(3)


async def gaps(messages):
    return [item for item in await unread(messages) if isinstance(item, Lagged)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("how", "end"), [("split", "close"), ("split", "kill"), ("reset", "close"), ("reset", "kill"), ("frozen", "kill")]
)
async def test_a_publisher_that_ends_during_a_silence_causes_one_lagged_on_its_topics(how, end, restarts):
    async with (
        SimCluster(3, config=CONFIG) as sim,
        connect(sim.address("c"), cookie=COOKIE, network=sim.world.network("client")) as client,
        sim["a"].topic("prices").subscribe() as prices,
        sim["a"].topic("pri*").subscribe() as pattern,
        client.topic("prices").subscribe() as remote,
        sim["a"].topic("news").subscribe() as news,
    ):
        await sim["b"].topic("prices").publish("seen")
        await sim["c"].topic("news").publish("seen")
        await silence(sim, how)
        if end == "close":
            await sim.stop("b")
        else:
            sim.crash("b", reset=True)
        sim.heal()
        if restarts:
            await sim.start("b")
        assert [await gaps(messages) for messages in (prices, pattern, remote, news)] == [GAP, GAP, GAP, []]

        if not restarts:
            await sim.start("b")
        await sim["b"].topic("prices").publish("next")
        assert await unread(prices) == ["next"]


@pytest.mark.parametrize("is_frozen_at_the_end", [False, True])
async def test_a_subscriber_that_was_frozen_cannot_vouch_for_the_link_of_a_killed_publisher(is_frozen_at_the_end):
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        sim.pause("a")
        await asyncio.sleep(20)
        sim["b"].topic("prices").publish_nowait("late")
        if not is_frozen_at_the_end:
            sim.resume("a")
            await asyncio.sleep(20)
        sim.crash("b", reset=True)
        if is_frozen_at_the_end:
            await asyncio.sleep(2)
            sim.resume("a")
        assert await unread(prices) == ["seen", *(GAP if is_frozen_at_the_end else ["late"])]


@pytest.mark.parametrize("end", ["reboot", "removal"])
async def test_a_power_failure_causes_a_lagged_once_the_publisher_is_known_to_have_ended(end):
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        sim.crash("b")
        if end == "reboot":
            await asyncio.sleep(3)
            await sim.start("b")
        else:
            assert await unread(prices) == ["seen"]  # it may only be cut off
            await sim.run("a", sim["a"].ring.remove("b"))
        assert await gaps(prices) == GAP


async def test_a_publisher_that_is_replaced_while_its_connection_hangs_causes_a_lagged():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        sim["a"].topic.peers.link_closed(LinkDown(sim["b"].id, "restarted", 1))
        sim["a"].kernel.links.on_absent(sim["b"].id)
        assert await unread(prices) == ["seen", *GAP]


@pytest.mark.parametrize("end", ["restart", "removal"])
async def test_a_crash_on_a_healthy_link_causes_no_lagged_however_late_the_publisher_is_replaced(end):
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        await silence(sim, "split")
        sim.heal()
        assert await unread(prices) == ["seen", "in flight", "missed"]
        sim.crash("b", reset=True)
        await asyncio.sleep(30)
        await (sim.start("b") if end == "restart" else sim.run("a", sim["a"].ring.remove("b")))
        assert await unread(prices) == []


async def test_a_publisher_that_is_killed_just_after_a_reconnection_causes_a_lagged():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        await asyncio.sleep(3)
        reopened = asyncio.Event()
        sim["a"].ring.on(LinkUp, lambda _: reopened.set())
        sim.world.reset("a", "b")
        await reopened.wait()
        sim.crash("b", reset=True)
        assert await unread(prices) == ["seen", *GAP]


async def test_a_firewall_that_rejects_a_publisher_for_a_moment_excuses_no_later_silence():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        await asyncio.sleep(3)
        stop_rejecting = sim["a"].ring.on(LinkDown, lambda event: sim["a"].kernel.links.on_absent(event.peer))
        sim.world.reset("a", "b")
        assert await unread(prices) == ["seen"]
        stop_rejecting()
        sim.crash("b")
        await asyncio.sleep(3)
        await sim.start("b")
        assert await unread(prices) == GAP


async def test_a_publisher_that_closes_causes_no_lagged_even_if_its_machine_vanishes_with_it():
    config = Config(watchdog=None, leave_on_close=False)
    async with SimCluster(3, config=config) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        sim["a"].kernel.links.on_absent = lambda _: None  # no dial is refused
        await sim.stop("b")
        await asyncio.sleep(10)
        await sim.start("b")
        assert await unread(prices) == ["seen"]


async def test_a_subscriber_whose_own_node_leaves_gets_no_lagged():
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("prices").subscribe() as prices:
        await sim["b"].topic("prices").publish("seen")
        sim.pause("b")  # the publisher is silent, but has not ended
        await asyncio.sleep(3)
        await sim.run("a", sim["a"].ring.leave())
        sim.resume("b")
        assert await unread(prices) == ["seen"]
