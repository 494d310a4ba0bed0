"""What the store may cost while its ring grows. Each test counts messages or work at two sizes."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterkit import Config
from clusterkit.services.store.protocol import replica
from clusterkit.services.store.protocol.placement import SMALL_RING, View, scale_of
from clusterkit.services.store.protocol.reconfiguration import CALM, Reconfiguration
from clusterkit.services.store.replication.calls import StoreCalls
from clusterkit.testing import Conditions, SimCluster
from tests.support.counting import Work

pytestmark = pytest.mark.simulation(seeds=1)
NETWORK = Conditions(0.01, 0.01, fragmentation=0)
KEYS = [str(number) for number in range(60)]


@asynccontextmanager
async def ring_in_use(size):
    async with SimCluster(size, config=Config(watchdog=None), conditions=NETWORK) as sim:
        first = sim.names[0]
        await asyncio.gather(*(sim.run(first, sim[first].store("s").put(key, key)) for key in KEYS))
        await asyncio.sleep(CALM + 1)
        yield sim
        for name in sim.names:
            sim.crash(name)  # quicker than handing the replicas over


async def grow(sim, batches, size):
    """Add members in batches that follow each other too quickly for replicas to move."""
    for batch in range(batches):
        await asyncio.gather(*(sim.start(f"new{batch}-{number}", seeds=[sim.names[0]]) for number in range(size)))
        await asyncio.sleep(CALM - 2)


def requests(monkeypatch):
    work = Work()
    work.count(monkeypatch, StoreCalls, "send", lambda _, request, __: [type(request).__name__])
    return work


@pytest.mark.parametrize("size", [SMALL_RING + 1, pytest.param(2 * SMALL_RING, marks=pytest.mark.slow)])
async def test_replicas_of_a_large_ring_move_without_a_storm_of_offers(monkeypatch, size):
    async with ring_in_use(size) as sim:
        sent = requests(monkeypatch)
        await grow(sim, 3, size // 8)
        assert sent["ReplicaOffer"] == 0
        await asyncio.sleep(CALM * (1 + scale_of(len(sim.names))))
        assert sent["ReplicaOffer"] <= size
        assert sum(node.store.holding().partitions for node in sim.running if node.id.name.startswith("new")) > 10
        store = sim["new0-0"].store("s")
        assert not (await store.status()).moving
        assert [await store.get(key) for key in KEYS] == KEYS


async def test_replicas_of_a_small_ring_offer_themselves_without_that_wait(monkeypatch):
    async with ring_in_use(4) as sim:
        sent = requests(monkeypatch)
        await grow(sim, 1, 2)
        assert sent["ReplicaOffer"] > 0


@pytest.mark.parametrize("size", [6, pytest.param(12, marks=pytest.mark.slow)])
async def test_leaders_compute_no_placement_while_they_wait_for_calm(monkeypatch, size):
    work, review = Work(), Reconfiguration.review

    def counted_review(self, leader):
        before = work["placements"]
        review_at = review(self, leader)
        work.update({"reviews": 1, "placements by leaders": work["placements"] - before})
        return review_at

    async with ring_in_use(size) as sim:
        await sim.start("first", seeds=[sim.names[0]])
        await asyncio.sleep(1)  # the wait has begun on every member
        work.count(monkeypatch, View, "wanted", lambda *_: ["placements"])
        monkeypatch.setattr(Reconfiguration, "review", counted_review)
        await grow(sim, 2, 2)
        assert work["reviews"] > len(KEYS)
        assert work["placements by leaders"] == 0


@pytest.mark.parametrize("newcomers", [4, 8])
async def test_newcomers_that_wait_for_a_snapshot_of_the_catalog_cost_no_decoding(monkeypatch, newcomers):
    monkeypatch.setattr(replica, "MAX_LOG", 20)  # as if the catalog were old
    work, after = Work(), replica.ChangeLog.after

    def counted_after(log, position):
        before = work["decoded"]
        changes = after(log, position)
        if changes is None:
            work.update({"misses": 1, "decoded in vain": work["decoded"] - before})
        return changes

    async with ring_in_use(3) as sim:
        work.count(monkeypatch, replica, "written", lambda *_: ["decoded"])
        monkeypatch.setattr(replica.ChangeLog, "after", counted_after)
        await grow(sim, 1, newcomers)
        assert work["misses"] >= newcomers
        assert work["decoded in vain"] == 0
