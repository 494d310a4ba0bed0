"""The index of docs/guides/membership.md keeps every confirmed write while members join and stop."""

import asyncio

import pytest

from clusterkit import ClusterError
from tests.simulation.recipes.scenario import Scenario, load
from tests.support.pages import ROOT

pytestmark = pytest.mark.simulation(seeds=3)


async def test_every_confirmed_page_ends_on_the_owner_of_its_term():
    page, indexes = load("class Index", ROOT / "docs/guides/membership.md"), {}

    async def serve(node):
        indexes[node.id.name] = page.Index()
        await node.start(indexes[node.id.name], name="index")

    async def add(node, number):
        term = str(number % 40)
        while True:
            owner = node.ring.find(term, alive=True)
            try:
                return await node.ref(page.Index, "index", on=owner).call(page.Index.add, term, {str(number)})
            except ClusterError:
                await asyncio.sleep(0.01)

    async with Scenario(serve, servers="abc") as sim:
        async with sim.calling(add):
            await asyncio.sleep(2)
            await sim.start("d")
            await sim.stop_two()
            await asyncio.sleep(2)
        await asyncio.sleep(10)

        assert len(sim.answered) == len(sim.requests) > 40
        for request in sim.answered:
            term = str(request.number % 40)
            assert str(request.number) in indexes[sim["x"].ring.find(term, alive=True).name].rows[term]
