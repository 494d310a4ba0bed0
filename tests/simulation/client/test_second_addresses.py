"""A member is not its address: single cases with a seed that is a second address or a load balancer."""

import asyncio
from contextlib import asynccontextmanager
from itertools import chain, cycle, repeat

import pytest

from clusterkit import GenServer, Mailbox, cast, connect
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.client.forwarding import FRONT, Forwarding
from tests.simulation.client.test_handover import Log, handled, start

pytestmark = pytest.mark.simulation


class Printer(GenServer):
    mailbox = Mailbox(2, overflow="block")

    @cast
    async def print(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0.1)


@asynccontextmanager
async def cluster(size, members):
    handled.clear()
    async with SimCluster(size, app=start) as sim:
        network = Forwarding(sim, "x", members)
        async with connect(FRONT, cookie=COOKIE, network=network) as client:
            yield sim, client, network


async def test_a_client_that_returns_by_another_address_hands_nothing_over():
    async with cluster(1, repeat("a")) as (sim, client, network):
        network.reaches_front = False
        await sim["a"].start(Printer(), name="printer")
        log, printer = client.actors(Log)["k"], client.ref(Printer, "printer").with_(timeout=30).proxy

        async def print_pages():
            for _ in range(6):
                await printer.print()

        printing = asyncio.create_task(print_pages())  # one of its casts is accepted only after the client's return
        for number in range(40):
            await log.note(number, 0.1)
        await asyncio.sleep(0.3)
        sim.pause("a")
        asyncio.get_running_loop().call_later(4.5, sim.resume, "a")
        await asyncio.sleep(4.3)
        for number in range(40, 45):
            await log.note(number, 0.1)
        await printing
        await asyncio.sleep(20)
    assert handled == [*range(45)]


async def cast_through_a_split(sim, client):
    """Cast to b until the client has left a, which is cut off. Return the numbers."""
    log, sent = client.ref(Log, "log", on="b").proxy, []
    async with asyncio.timeout(60):
        while client.member.name == "a":
            await log.note(len(sent))
            sent.append(len(sent))
            if len(sent) == 3:
                sim.partition("a", ["b", "c"])
            await asyncio.sleep(0.2)
    await log.note(len(sent))
    sim.heal()
    await asyncio.sleep(20)
    return [*sent, len(sent)]


async def test_a_handover_finds_the_former_member_behind_a_load_balancer():
    async with cluster(3, chain("a", repeat("c"))) as (sim, client, _):
        assert await cast_through_a_split(sim, client) == handled


async def test_a_handover_goes_on_to_the_announced_address_if_the_seed_hangs():
    async with cluster(3, repeat("a")) as (sim, client, network):
        connect_now = network.connect

        async def connect_unless_front(host, port):
            if f"{host}:{port}" == FRONT:
                await asyncio.sleep(60)
            return await connect_now(host, port)

        network.connect = connect_unless_front
        assert await cast_through_a_split(sim, client) == handled


async def test_a_client_that_reaches_only_the_load_balancer_moves_and_logs_that_casts_may_be_late(caplog):
    async with cluster(3, chain("a", cycle("bc"))) as (sim, client, network):
        network.reaches_members = False
        assert await cast_through_a_split(sim, client) == sorted(handled)
    assert "may arrive after later ones" in caplog.text
