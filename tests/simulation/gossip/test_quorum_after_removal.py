"""`ring.quorum()` on a node that was removed. Such a node lists only itself, and owns no key."""

import asyncio

import pytest

from clusterkit import Config, JoinTimeout, MemberRemoved, MemberUp, WrongRing
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


async def removed_node(sim):
    """Remove the node c, and return its ring."""
    await sim["a"].ring.remove("c")
    await asyncio.sleep(5)
    return sim["c"].ring


async def test_the_smaller_side_of_a_split_has_no_quorum_from_its_removal_until_its_return():
    async with SimCluster(5, config=Config(auto_remove_after=10)) as sim:
        ring, in_callback = sim["e"].ring, []
        ring.on(MemberRemoved, lambda event: in_callback.append((event.member.name, ring.quorum())))
        sim.partition(["a", "b", "c"], ["d", "e"])
        await asyncio.sleep(30)
        sim.heal()
        await asyncio.sleep(15)
        assert [node.id.name for node in sim.running if node.ring.quorum()] == list("abcde")
        assert in_callback[0] == ("e", False)  # after its return, it may also hear of the removal of d


async def test_a_removed_node_has_no_quorum_until_a_member_accepts_it():
    async with SimCluster(3) as sim:
        ring, in_callback = await removed_node(sim), []
        ring.on(MemberUp, lambda _: in_callback.append(ring.quorum()))
        sim.partition(["a", "b"], ["c"], reset=True)
        with pytest.raises(JoinTimeout):
            await sim.run("c", ring.join("simulation", [sim.address("a")]))
        assert not ring.quorum()
        sim.heal()
        await asyncio.sleep(15)
        assert (len(ring), ring.quorum(), in_callback[-1]) == (3, True, True)


async def test_an_invited_node_has_a_quorum_again():
    async with SimCluster(3) as sim:
        ring = await removed_node(sim)
        await sim["a"].ring.insert(sim["c"].id)
        await asyncio.sleep(10)
        assert (len(ring), ring.quorum()) == (3, True)


@pytest.mark.parametrize("seeds", [[], ["a"]])
async def test_a_removed_node_may_choose_to_be_a_ring_of_one(seeds):
    async with SimCluster(3) as sim:
        ring = await removed_node(sim)
        sim.partition(["a", "b"], ["c"], reset=True)
        await sim.run("c", ring.join("simulation", [*map(sim.address, seeds)], alone=True))
        assert (len(ring), ring.quorum()) == (1, True)


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_removed_node_has_a_quorum_once_it_has_left(is_refused):
    async with SimCluster(3) as sim:
        ring = await removed_node(sim)
        if is_refused:
            await sim.run("b", sim["b"].ring.leave())
            await sim.run("b", sim["b"].ring.join("other"))
            with pytest.raises(WrongRing):
                await sim.run("c", ring.join("simulation", [sim.address("b")]))
        assert not ring.quorum()
        await sim.run("c", ring.leave())
        assert ring.quorum()


async def test_closing_changes_no_quorum():
    async with SimCluster(3) as sim:
        removed, member = await removed_node(sim), sim["b"].ring
        await sim.stop("c")
        await sim.stop("b")
        assert (removed.quorum(), member.quorum()) == (False, True)


async def test_a_node_that_was_never_removed_has_a_quorum_while_it_joins():
    async with SimCluster(2) as sim:
        ring = sim["b"].ring
        await sim.run("b", ring.leave())
        sim.partition(["a"], ["b"], reset=True)
        with pytest.raises(JoinTimeout):
            await sim.run("b", ring.join("simulation", [sim.address("a")]))
        assert ring.quorum()
        sim.heal()
