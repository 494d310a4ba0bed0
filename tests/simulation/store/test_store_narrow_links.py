"""Replicas move over links that cannot carry all their downloads in time."""

import asyncio

import pytest

from clusterkit import Config, Timers
from clusterkit.testing import SimCluster
from tests.support.bulk import narrow


@pytest.mark.slow
@pytest.mark.simulation
async def test_a_new_member_behind_a_narrow_link_gets_its_replicas():
    async with SimCluster(1, config=Config(timers=Timers.wan()), conditions=narrow(3, latency=0.1)) as sim:
        for number in range(20):
            for _ in range(5):  # the log forgets the first change, so the new member needs a snapshot
                await sim["a"].store("documents").put(str(number), bytes(240_000))
        await sim.start("b")
        await asyncio.sleep(240)  # the link carries these writes in 64 s
        status = await sim["a"].store.status()
        for name in "ab":
            sim.crash(name)
    assert status.moving == 0
