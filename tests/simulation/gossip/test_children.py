"""Single rules for children, on whole nodes. `test_children_law.py` has the rules that hold through faults."""

import asyncio

import pytest

from clusterkit import Config, NodeDown, NoQuorum, State, connect
from clusterkit.core.gossip.protocol.detection import STALL_KEY
from clusterkit.node.client.handover import should_stay
from clusterkit.runtime import now
from clusterkit.services.locks.voter_names import VoterNames
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.gossip.children_law import call_journals
from tests.simulation.gossip.families import Families
from tests.support.journals import Journal, hold_journals

pytestmark = pytest.mark.simulation


async def start(sim, **children):
    for parent, count in children.items():
        await sim.start(parent)
        await sim.start_children(parent, count)
    await sim.settle(strict=True)


async def test_children_do_not_count_for_a_quorum():
    async with Families(hold_journals) as sim:
        await start(sim, a=3, b=0)
        for name in ("a", "a.1"):
            assert (sim[name].ring.quorum(2), sim[name].ring.quorum(3)) == (True, False)
        sim.crash("b")
        await asyncio.sleep(10)
        assert not any(node.ring.quorum() for node in sim.running)


@pytest.mark.parametrize("reset", [True, False])
async def test_a_restarted_parent_removes_the_children_that_it_has_not_replaced(reset):
    async with Families(hold_journals) as sim:
        await start(sim, b=0, c=3)
        sim.end_family("c", reset=reset)
        await asyncio.sleep(30)
        assert len(sim["b"].ring) == 5
        await sim.start("c")
        await sim.start_children("c", 1)
        await asyncio.sleep(15)
        assert {one.name: one.state for one in sim["b"].ring.members} == dict.fromkeys(("b", "c", "c.1"), State.ALIVE)


async def test_the_children_of_a_removed_parent_are_removed_too():
    async with Families(hold_journals) as sim:
        await start(sim, a=2, b=0, c=0)
        sim.end_family("a", reset=False)
        await asyncio.sleep(30)
        await sim["c"].ring.remove("a")
        await asyncio.sleep(10)
        assert [member.name for member in sim["c"].ring.members] == ["b", "c"]


async def test_a_parent_keeps_a_dead_child_that_it_will_replace():
    async with Families(hold_journals) as sim:
        await start(sim, a=1)
        sim.kill_child("a.1")
        await asyncio.sleep(30)
        assert sim["a"].ring.has("a.1")


async def test_children_are_not_the_machines_that_a_first_start_expects():
    async with Families(hold_journals, config=Config(expected_machines=2)) as sim:
        await start(sim, a=2)
        for name in ("a", "a.1"):
            with pytest.raises(NoQuorum, match="has met 1 of the 2 machines"):
                await sim[name].store("names").put("ada", 1)
        await start(sim, b=0)
        await sim["a.1"].store("names").put("ada", 1)


async def test_a_child_creates_no_store_while_its_parent_waits_for_its_seeds():
    async with Families(hold_journals) as sim:
        for name in "bc":
            sim.world.crash(name)
        await sim.start("a", seeds=["b", "c"])
        await sim.start_children("a", 2)
        with pytest.raises(NoQuorum):
            await sim["a.1"].store("names").with_(timeout=10).put("ada", 1)


async def test_a_new_member_does_not_wait_for_links_to_computing_children():
    async with Families(hold_journals) as sim:
        await start(sim, a=2)
        sim.pause("a.1")
        await sim.start("b", seeds=["a"])
        began = now()
        await sim["b"].store("names").put("ada", 1)
        assert now() - began < 0.5


async def test_a_watch_begins_and_continues_while_a_child_computes():
    async with Families(hold_journals) as sim:
        await start(sim, a=1, b=0)
        names = sim["b"].store("names")
        await sim["a.1"].store("names").put("ada", 1)
        sim.pause("a.1")
        async with asyncio.timeout(0.5), names.watch() as events:
            await anext(events)
            await names.put("bob", 2)
            await anext(event async for event in events if getattr(event, "key", "") == "bob")
            assert (await names.status()).unavailable == 0


async def test_the_keys_of_a_new_child_wait_only_once_for_all_computing_children():
    async with Families(hold_journals, app=call_journals) as sim:
        await start(sim, a=4)
        journals = sim["a"].actors(Journal)
        await journals["first"].append(0)
        for name in sim.children("a"):
            sim.pause(name)
        await asyncio.sleep(10)

        await sim.start_child("a.5")
        await asyncio.sleep(0.1)
        key = next(key for key in map(str, range(100)) if journals.owner(key).name == "a.5")
        assert await journals[key].append(1) == 0


