"""A publisher's deadline limits its wait, and one that has passed already blames no healthy member."""

import pytest

from clusterkit import deadline
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=2)


@pytest.mark.parametrize(("seconds", "waited"), [(0.0, 0.5), (0.2, 0.2)])
async def test_only_a_silent_member_is_missed(seconds, waited):
    async with SimCluster(3) as sim, sim["b"].topic("room").subscribe() as messages, sim["c"].topic("room").subscribe():
        sim.pause("c")
        began = now()
        with deadline(seconds):
            sent = await sim["a"].topic("room").publish("hello")
        assert (sent.reached, sent.missed, now() - began) == (("b",), ("c",), pytest.approx(waited, abs=0.02))
        assert (await anext(messages)).value == "hello"
        sim.resume("c")
