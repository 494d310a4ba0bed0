"""What docs/evaluation/guarantees.md promises about large values. Records are small here, so that 500 kB are many pieces."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from clusterkit import CallTimeout, Config, GenServer, LinkFull, NodeDown, Ref, Stop, call, cast
from clusterkit.runtime import rng
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation(seeds=2)
CONFIG = Config(message_limit=1 << 16, outbox_size=1 << 18, value_limit=600_000, call_timeout=120.0)
VALUE = random.Random(1).randbytes(500_000)


class Files(GenServer):
    def __init__(self) -> None:
        self.seen: list[Any] = []

    @call
    async def echo(self, value: Any) -> Any:
        self.seen.append(value)
        return value

    @cast
    async def put(self, value: Any) -> None:
        self.seen.append(value)

    @call
    async def get(self, *, last: bool = False) -> bytes:
        if last:
            raise Stop(reply=VALUE)
        return VALUE

    async def handle_info(self, info: Any) -> None:
        self.seen.append(info)


@asynccontextmanager
async def two_nodes() -> AsyncIterator[tuple[SimCluster, Ref[Files], list[Any]]]:
    """An actor on b, called from a. In the end no pieces are left anywhere."""
    async with SimCluster(2, config=CONFIG, conditions=Conditions(latency=0.005, window=1 << 15)) as sim:
        files = Files()
        await sim.run("b", sim["b"].start(files, name="files"))
        yield sim, sim["a"].ref(Files, "files", on="b"), files.seen
        await sim.settle(strict=True)
        for node in sim.running:
            assert len(node.kernel.inbound.large) == 0
            assert not any(link.waiting or link.session.size for link in node.kernel.links)


async def pieces_arrive(sim: SimCluster, at: str) -> None:
    while not len(sim[at].kernel.inbound.large):
        await asyncio.sleep(0.005)
    await asyncio.sleep(0.02)


async def test_values_arrive_once_and_in_order_while_connections_break() -> None:
    async with two_nodes() as (sim, files, seen):

        async def send() -> None:
            await files.cast(Files.put, 1)
            await files.cast(Files.put, VALUE)
            await files.cast(Files.put, 2)
            await files.send({"text": "ä" * 100_000})
            await files.cast(Files.put, value=VALUE)
            assert await files.call(Files.echo, value=[VALUE]) == [VALUE]

        sending, chance, breaks = asyncio.create_task(send()), rng("breaks"), 0
        while not sending.done():
            await asyncio.sleep(chance.uniform(0.05, 0.15))
            if all(link.open for link in sim["a"].kernel.links):
                await asyncio.sleep(0.1)
                if breaks < 4:  # more would make the ring call the peer down
                    sim.world.reset("a", "b")
                breaks += 1
        await sending
        assert breaks >= 2
        assert seen == [1, VALUE, 2, {"text": "ä" * 100_000}, VALUE, [VALUE]]


async def test_each_size_near_that_of_a_record_arrives() -> None:
    async with two_nodes() as (_, files, _):
        for size in range(65_380, 65_412, 3):
            assert await files.call(Files.echo, VALUE[:size]) == VALUE[:size]


async def test_small_calls_overtake_a_large_value_and_the_outbox_does_not_fill() -> None:
    async with two_nodes() as (sim, files, seen):
        large = asyncio.create_task(files.call(Files.echo, VALUE))
        for receiver, sender in ("ba", "ab"):
            await pieces_arrive(sim, receiver)
            assert await files.call(Files.echo, receiver) == receiver
            assert not large.done()
            assert all(link.session.size < CONFIG.outbox_size * 0.6 for link in sim[sender].kernel.links)
        assert await large == VALUE
        assert seen == ["b", VALUE, "a"]


async def test_a_sender_that_gives_up_has_run_no_handler() -> None:
    async with two_nodes() as (sim, files, seen):
        for send, error in ((files.with_(timeout=0.04).call, CallTimeout), (files.with_(timeout=0.04).cast, LinkFull)):
            with pytest.raises(error, match="use a longer timeout") as caught:
                await send("echo", VALUE)
            assert caught.value.executed == "no"
        assert await files.call(Files.echo, VALUE[::-1]) == VALUE[::-1]
        cancelled = asyncio.create_task(files.call(Files.echo, VALUE))
        await pieces_arrive(sim, "b")
        cancelled.cancel()
    assert seen == [VALUE[::-1]]


@pytest.mark.parametrize("reset", [True, False])
async def test_a_receiver_that_dies_has_run_no_handler(reset: bool) -> None:
    async with two_nodes() as (sim, files, seen):
        both = asyncio.gather(files.call(Files.echo, VALUE), files.cast(Files.put, VALUE), return_exceptions=True)
        await pieces_arrive(sim, "b")
        sim.crash("b", reset=reset)
        assert [isinstance(error, NodeDown) and error.executed for error in await both] == ["no", "no"]
        assert seen == []
        await sim.restart("b")


async def test_the_pieces_of_a_sender_that_dies_are_freed() -> None:
    async with two_nodes() as (sim, files, _):
        getting = asyncio.create_task(files.call(Files.get))
        await pieces_arrive(sim, "a")
        sim.crash("b")
        with pytest.raises(NodeDown) as caught:
            await getting
        assert (caught.value.executed, len(sim["a"].kernel.inbound.large)) == ("maybe", 0)
        await sim.restart("b")


async def test_results_that_wait_are_bounded() -> None:
    async with two_nodes() as (_, files, _):
        *results, error = await asyncio.gather(*(files.call(Files.get) for _ in range(3)), return_exceptions=True)
        assert results == [VALUE, VALUE]
        assert isinstance(error, LinkFull)
        assert error.executed == "maybe"
        assert await files.call(Files.get) == VALUE


async def test_the_down_message_arrives_after_the_last_large_result() -> None:
    async with two_nodes() as (sim, files, _), sim["a"].monitor(files) as down:
        getting = asyncio.create_task(files.call(Files.get, last=True))
        await down
        assert getting.result() == VALUE


@pytest.mark.parametrize("leaves", [True, False])
async def test_a_node_that_closes_finishes_its_results(leaves: bool) -> None:
    async with two_nodes() as (sim, files, _):
        getting = asyncio.create_task(files.call(Files.get))
        await pieces_arrive(sim, "a")
        if leaves:
            await sim.run("b", sim["b"].ring.leave())
        await sim.stop("b")
        assert await getting == VALUE
