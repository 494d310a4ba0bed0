"""Few bytes of a bulk transfer are ahead of a small call, however fast the link was a moment ago."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from clusterkit import Config, GenServer, Node, call
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation(seed=3)
KIB = 1 << 10
RECORD = 177 * KIB
UNSENT = 64 * KIB + RECORD  # what a connection may hold beyond the buffers of the network
QUICK = 0.00001  # seconds of latency


class Sink(GenServer):
    @call
    async def take(self, value: bytes) -> None:
        pass

    @call
    async def bytes_read(self) -> int:
        return int(connection_of(self.node).bytes_in)


def connection_of(node: Node) -> Any:
    (link,) = node.kernel.links
    return link.connection


@asynccontextmanager
async def slowed_transfer(size: int, callers: int, buffers: int, mbit: int) -> AsyncIterator[SimCluster]:
    """Node a sends values to b without a pause. After 16 MiB, their link slows down."""
    conditions = Conditions(latency=QUICK, jitter=0, window=buffers)
    async with SimCluster(2, config=Config(call_timeout=600), conditions=conditions) as sim:
        await sim.run("b", sim["b"].start(Sink(), name="sink"))

        async def send() -> None:
            while True:
                await sim["a"].ref(Sink, "sink", on="b").call(Sink.take, bytes(size))

        senders = [asyncio.create_task(send()) for _ in range(callers)]
        while connection_of(sim["a"]).bytes_out < 16 << 20:
            await asyncio.sleep(QUICK)
        sim.world.shape(replace(conditions, latency=128 * KIB / (mbit * 125_000)), "a", "b")
        yield sim
        sim.world.shape(conditions, "a", "b")
        for sender in senders:
            sender.cancel()
        await asyncio.wait(senders)


@pytest.mark.parametrize("mbit", [10, 1])
@pytest.mark.parametrize(("buffers", "limit"), [(128 * KIB, 128 * KIB + UNSENT), (64 << 20, 6 * RECORD)])
async def test_few_pieces_are_ahead_of_a_small_call(buffers: int, limit: int, mbit: int) -> None:
    """The limit is that of the connection if the network has small buffers, and that of the transfer otherwise."""
    async with slowed_transfer(12 << 20, 1, buffers, mbit) as sim:
        for _ in range(8):
            before = connection_of(sim["b"]).bytes_in
            assert connection_of(sim["a"]).bytes_out - before < limit
            after = await sim["a"].ref(Sink, "sink", on="b").call(Sink.bytes_read)
            assert after - before < limit + RECORD  # the record of the call may continue with a piece


@pytest.mark.parametrize("mbit", [10, 1])
@pytest.mark.parametrize("size", [8 * KIB, 64 * KIB, 150 * KIB])
async def test_few_whole_messages_are_ahead_of_a_probe(size: int, mbit: int) -> None:
    async with slowed_transfer(size, 64, 128 * KIB, mbit) as sim:
        connection = connection_of(sim["a"])
        for _ in range(8):
            assert connection.stream.unsent < UNSENT
            assert await connection.alive(60)
