"""A write whose reply was lost is applied once, or its caller is told that it may have been."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterkit import NoQuorum, StoreError, connect
from clusterkit.services.store.protocol import replica
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation

REMEMBERED = 20


@pytest.fixture(autouse=True)
def _short_memory(monkeypatch):
    monkeypatch.setattr(replica, "MAX_LOG", REMEMBERED)


@asynccontextmanager
async def busy_key():
    """A key that a leads, of which x has no replica, and whose partition has already forgotten some writes."""
    async with SimCluster("abcx", conditions=Conditions(latency=0.001, jitter=0)) as sim:
        store, ring = sim["a"].store("numbers"), sim["a"].ring
        order = {key: [node.name for node in ring.range(store.ring_key(key), 4)] for key in map(str, range(200))}
        key = next(key for key, names in order.items() if (names[0], names[3]) == ("a", "x"))
        await store.put(key, 0)
        await asyncio.sleep(6)
        for _ in range(2 * REMEMBERED):
            await sim["x"].store("numbers").put(key, 0)
        yield sim, key


async def lose_reply(sim, key, write, later_writes, *, to="x"):
    """Start a write, and let others follow it while its reply cannot arrive. Return its task."""
    store, task = sim["a"].store("numbers"), asyncio.ensure_future(write)
    while await store.get(key, stale=True) == 0:
        await asyncio.sleep(0.0002)
    sim.cut("a", to)
    for _ in range(later_writes):
        await store.increment(key, 100)
    return task


@pytest.mark.half_long
@pytest.mark.parametrize("later_writes", [3, 2 * REMEMBERED])
@pytest.mark.parametrize("through", ["member", "client"])
@pytest.mark.parametrize("kind", ["put", "delete", "increment"])
async def test_a_write_is_not_applied_again_after_its_leader_has_died(kind, through, later_writes):
    async with (
        busy_key() as (sim, key),
        connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("client")) as client,
    ):
        store = (client if through == "client" else sim["x"]).store("numbers")
        await store.get(key)
        write = store.delete(key) if kind == "delete" else getattr(store, kind)(key, 1)
        task = await lose_reply(sim, key, write, later_writes, to="client" if through == "client" else "x")
        sim.partition("a", ["x", "client"], reset=True)
        sim.crash("a", reset=True)
        if later_writes < REMEMBERED:
            await task
        else:
            with pytest.raises(NoQuorum) as raised:
                await task
            assert raised.value.executed == "maybe"
        assert await sim["b"].store("numbers").get(key) == 100 * later_writes + (kind != "delete")


@pytest.mark.parametrize("kind", ["put", "increment"])
async def test_a_retry_that_comes_too_late_is_refused_and_ends_a_loop_of_retries(kind):
    async with busy_key() as (sim, key):
        write = getattr(sim["x"].store("numbers"), kind)
        task = await lose_reply(sim, key, write(key, 1), 2 * REMEMBERED)
        sim.partition("x", ["a", "b", "c"])
        with pytest.raises(NoQuorum) as first:
            await task
        sim.heal()
        await sim.settle(strict=True)
        with pytest.raises(NoQuorum) as second:
            await write(key, 1, retry=first.value)
        with pytest.raises(StoreError) as third:
            await write(key, 1, retry=second.value)
        assert {first.value.executed, second.value.executed, third.value.executed} == {"maybe"}
        assert await sim["b"].store("numbers").get(key) == 200 * REMEMBERED + 1


async def test_a_write_that_never_arrived_is_sent_to_the_next_leader():
    async with busy_key() as (sim, key):
        sim.crash("a", reset=True)
        await sim["x"].store("numbers").put(key, 7)
        assert await sim["b"].store("numbers").get(key) == 7


async def test_the_save_of_an_actor_is_not_taken_for_a_conflict():
    async with busy_key() as (sim, key):
        backend, store = sim["x"].store.backend, sim["x"].store("numbers")
        save = store._operation("put", key, b"\x01", None, (await store.item(key)).version, backend.new_request())
        result = asyncio.get_running_loop().create_future()
        backend.submit(save, 5.0, result.set_result)
        await lose_reply(sim, key, result, 2 * REMEMBERED)
        sim.crash("a", reset=True)
        sim.heal()
        assert (type(error := await result), error.executed) == (NoQuorum, "maybe")
