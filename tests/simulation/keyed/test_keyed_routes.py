"""A sender discards its routes to keys that it no longer calls."""

import asyncio

import pytest

from tests.support.carts import Cart, actor_ring


@pytest.mark.simulation(seeds=1)
async def test_only_the_routes_of_recent_and_pending_calls_are_kept() -> None:
    async with actor_ring(Cart, "a") as sim:
        carts, routes = sim["a"].actors(Cart), sim["a"].actors._routes["Cart"].sender._routes
        await carts["once"].add("pear")
        pending = asyncio.create_task(carts.with_(timeout=600)["slow"].add("pear", after=250))
        for _ in range(2):
            await carts["often"].add("pear")
            await asyncio.sleep(100)
        await carts["new"].add("pear")
        assert routes.keys() == {"slow", "often", "new"}
        assert (await pending, await carts["once"].add("pear")) == (1, 2)
