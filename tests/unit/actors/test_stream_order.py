"""A client reads a stream in order, although it repeats the requests that a busy member refuses."""

from collections.abc import AsyncIterator

import pytest

from clusterkit import GenServer, MailboxFull, call, connect
from clusterkit.core.actors.streams.ends import PULL
from clusterkit.node.client.connection import ClientConnection
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

ITEMS = list(range(200))  # several batches


class Numbers(GenServer):
    @call
    async def count(self) -> AsyncIterator[int]:
        for item in ITEMS:
            yield item


@pytest.mark.simulation(seed=1)
async def test_a_refused_pull_is_not_overtaken(monkeypatch: pytest.MonkeyPatch) -> None:
    request, refusals = ClientConnection.request, [MailboxFull("the member is busy")]

    async def refuse_the_first_pull(connection, operation, arguments, *options):
        if PULL in arguments and refusals:
            raise refusals.pop()
        return await request(connection, operation, arguments, *options)

    monkeypatch.setattr(ClientConnection, "request", refuse_the_first_pull)
    async with SimCluster(1) as sim:
        await sim["a"].start(Numbers(), name="numbers")
        async with (
            connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("web")) as client,
            client.ref(Numbers, "numbers", on="a").stream(Numbers.count) as items,
        ):
            assert [item async for item in items] == ITEMS
    assert not refusals