async def test_a_child_with_the_name_of_a_voter_does_not_vote():
    async with Families(hold_journals) as sim:
        await start(sim, a=1)
        for name in ("a", "a.1"):
            sim[name].kernel.config = Config(voters=("a.1", "b", "c"))  # which a simulated cluster leaves out
            voters = VoterNames(sim[name])
            assert voters.own is None
            with pytest.raises(NodeDown):
                voters.find("a.1")


async def test_a_client_learns_of_no_child_and_leaves_one_for_its_parent():
    async with Families(hold_journals) as sim:
        await start(sim, a=2)
        network = sim.world.network("client")
        async with connect(sim["a.1"].id.address, cookie=COOKIE, network=network) as client:
            assert (client.member.name, client.store._connector.hello.members) == ("a.1", [str(sim["a"].id)])
            assert len(await client.members()) == 3
            await asyncio.sleep(6)
            assert client.member.name == "a"


async def test_children_are_no_majority_for_which_a_client_stays_with_a_member_that_is_cut_off():
    async with Families(hold_journals) as sim:
        await start(sim, a=4, b=0, c=0)
        async with sim["b"].topic("news").subscribe():
            await sim["a"].topic("news").publish("before")
            sim.partition(["a", *sim.children("a")], ["b", "c"])
            sim["a"].topic("news").publish_nowait("held")
            await asyncio.sleep(0.1)
            assert not await should_stay(sim["a"])

            # With a majority of the other members, the client would gain nothing by moving.
            sim.heal()
            await sim.settle()
            sim.partition(["a", "c", *sim.children("a")], ["b"])
            sim["a"].topic("news").publish_nowait("held")
            await asyncio.sleep(0.1)
            assert await should_stay(sim["a"])
            sim.heal()


async def test_publish_does_not_wait_for_a_computing_child_whose_subscribers_are_unknown():
    async with Families(hold_journals) as sim:
        await start(sim, a=1)
        async with sim["a.1"].topic("news").subscribe() as news:
            sim.pause("a.1")
            await sim.start("b", seeds=["a"])
            await asyncio.sleep(10)
            async with asyncio.timeout(1):
                assert (await sim["b"].topic("news").publish("hello")).missed == ("a.1",)

            sim.resume("a.1")
            async with asyncio.timeout(20):
                assert (await anext(news)).value == "hello"


async def test_publish_waits_for_a_suspect_child_whose_subscriber_is_known():
    async with Families(hold_journals) as sim:
        await start(sim, a=1)
        async with sim["a.1"].topic("news").subscribe():
            await sim["a"].topic("news").publish("before")
            sim.pause("a.1")
            await asyncio.sleep(10)
            assert sim["a"].ring.member("a.1").state is State.SUSPECT

            asyncio.get_running_loop().call_later(1, sim.resume, "a.1")
            assert (await sim["a"].topic("news").publish("hello")).reached == ("a.1",)


async def test_publish_waits_for_a_suspect_member_that_is_no_child_and_whose_subscribers_are_unknown():
    async with Families(hold_journals) as sim:
        await start(sim, a=0)
        sim["a"].ring.own_metadata.put(STALL_KEY, 60)
        await sim.start("c", seeds=["a"])
        async with sim["a"].topic("news").subscribe():
            await sim.settle()
            sim.pause("a")
            await sim.start("b", seeds=["c"])
            await asyncio.sleep(10)
            assert sim["b"].ring.member("a").state is State.SUSPECT

            asyncio.get_running_loop().call_later(1, sim.resume, "a")
            assert (await sim["b"].topic("news").publish("hello", timeout=30)).reached == ("a",)


async def test_a_new_holder_waits_for_a_closing_child_that_still_runs_a_key():
    async with Families(hold_journals, app=call_journals) as sim:
        await start(sim, a=1, b=0)
        slow = asyncio.create_task(sim["a"].actors(Journal)["key"].append(1, 1.5))
        await asyncio.sleep(0.1)
        closing = asyncio.create_task(sim.stop("a.1"))
        await asyncio.sleep(0.1)
        await sim.start_child("b.1")
        await asyncio.sleep(0.1)
        assert (await sim["b"].actors(Journal)["key"].append(2), await slow) == (1, 0)
        await closing
