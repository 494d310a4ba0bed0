"""The replica in the reference page of the clocks keeps the writes that it takes after a restart."""

import pytest

from clusterkit.testing import SimCluster, simulate
from tests.simulation.recipes.scenario import load
from tests.support.pages import ROOT

PAGE = ROOT / "docs/reference/clocks.md"


async def lost_writes(example, writes_per_run):
    """Write to a node that restarts between its runs, and return the items that another replica lacks in the end."""
    replica = example.Replica
    written, kept = set(), set()
    async with SimCluster(2, app=lambda node: node.start(replica(), name="list")) as sim:
        for writes in writes_per_run:
            await sim.restart("a")
            await sim.settle(strict=True)
            for _ in range(writes):
                item = f"item {len(written)}"
                written.add(item)
                version = await sim["a"].ref(replica, "list").call(replica.add, item)
                kept, _ = await sim["b"].ref(replica, "list").call(replica.merge, *version)
    return written - kept


@pytest.mark.parametrize("writes_per_run", [(3, 1), (1, 1), (1, 3, 2)])
def test_no_write_is_lost_after_a_restart(writes_per_run):
    assert simulate(lost_writes, load("class Replica", PAGE), writes_per_run) == set()


def test_a_replica_that_counts_under_the_name_of_its_node_loses_writes():
    example = load("class Replica", PAGE, replace=("increment(self.writer", "increment(self.node.id.name"))
    assert simulate(lost_writes, example, (3, 1)) == {"item 3"}
