"""A close ends in time, whatever its peers do."""

import asyncio
from contextlib import suppress
from itertools import permutations

import pytest

from clusterkit import ClusterError, Config, GenServer
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


async def test_a_paused_peer_delays_a_close_only_by_the_drain_timeout_and_the_notice():
    async with SimCluster(2, config=Config(drain_timeout=0.5)) as sim:
        sim.pause("b")
        for _ in range(1_000):
            await sim["a"].ref(GenServer, "sink", on="b").send(bytes(1_024))
        await asyncio.wait_for(sim.stop("a"), 2)
        sim.resume("b")


async def test_nodes_that_close_together_under_load_do_not_wait_for_each_other():
    async def ping(node, peer):
        with suppress(ClusterError):
            while True:
                await node.ping(peer)

    async with SimCluster(3, config=Config(drain_timeout=60)) as sim:
        load = [ping(sim[one], other) for one, other in permutations("abc", 2)]
        await asyncio.wait_for(asyncio.gather(*load, *map(sim.stop, "abc")), 3)
