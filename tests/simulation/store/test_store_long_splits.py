"""An in-memory store whose members are removed automatically, although their processes may still be running."""

import asyncio

import pytest

from clusterkit import Config, NoQuorum
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation
CONFIG = Config(auto_remove_after=5, watchdog=None)
KEYS = [f"key {number}" for number in range(16)]


async def count(sim, name):
    """Increment every key, and return whether each was acknowledged."""

    async def increment():
        return await asyncio.gather(*map(sim[name].store("tickets").increment, KEYS), return_exceptions=True)

    return [not isinstance(result, NoQuorum) for result in await sim.run(name, increment())]


@pytest.mark.slow
@pytest.mark.parametrize("reset", [False, True], ids=["silent", "with resets"])
async def test_exactly_one_side_of_a_long_split_serves_each_key(reset):
    async with SimCluster("abcde", config=CONFIG) as sim:
        await count(sim, "a")
        sim.partition(["a", "b"], ["c", "d", "e"], reset=reset)
        await asyncio.sleep(30)
        assert len(sim["c"].ring) == 3
        small, large = await count(sim, "a"), await count(sim, "c")
        assert any(small)
        assert small == [not served for served in large]


@pytest.mark.slow
@pytest.mark.parametrize("evidence", ["restart", "recover"])
async def test_partitions_continue_when_removed_members_are_known_to_be_gone(evidence):
    async with SimCluster("abcde", config=CONFIG) as sim:
        await count(sim, "a")
        sim.crash("a")
        sim.crash("b")
        await asyncio.sleep(30)
        assert not all(await count(sim, "c"))
        if evidence == "restart":
            await sim.start("a", seeds="c")
            await sim.start("b", seeds="c")
        else:
            plan = await sim.run("c", sim["c"].store.recovery_plan())
            assert plan.members == ("a", "b")
            await sim.run("c", sim["c"].store.recover(plan))
        assert all(await count(sim, "c"))
