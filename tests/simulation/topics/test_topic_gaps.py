"""Subscribers learn of messages that never reached an outbox, or were lost with one. Others get no `Lagged`."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from clusterkit import Config, Lagged
from clusterkit.services.topics.notes import Notes
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation

CONFIG = Config(watchdog=None)
GAP = [Lagged(0)]


async def unread(messages):
    """Wait until the cluster has healed, and return the values and gaps that a subscription has got."""
    await asyncio.sleep(20)
    items = []
    with suppress(TimeoutError, StopAsyncIteration):
        while item := await asyncio.wait_for(anext(messages), 1):
            items.append(item if isinstance(item, Lagged) else item.value)
    return items


async def publish_unseen(sim, *topics):
    """Cut off node a, and let a new node publish that never sees it."""
    await asyncio.sleep(3)
    sim.partition("a", ["b", "c", "new"])
    await asyncio.sleep(10)
    node = await sim.start("new", seeds=["b"])
    for topic in topics:
        node.topic(topic).publish_nowait("missed")


@pytest.mark.parametrize("stopped", [[], ["new"], ["new", "b"]])
async def test_only_the_subscribers_of_a_missed_topic_get_lagged(stopped):
    async with (
        SimCluster(2, config=CONFIG) as sim,
        sim["a"].topic("room:1").subscribe() as room,
        sim["a"].topic("room:*").subscribe() as rooms,
        sim["a"].topic("news").subscribe() as news,
        sim["b"].topic("room:1").subscribe() as reached,
    ):
        await publish_unseen(sim, "room:1")
        for name in stopped:
            if name == "b":
                await sim.start("c", seeds=["b"])  # it inherits the notes that b has inherited
            await sim.stop(name)
        sim.heal()
        if "b" in stopped:
            await sim.run("c", sim["c"].ring.meet(sim.address("a")))
        assert [await unread(messages) for messages in (room, rooms, news, reached)] == [GAP, GAP, [], ["missed"]]


async def test_a_new_member_gets_lagged_if_a_publisher_closes_without_reaching_it():
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await asyncio.sleep(0.5)  # so early that a ignores the publisher's note
        sim.partition("a", "b")
        sim["b"].topic("news").publish_nowait("missed")
        await sim.stop("b")
        assert await unread(news) == GAP


async def test_a_new_member_gets_lagged_if_it_is_removed_and_returns():
    async with SimCluster(2, config=CONFIG) as sim, sim["b"].topic("news").subscribe() as news:
        await asyncio.sleep(0.5)  # so early that b ignores the publisher's note
        sim.partition("a", "b")
        sim["a"].topic("news").publish_nowait("missed")
        await asyncio.sleep(30)
        await sim.run("a", sim["a"].ring.remove("b"))
        sim.heal()
        await sim.run("a", sim["a"].ring.insert(sim["b"].id))
        assert await unread(news) == GAP


async def test_a_subscriber_that_begins_after_the_missed_message_gets_no_lagged():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as early:
        await publish_unseen(sim, "news")
        await sim.stop("new")
        async with sim["a"].topic("news").subscribe() as late:
            sim["a"].topic.peers.by_name["b"].late.clear()  # b is cut off, which would cause a `Lagged` by itself
            sim.heal()
            assert [await unread(early), await unread(late)] == [GAP, []]


async def test_a_gap_among_very_many_topics_is_reported():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await publish_unseen(sim, "news", *(f"reply:{number}" for number in range(2_000)))
        await sim.stop("new")
        sim.heal()
        assert await unread(news) == GAP


@pytest.mark.parametrize("leaves", [False, True])
async def test_a_publisher_of_very_many_topics_comes_and_goes_without_lagged(leaves):
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe(limit=5_000) as news:
        await asyncio.sleep(3)
        node = await sim.start("new")
        for number in range(3_000):
            node.topic("news").publish_nowait(number)
            node.topic(f"reply:{number}").publish_nowait(number)
        if leaves:
            await sim.run("new", node.ring.leave())
        await sim.stop("new")
        assert await unread(news) == list(range(3_000))


async def test_a_publisher_that_leaves_and_joins_again_causes_no_lagged():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await asyncio.sleep(3)
        await sim["b"].topic("news").publish(1)
        await sim.run("b", sim["b"].ring.leave())
        await sim.run("b", sim["b"].ring.join("simulation", [sim.address("a")]))
        await sim["b"].topic("news").publish(2)
        assert await unread(news) == [1, 2]


async def test_messages_from_before_a_join_cause_no_lagged_on_either_side():
    async def app(node):
        if node.id.name == "new":
            subscriptions.append(await node.topic("news").subscribe().__aenter__())
            await sim["a"].topic("news").publish("from the ring")
            await node.topic("news").publish("alone")

    subscriptions = []
    async with SimCluster(1, app=app, config=CONFIG) as sim:
        await sim.start("b")
        async with sim["a"].topic("news").subscribe() as news:
            await asyncio.sleep(3)
            await sim.start("new")
            assert [await unread(news), await unread(*subscriptions)] == [["from the ring"], ["alone"]]


@pytest.mark.parametrize(("cut", "leaves"), [("a to b", True), ("both ways", True), ("reset", False)])
async def test_a_publisher_that_closes_before_it_learns_of_a_subscriber_leaves_a_lagged(cut, leaves):
    async with SimCluster(3, config=Config(watchdog=None, leave_on_close=leaves)) as sim:
        await sim["b"].topic("other").publish(0)
        await asyncio.sleep(3)
        if cut == "a to b":
            sim.cut("a", "b")
        else:
            sim.partition("a", "b", reset=cut == "reset")
        async with sim["a"].topic("news").subscribe() as news:
            sim["b"].topic("news").publish_nowait("missed")
            await sim.stop("b")
            assert await unread(news) == GAP


async def test_a_subscriber_that_begins_just_after_a_power_failure_gets_no_lagged_when_the_member_is_removed():
    async with SimCluster(3, config=Config(watchdog=None, call_timeout=0.5, auto_remove_after=5.0)) as sim:
        await sim["b"].topic("other").publish(0)
        await asyncio.sleep(3)
        sim.crash("b")
        async with sim["a"].topic("news").subscribe() as news:
            assert await unread(news) == []
            assert "b" not in sim["a"].ring


async def test_a_witness_reports_the_unsent_messages_to_a_release_without_notes(monkeypatch):
    monkeypatch.setattr(Notes, "add", lambda *_: None)
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        sim.partition("a", ["b", "c"])
        sim["b"].topic("news").publish_nowait("missed")
        await sim.stop("b")
        sim.heal()
        assert await unread(news) == GAP


async def test_a_gap_ends_with_a_lagged_before_the_next_message_of_its_publisher():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await publish_unseen(sim, "news")
        sim.heal()
        await asyncio.sleep(20)
        await sim["new"].topic("news").publish("next")
        assert await unread(news) == [*GAP, "next"]


async def test_a_publisher_that_closes_during_a_split_reports_nothing_to_the_members_that_it_reaches():
    async with (
        SimCluster(3, config=CONFIG) as sim,
        sim["a"].topic("news").subscribe() as news,
        sim["c"].topic("prices").subscribe() as prices,
    ):
        await asyncio.sleep(3)
        await sim["b"].topic("prices").publish("delivered")
        sim.partition("a", ["b", "c"])
        sim["b"].topic("news").publish_nowait("missed")
        await sim.stop("b")
        sim.world.reset("a", "b")  # or the delayed packet with that message may still arrive
        sim.heal()
        assert [await unread(news), await unread(prices)] == [GAP, ["delivered"]]


async def test_a_publisher_that_closes_in_a_hurry_needs_no_third_member_to_report_its_backlog():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await asyncio.sleep(3)
        sim.pause("a")
        for value in ("sent", "queued"):
            sim["b"].topic("news").publish_nowait(value)
            await asyncio.sleep(0.01)
        await sim.run("b", sim["b"].aclose(drain=False))
        sim.resume("a")
        assert await unread(news) == ["sent", *GAP]


async def test_a_node_whose_topics_have_closed_passes_no_notes_on():
    async with SimCluster(3, config=CONFIG) as sim:
        await sim["b"].topic("news").publish(0)
        await sim["a"].topic.aclose()
        sim.partition("b", "c", reset=True)
        await asyncio.sleep(0.1)
        batches = sim["c"].topic.peers.by_name["a"].contacts
        await sim["b"].topic("news").publish(1)
        await sim.stop("b")
        assert not sim["a"].topic.peers.by_name["c"].outbox.is_empty
        assert sim["c"].topic.peers.by_name["a"].contacts == batches


async def freeze(sim, name, seconds):
    sim.pause(name)
    await asyncio.sleep(seconds)
    sim.resume(name)


async def remove_while_frozen(sim, name):
    """Remove a member as an operator does, so that it stays outside the ring."""
    sim.pause(name)
    await asyncio.sleep(20)
    await sim.run("a", sim["a"].ring.remove(name))
    sim.resume(name)


async def test_a_busy_subscriber_gets_no_lagged_for_what_it_had_before_an_earlier_deploy():
    async with SimCluster(4, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await asyncio.sleep(5)
        await sim["b"].topic("news").publish("seen")
        await sim.stop("b")
        await asyncio.sleep(5)

        async def stop_soon(name):
            await asyncio.sleep(5)
            await sim.stop(name)

        await asyncio.gather(freeze(sim, "a", 12), stop_soon("c"))
        assert await unread(news) == ["seen"]


@pytest.mark.parametrize("is_missed", [False, True])
async def test_a_removed_publisher_that_returns_reports_only_what_was_missed(is_missed):
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        publisher, ring_id = sim["c"], sim["c"].ring.id
        await asyncio.sleep(5)
        await publisher.topic("news").publish("seen")
        await asyncio.sleep(1)
        await remove_while_frozen(sim, "c")
        assert await unread(news) == ["seen", *GAP]  # it might never have returned
        if is_missed:
            publisher.topic("news").publish_nowait("missed")
        await sim.run("c", publisher.ring.join(ring_id, [sim.address("a")]))
        assert await unread(news) == GAP * is_missed


async def test_a_removed_member_that_returns_reports_the_gap_that_it_has_inherited_meanwhile():
    config = Config(watchdog=None, auto_remove_after=5)
    async with SimCluster(5, config=config) as sim, sim["a"].topic("news").subscribe() as news:
        heir = sim["d"]
        await asyncio.sleep(5)
        sim.partition("a", "e")
        sim["e"].topic("news").publish_nowait("missed")
        await asyncio.sleep(0.1)
        await heir.topic("news").publish("seen")
        sim.partition(["a", "b", "c"], ["d", "e"])
        await asyncio.sleep(20)
        await sim.stop("e")
        assert await unread(news) == ["seen", *GAP]  # for the removal of d
        sim.heal()
        await asyncio.sleep(10)
        assert await unread(news) == GAP


async def test_a_note_that_arrives_after_a_removal_is_owed_however_old_it_is():
    async with SimCluster(3, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        heir, ring_id = sim["c"], sim["c"].ring.id
        await asyncio.sleep(5)
        await heir.topic("news").publish("seen")
        await remove_while_frozen(sim, "c")
        assert await unread(news) == ["seen", *GAP]  # for the removal
        assert "a" not in heir.topic.peers.by_name
        heir.topic.peers.inherit_notes({"news": 42.0}, [])  # as from another removed node, published before "seen"
        await sim.run("c", heir.ring.join(ring_id, [sim.address("a")]))
        assert await unread(news) == GAP


@pytest.mark.parametrize("idle", [0, 10])
async def test_a_publisher_of_very_many_topics_that_closes_gives_no_lagged_on_unrelated_topics(idle):
    async with SimCluster(3, config=CONFIG) as sim, sim["c"].topic("alerts").subscribe() as alerts:
        await asyncio.sleep(3)
        sim.pause("c")
        await asyncio.sleep(2)
        for number in range(500):
            sim["a"].topic(f"user:{number}").publish_nowait(number)
        await asyncio.sleep(idle)
        await sim.stop("a")
        sim.resume("c")
        assert await unread(alerts) == []


async def test_a_merged_note_reaches_the_subscribers_of_its_topics_and_patterns():
    async with (
        SimCluster(2, config=CONFIG) as sim,
        sim["a"].topic("user:123").subscribe() as user,
        sim["a"].topic("*:123").subscribe() as pattern,
    ):
        await publish_unseen(sim, *(f"user:{number}" for number in range(500)))
        await sim.stop("new")
        sim.heal()
        assert [await unread(user), await unread(pattern)] == [GAP, GAP]


@pytest.mark.parametrize("is_missed", [False, True])
async def test_an_heir_that_meets_a_subscriber_later_reports_only_what_was_missed(is_missed):
    async with SimCluster(3, config=CONFIG) as sim, sim["c"].topic("news").subscribe() as news:
        await asyncio.sleep(3)
        await sim["a"].topic("news").publish("seen")
        sim["c"].topic.peers.by_name["a"].published.times.clear()  # or c would itself report the end of a
        sim.pause("c")
        await asyncio.sleep(12)
        await sim.start("d", seeds=["a"])
        await asyncio.sleep(3)
        if is_missed:
            sim["a"].topic("news").publish_nowait("missed")
        await sim.stop("a")
        sim.crash("b")  # only d can report
        sim.resume("c")
        await sim.run("d", sim["d"].ring.meet(sim.address("c")))
        assert await unread(news) == ["seen", *GAP * is_missed]


async def test_an_heir_still_owes_its_own_notes_to_a_node_that_the_publisher_had_served():
    async with SimCluster(2, config=CONFIG) as sim, sim["a"].topic("news").subscribe() as news:
        await publish_unseen(sim, "news")
        await asyncio.sleep(1)
        sim["new"].topic.peers.inherit_notes({"other": 0.5}, [("a", sim["a"].id.incarnation, 0.0)])
        sim.heal()
        assert await unread(news) == GAP


async def test_a_publisher_that_stops_beside_a_busy_member_ends_no_subscriber_that_has_missed_nothing():
    async with SimCluster(3, config=CONFIG) as sim, AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(sim["a"].topic(f"user:{n}").subscribe()) for n in range(5)]
        await stack.enter_async_context(sim["b"].topic("user:guest").subscribe())  # its end is news for a
        await asyncio.sleep(5)
        for number in range(1_000, 1_700):
            sim["b"].topic(f"user:{number}").publish_nowait("hello")
        await asyncio.sleep(30)
        sim.pause("a")
        asyncio.get_running_loop().call_later(1.2, sim.resume, "a")
        await sim.stop("b")
        assert await asyncio.gather(*map(unread, readers)) == [[]] * 5
