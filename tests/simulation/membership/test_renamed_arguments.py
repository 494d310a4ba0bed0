"""Arguments of the ring, the registry, the cache and topics still work under their former names."""

import pytest

from clusterkit import CacheGroup, ConfigError, Lagged
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


async def test_the_former_argument_most_limits_ring_events_and_service_watches() -> None:
    async with SimCluster(["a"]) as sim:
        node = sim["a"]
        events, services = node.ring.events(most=1), node.services.watch(most=1)
        for name in "abc":
            await node.services.register(name, "gate")
        assert isinstance(await anext(services), Lagged)
        await sim.start("late")
        assert isinstance(await anext(events), Lagged)


async def test_the_former_argument_patience_sets_the_owner_timeout_of_a_cache() -> None:
    async with SimCluster(["a"]) as sim:
        assert await CacheGroup(sim["a"], "names", echo, patience=2.0).get("ada") == "ada"
        with pytest.raises(ConfigError, match="owner_timeout is 0"):
            CacheGroup(sim["a"], "other", echo, patience=0)


async def echo(key: str) -> str:
    return key


@pytest.mark.parametrize(("policy", "expected"), [("oldest", [Lagged(1), 2]), ("newest", [1, Lagged(1)])])
async def test_the_former_argument_on_full_sets_the_overflow_policy(policy, expected) -> None:
    async with SimCluster(["a"]) as sim, sim["a"].topic("x").subscribe(limit=1, on_full=policy) as messages:
        for value in (1, 2):
            await sim["a"].topic("x").publish(value)
        items = [await anext(messages), await anext(messages)]
        assert [getattr(item, "value", item) for item in items] == expected
