"""All workers update the record of a limit, and `Store.update` gives up on a key that keeps changing."""

import asyncio

import pytest

from clusterkit import job
from clusterkit.services.store import updates
from clusterkit.testing import SimCluster


@pytest.mark.simulation(seed=1)
async def test_a_contended_limit_loses_no_slot_and_no_outcome(monkeypatch):
    @job(cluster_concurrency=6, rate_limit=(100, 1))
    async def call() -> None:
        await asyncio.sleep(0.01)

    monkeypatch.setattr(updates, "_MAX_TRIES", 1)
    async with SimCluster(3) as sim:
        for name in "abc":
            sim[name].jobs.work(call, concurrency=2)
        handles = await sim["a"].jobs.enqueue_many(call, [()] * 30)
        assert [await handle.result(30) for handle in handles] == [None] * 30
