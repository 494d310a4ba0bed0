"""The warning of a node with an address that was removed from its ring."""

import asyncio

import pytest

from clusterkit import Config, MemberRemoved
from clusterkit.testing import SimCluster


@pytest.mark.simulation
@pytest.mark.parametrize("is_automatic", [True, False])
async def test_only_a_node_that_an_operator_removed_stays_out_and_is_told_what_to_do(is_automatic, caplog):
    async with SimCluster(3, config=Config(auto_remove_after=5)) as sim:
        sim["c"].ring.on(MemberRemoved, (removals := []).append)
        if is_automatic:
            sim.pause("c")
            await asyncio.sleep(30)
            sim.resume("c")
        else:
            await sim["a"].ring.remove("c")
        await asyncio.sleep(60)
        (warning,) = [line for line in caplog.messages if line.startswith("node c was removed")]
        assert ("down for too long" in warning) == is_automatic
        assert all(remedy in warning for remedy in ("restart", "ring.join", "seed", "ring.insert")) != is_automatic
        assert ([event.member.name for event in removals], len(sim["a"].ring)) == (["c"], 2 + is_automatic)
        if not is_automatic:
            await sim.run("c", sim["c"].ring.join("simulation", [sim.address("a")]))
        await sim.settle(strict=True)
        assert len(sim["a"].ring) == 3
