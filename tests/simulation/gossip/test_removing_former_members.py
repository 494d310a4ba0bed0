"""``ring.remove`` skips a member that is gone already."""

import asyncio

import pytest

from clusterkit import GenServer, MemberDown, UnknownNode
from clusterkit.testing import SimCluster


class Janitor(GenServer):
    async def init(self):
        self.monitor_nodes()

    async def handle_info(self, info):
        if isinstance(info, MemberDown):
            await self.node.ring.remove(info.member.node)


@pytest.mark.simulation
async def test_two_actors_that_remove_every_member_that_goes_down_survive():
    async with SimCluster(4) as sim:
        for name in "ab":
            await sim[name].start(Janitor(), name="janitor")
        await sim.stop("c")
        sim.crash("d", reset=True)
        await asyncio.sleep(15)
        assert [(len(sim[name].ring), bool(sim[name].whereis("janitor"))) for name in "ab"] == [(2, True)] * 2


@pytest.mark.simulation
async def test_a_stranger_still_raises_and_a_member_that_has_returned_is_removed():
    async with SimCluster(3) as sim:
        await sim.stop("c")
        with pytest.raises(UnknownNode, match="'x'"):
            await sim["a"].ring.remove("b", "c", "x")
        await sim.start("c")
        await sim.settle(strict=True)
        await sim["a"].ring.remove("c")
        assert [node.name for node in sim["a"].ring.nodes] == ["a", "b"]
