"""Readers that join in one write keep their order with writers, and leave nothing behind when they give up."""

import asyncio

import pytest

from clusterkit import LockTimeout
from clusterkit.runtime import rng
from clusterkit.testing import SimCluster


@pytest.mark.simulation
async def test_a_reader_does_not_join_ahead_of_a_writer_of_its_node():
    async def hold(kind):
        async with sim["a"].lock("index", shared=kind == "r"):
            order.append(await asyncio.sleep(0.1, kind))

    order = []
    async with SimCluster(1) as sim:
        await asyncio.gather(*map(hold, "rrrwrrwr"))
    assert "".join(order) == "rrrwrrwr"


@pytest.mark.simulation(seeds=5)
async def test_bursts_with_cancellations_never_overlap_with_a_writer():
    chance, inside, tokens = rng("requests"), [], []

    async def hold(shared):
        async with sim[chance.choice("ab")].lock("index", shared=shared, timeout=chance.choice([0, 0.02, 30])) as lock:
            assert all(inside) if shared else not inside
            tokens.extend([] if shared else [lock.token])
            inside.append(shared)
            try:
                await asyncio.sleep(chance.uniform(0, 0.01))
            finally:
                inside.remove(shared)

    async with SimCluster(2) as sim:
        for _ in range(10):
            requests = [asyncio.create_task(hold(chance.random() < 0.85)) for _ in range(30)]
            for request in chance.sample(requests, 8):
                await asyncio.sleep(chance.choice([0, 0, 0.001]))
                request.cancel()
            outcomes = await asyncio.gather(*requests, return_exceptions=True)
            assert set(map(type, outcomes)) <= {type(None), LockTimeout, asyncio.CancelledError}
        await asyncio.sleep(1)
        assert await sim["a"].locks.list() == []
    assert len(tokens) > 1
    assert tokens == sorted(set(tokens))
