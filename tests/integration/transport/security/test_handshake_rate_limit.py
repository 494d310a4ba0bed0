"""Handshake proofs are rate-limited per address: excess proofs wait, and other addresses are unaffected."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from clusterkit import AdminClient, AuthFailed, Node
from clusterkit.config import Config
from clusterkit.core.transport.base import Network, Stream
from clusterkit.core.transport.tcp import TcpNetwork, TcpStream
from clusterkit.runtime import now
from clusterkit.testing.network import World
from tests.conftest import COOKIE, QUICK, NodeFactory, eventually

TIMEOUT = 60.0
BURST, RATE = 5, 20.0
FEW = replace(QUICK, proof_burst=BURST, proof_rate=RATE)
NO_REFILL = replace(FEW, proof_rate=0.001, connect_timeout=TIMEOUT, proof_timeout=TIMEOUT, handshake_timeout=TIMEOUT)


class From(TcpNetwork):
    """Dials from another address of loopback."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self._source = source

    async def connect(self, host: str, port: int) -> Stream:
        return await TcpStream.dial(host, port, local_addr=(self._source, 0))


async def prove(node: Node, source: Network, cookie: str = COOKIE) -> float:
    """Prove a cookie from an address; return how long it took."""
    began = now()
    async with AdminClient(node.id.host, node.id.port, cookie=cookie, network=source, config=NO_REFILL):
        return now() - began


@contextlib.asynccontextmanager
async def simulated(config: Config) -> AsyncIterator[tuple[Node, World]]:
    """A node on virtual time, whose buckets refill by the same amount in every run."""
    world = World()
    network = world.network("a")
    async with (
        asyncio.timeout(TIMEOUT),
        Node(f"a@{network.host}:0", cookie=COOKIE, config=config, network=network) as node,
    ):
        await node.ring.join("test")
        yield node, world


@pytest.mark.simulation
async def test_proofs_over_the_burst_are_delayed_only_for_their_own_address() -> None:
    async with simulated(FEW) as (a, world), asyncio.TaskGroup() as group:
        began = now()
        many = [group.create_task(prove(a, world.network("one"))) for _ in range(BURST + 10)]
        await eventually(lambda: a.stats()["proofs_delayed"] == 10)
        await prove(a, world.network("other"))
        assert not all(task.done() for task in many)
        assert a.stats()["proofs_delayed"] == 10
        await asyncio.wait(many)
        assert now() - began >= 9.5 / RATE  # the last waited for ten more tokens
    assert sorted(task.result() for task in many)[BURST] >= 0.5 / RATE


async def test_wrong_proofs_consume_only_the_allowance_of_their_own_address(start_node: NodeFactory) -> None:
    a = await start_node("a", config=NO_REFILL)
    async with asyncio.timeout(TIMEOUT):
        for _ in range(BURST):
            with contextlib.suppress(AuthFailed):
                await prove(a, From("127.0.0.1"), cookie="the cookie of another cluster")
        assert a.stats()["invalid_checksum"] == BURST
        honest = asyncio.create_task(prove(a, From("127.0.0.1")))
        await eventually(lambda: a.stats()["proofs_delayed"] == 1)
        await prove(a, From("127.0.0.2"))
        honest.cancel()
        await asyncio.wait([honest])


async def test_connections_without_a_proof_consume_no_allowance(start_node: NodeFactory) -> None:
    a = await start_node("a", config=NO_REFILL)
    async with asyncio.timeout(TIMEOUT):
        for _ in range(10 * BURST):
            _, writer = await asyncio.open_connection("127.0.0.1", a.id.port)
            writer.write(b"CKT1\x01" + os.urandom(32))
            writer.transport.abort()
        await prove(a, From("127.0.0.1"))
        assert a.stats()["proofs_delayed"] == 0


@pytest.mark.simulation
async def test_a_cancelled_handshake_returns_its_allowance() -> None:
    async with simulated(FEW) as (a, world):
        many = [asyncio.create_task(prove(a, world.network("one"))) for _ in range(BURST + 100)]  # five seconds' worth
        await eventually(lambda: a.stats()["proofs_delayed"] == 100)
        for task in many:
            task.cancel()
        await asyncio.wait(many)
        await eventually(lambda: not a.kernel.links.acceptor.unproven)
        assert await prove(a, world.network("one")) < 2.0


@pytest.mark.simulation
async def test_a_proof_delayed_past_the_proof_timeout_fails() -> None:
    async with simulated(replace(FEW, proof_rate=1.0, proof_timeout=0.3)) as (a, world):
        many = [asyncio.create_task(prove(a, world.network("one"))) for _ in range(BURST + 10)]
        ends = await asyncio.gather(*many, return_exceptions=True)
        assert sum(isinstance(end, float) for end in ends) == BURST
        assert sum(isinstance(end, AuthFailed) for end in ends) == 10
