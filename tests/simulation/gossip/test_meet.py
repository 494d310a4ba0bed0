"""What a node knows when `ring.meet` returns."""

import asyncio
from itertools import permutations

import pytest

from clusterkit import AddressError, JoinTimeout
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.protocol.messages import Pull
from clusterkit.errors import CrossedDials
from clusterkit.testing import SimCluster


def answer_pulls_late(monkeypatch):
    """Separate a node's acceptance from its members. Otherwise the simulated network delivers both in one record."""
    step = MembershipDriver.step

    def delayed(driver, event):
        if isinstance(getattr(event, "message", None), Pull):
            asyncio.get_running_loop().call_later(0.01, step, driver, event)
        else:
            step(driver, event)

    monkeypatch.setattr(MembershipDriver, "step", delayed)


@pytest.mark.simulation(seeds=3)
@pytest.mark.parametrize("unreachable", ["", "c"])
async def test_meet_returns_with_the_members_of_the_other_ring(unreachable, monkeypatch):
    async with SimCluster(["a", "b", "c"]) as sim:
        island = await sim.start("island", seeds=[])
        if unreachable:
            sim.partition("island", unreachable)
        with monkeypatch.context() as patch:
            answer_pulls_late(patch)
            await island.ring.meet(sim.address("a"))
        assert len(island.ring) == 4
        await asyncio.sleep(0.01)  # for the pulls that are still delayed


@pytest.mark.simulation
async def test_meet_succeeds_if_the_other_node_stalls_after_accepting():
    async with SimCluster(["a", "b"]) as sim:
        island = await sim.start("island", seeds=[])
        meeting = asyncio.create_task(island.ring.meet(sim.address("a"), timeout=600))
        while len(island.ring) < 3:
            await asyncio.sleep(0.0001)
        sim.pause("a")
        await asyncio.wait_for(meeting, 5)
        sim.resume("a")


@pytest.mark.simulation(seeds=5)
async def test_nodes_that_dial_each_other_all_meet():
    async def meet(one, other, delay):
        await asyncio.sleep(delay)
        await one.ring.meet(other.id)
        assert other.id in one.ring

    async with SimCluster([]) as sim:
        pairs = permutations([await sim.start(name, seeds=[]) for name in "abcd"], 2)
        await asyncio.gather(*(meet(*pair, index % 5 * 0.003) for index, pair in enumerate(pairs)))


@pytest.mark.simulation
async def test_meet_repeats_a_dial_that_is_refused_as_crossed(monkeypatch):
    async def refuse_first(*address):
        if refusals:
            raise refusals.pop()
        return await dial(*address)

    async with SimCluster(1) as sim:
        node = await sim.start("b", seeds=[])
        dial, refusals = node.kernel.links.dial_seed, [CrossedDials("a is dialling too")] * 5
        monkeypatch.setattr(node.kernel.links, "dial_seed", refuse_first)
        await node.ring.meet(sim.address("a"))
        assert (refusals, len(node.ring)) == ([], 2)


@pytest.mark.simulation
async def test_meet_dials_again_if_the_other_node_takes_a_new_incarnation():
    async with SimCluster(2) as sim:
        await sim["a"].ring.remove("b")
        await asyncio.sleep(1)
        meeting = asyncio.create_task(sim["a"].ring.meet(sim.address("b")))
        await asyncio.sleep(0.5)
        await sim["b"].ring.join("simulation")
        await meeting
        assert sim["a"].ring.get("b") == sim["b"].id


@pytest.mark.simulation
async def test_meet_says_why_it_cannot_work():
    async with SimCluster(2) as sim:
        with pytest.raises(AddressError, match="`id`, not Node"):
            await sim["a"].ring.meet(sim["b"])
        await sim["a"].ring.remove("b")
        await asyncio.sleep(1)
        with pytest.raises(JoinTimeout, match=r"was removed.*insert"):
            await sim["a"].ring.meet(sim["b"].id)


@pytest.mark.simulation
async def test_meet_times_out_if_the_node_stops_after_the_first_dial():
    async with SimCluster(2) as sim:
        await sim["a"].ring.remove("b")
        await asyncio.sleep(2)
        meeting = asyncio.create_task(sim["a"].ring.meet(sim["b"].id))
        await asyncio.sleep(2)
        await sim.stop("b")
        with pytest.raises(JoinTimeout):
            await meeting


@pytest.mark.simulation(seeds=3)
async def test_meet_continues_when_an_outdated_state_directory_makes_the_node_start_again(tmp_path):
    async with SimCluster(3, state_dir=tmp_path) as sim:
        await asyncio.sleep(2)  # the ring is saved
        sim.crash("c", reset=True)
        await sim["a"].ring.remove("c")
        await sim.settle(strict=True)
        node = await sim.start("c", seeds=[])
        await asyncio.gather(node.ring.meet(sim.address("a")), sim["b"].ring.meet(node.id))
        assert all(member.ring.get("c") == node.id for member in sim.running)
