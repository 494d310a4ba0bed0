"""`SimCluster.settle` with nodes that are outside the ring, and with links that are coming back."""

import asyncio

import pytest

from clusterkit import MemberRemoved
from clusterkit.testing import NotSettled, SimCluster

pytestmark = pytest.mark.simulation


def reached(sim):
    return ["".join(peer.name for peer in node.ring.alive) for node in sim.running]


@pytest.mark.parametrize("how", ["remove", "leave", "another ring"])
async def test_it_returns_when_the_remaining_members_agree_and_warns_or_raises(how, caplog):
    async with SimCluster(3) as sim:
        await (sim["a"].ring.remove("c") if how == "remove" else sim.run("c", sim["c"].ring.leave()))
        if how == "another ring":
            await sim.run("c", sim["c"].ring.join("other"))
        assert "settle()" not in caplog.text
        await sim.settle(5)
        assert reached(sim) == ["ab", "ab", "c"]
        assert caplog.text.count("settle()") == 1
        with pytest.raises(NotSettled, match="c sees"):
            await sim.settle(5, strict=True)


async def test_a_node_outside_the_ring_does_not_connect_the_sides_of_a_split():
    async with SimCluster(3) as sim:
        await sim.run("c", sim["c"].ring.leave())
        sim.partition("a", "b")
        await asyncio.sleep(30)
        await sim.settle(2)
        assert reached(sim) == ["a", "b", "c"]


async def test_it_waits_for_a_removed_node_that_joins_again():
    async def rejoin(_):
        await asyncio.sleep(10)
        await sim["c"].ring.join("simulation", [sim.address("a")])

    async with SimCluster(3) as sim:
        sim["c"].ring.on(MemberRemoved, rejoin)
        await sim["a"].ring.remove("c")
        await sim.settle()
        assert reached(sim) == ["abc"] * 3


@pytest.mark.simulation(seeds=4)
@pytest.mark.parametrize("timeout", [60, 0.2])
async def test_it_waits_for_a_link_to_come_back_but_does_not_raise_without_it(timeout):
    async with SimCluster(3) as sim:
        sim.partition("a", "b")
        await asyncio.sleep(60)
        began = sim.loop.time()
        await sim.settle()
        assert sim.loop.time() - began < 1  # the path is still cut, so no link is expected
        sim.heal()
        await sim.settle(timeout)
        assert timeout < 1 or reached(sim) == ["abc"] * 3
