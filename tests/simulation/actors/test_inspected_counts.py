"""`Node.inspect` counts the handlers that run beside an actor's turn."""

import asyncio

import pytest

from clusterkit import GenServer, call
from clusterkit.testing import SimCluster


class Loader(GenServer):
    async def init(self):
        self.continue_with("load")

    async def handle_continue(self, _):
        await asyncio.sleep(10)

    @call(concurrent=True)
    async def wait(self) -> None:
        await asyncio.sleep(20)


@pytest.mark.simulation(seed=1)
async def test_a_turn_without_a_request_does_not_lower_the_count():
    async with SimCluster(1) as sim:
        ref, counts = await sim["a"].start(Loader()), []
        await asyncio.sleep(1)
        counts.append(sim["a"].inspect()[-1].beside)
        waiting = asyncio.create_task(ref.with_(timeout=60).call(Loader.wait))
        await asyncio.sleep(15)
        counts.append(sim["a"].inspect()[-1].beside)
        await waiting
    assert counts == [0, 1]
