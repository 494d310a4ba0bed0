"""``client.ring`` names the owners that the ring of the client's member names."""

import asyncio

import pytest

from clusterkit import ArgumentTypeError, ConfigError, EmptyRing, GenServer, Node, NoSuchMethod, call, connect
from clusterkit.node.client.gateway import OPERATIONS
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.client.test_departing_members import client_of, leave, move, remove, stop

pytestmark = pytest.mark.simulation

KEYS = ["", "é", b"\xff", *(f"key{number}" for number in range(40))]


class Table(GenServer):
    @call
    async def where(self) -> str:
        return self.node.id.name


async def check_lookups(client, member):
    for key in KEYS:
        assert await client.ring.range(key) == member.ring.range(key)
        for alive in (False, True):
            assert await client.ring.find(key, alive=alive) == member.ring.find(key, alive=alive)
            for count in (1, 9):
                assert await client.ring.range(key, count, alive=alive) == member.ring.range(key, count, alive=alive)


async def test_a_client_reaches_the_owner_of_a_key():
    async with SimCluster(3) as sim, client_of(sim, "a") as client:
        for name in sim.names:
            await sim[name].start(Table(), name="table")
        for key in KEYS:
            table = client.ref(Table, "table", on=await client.ring.find(key))
            assert await table.call(Table.where) == sim["c"].ring.find(key).name


async def test_lookups_follow_weights_readiness_and_failures():
    async with SimCluster(4) as sim, client_of(sim, "a") as client:
        await check_lookups(client, sim["a"])
        await sim["a"].ring.update("b", weight=5)
        sim["c"].ring.set_ready(False)
        sim.crash("d")
        await asyncio.sleep(30)
        await check_lookups(client, sim["a"])
        assert {owner.name for owner in await client.ring.range("ada", 4, alive=True)} == {"a", "b"}


async def test_a_client_gets_the_errors_of_a_member():
    async with SimCluster(1) as sim, client_of(sim, "a") as client:
        for arguments, error in [((7,), ArgumentTypeError), (("ada", 0), ConfigError), (("ada", "2"), TypeError)]:
            with pytest.raises(error) as expected:
                sim["a"].ring.range(*arguments)
            with pytest.raises(type(expected.value)):
                await client.ring.range(*arguments)
        with pytest.raises(ArgumentTypeError):
            await client.ring.find(7)

        sim["a"].ring.set_ready(False)
        assert await client.ring.range("ada", alive=True) == ()
        with pytest.raises(EmptyRing, match="ready"):
            await client.ring.find("ada", alive=True)


async def crash(sim):
    sim.crash("a")


@pytest.mark.parametrize("lookup", ["find", "range"])
@pytest.mark.parametrize("depart", [leave, move, remove, stop, crash])
async def test_a_client_asks_another_member_when_its_own_is_gone(depart, lookup):
    async with SimCluster(3) as sim, client_of(sim, "a") as client:
        await depart(sim)
        found = await getattr(client.ring, lookup)("ada")
        assert client.member.name != "a"
        assert found == getattr(sim["b"].ring, lookup)("ada")


async def test_a_node_names_no_owner_until_it_has_joined():
    async with SimCluster(2) as sim:
        network = sim.world.network("late")
        async with (
            Node(f"late@{network.host}:7000", cookie=COOKIE, network=network, environ={}) as node,
            connect(node.id.address, cookie=COOKIE, network=sim.world.network("client")) as client,
        ):
            with pytest.raises(EmptyRing, match="late has not joined"):
                await client.ring.find("ada")

            seeds = []
            joining = asyncio.create_task(node.ring.join(sim["a"].ring.id, lambda: seeds, timeout=60))
            with pytest.raises(EmptyRing, match="late is joining"):
                await client.ring.range("ada")

            await asyncio.sleep(1)
            seeds.append(sim.address("a"))
            assert len(await client.ring.range("ada")) == 3  # it waits for the join
            await joining


async def test_a_member_without_lookups_says_that_it_needs_an_upgrade(monkeypatch):
    monkeypatch.delitem(OPERATIONS, "ring.find")
    async with SimCluster(1) as sim, client_of(sim, "a") as client:
        with pytest.raises(NoSuchMethod, match="upgrade that member"):
            await client.ring.find("ada")
