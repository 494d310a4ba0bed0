"""`Store.with_(retry=)` outlasts a loss of the quorum, and never applies a write twice."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from clusterkit import NoQuorum, OperationError, StoreError, connect
from clusterkit.runtime import now
from clusterkit.services.store.protocol import replica
from clusterkit.services.store.retries import retried
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.store.test_store_repeats import REMEMBERED, busy_key, lose_reply

pytestmark = pytest.mark.simulation

WRITES = {
    "put": lambda store, key: store.put(key, 1),
    "put_many": lambda store, key: store.put_many({key: 1}),
    "fenced put": lambda store, key: store.put(key, 1, fence=("lock", 1)),
    "delete": lambda store, key: store.delete(key),
    "increment": lambda store, key: store.increment(key),
    "update": lambda store, key: store.update(key, lambda number: number + 1),
}


@pytest.fixture(autouse=True)
def _short_memory(monkeypatch):
    monkeypatch.setattr(replica, "MAX_LOG", REMEMBERED)


@asynccontextmanager
async def store_of(sim, caller):
    if caller == "x":
        yield sim["x"].store("numbers")
    else:
        async with connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("client")) as client:
            yield client.store("numbers")


@pytest.mark.half_long
@pytest.mark.parametrize("later_writes", [3, 2 * REMEMBERED])
@pytest.mark.parametrize("caller", ["x", "client"])
@pytest.mark.parametrize("kind", WRITES)
async def test_a_write_whose_reply_was_lost_is_applied_once(kind, caller, later_writes):
    async with busy_key() as (sim, key), store_of(sim, caller) as plain:
        store = plain.with_(retry=30).with_(timeout=timedelta(seconds=1))
        await store.get(key)
        task = await lose_reply(sim, key, WRITES[kind](store, key), later_writes, to=caller)
        sim.partition(caller, [name for name in "abcx" if name != caller], reset=True)
        await asyncio.sleep(3)
        assert not task.done()
        sim.heal()
        if later_writes < REMEMBERED:
            await task
        else:
            with pytest.raises(NoQuorum, match="no longer remember") as raised:
                await task
            assert raised.value.executed == "maybe"
        assert await sim["b"].store("numbers").get(key) == 100 * later_writes + (kind != "delete")


async def test_every_operation_waits_for_the_quorum_to_return():
    async def listed(items):
        return [item async for item in items]

    async with SimCluster("abc") as sim:
        version = await sim["b"].store("numbers").put("conditional", 1)
        await sim["b"].store("numbers").put("k", 1)
        await asyncio.sleep(6)
        sim.partition("a", ["b", "c"])
        store = sim["a"].store("numbers").with_(retry=20, timeout=1)
        results = asyncio.gather(
            store.get("k"),
            store.get_many(["k"]),
            listed(store.items("k")),
            store.update("updated", lambda _: 7),
            *(store.increment("n") for _ in range(3)),
            store.put("conditional", 2, version=version),
        )
        await asyncio.sleep(8)
        sim.heal()
        *values, version = await results
        assert values[:4] == [1, {"k": 1}, [("k", 1)], 7]
        assert sorted(values[4:]) == [1, 2, 3]
        assert (await store.item("conditional")).version == version


@pytest.mark.parametrize("kind", ["put", "update"])
async def test_the_retries_are_limited_and_belong_to_one_store_object(kind):
    async with busy_key() as (sim, key):
        sim.partition("x", ["a", "b", "c"])
        plain = sim["x"].store("numbers").with_(timeout=10)
        for store, attempts in [(plain.with_(retry=2), 3), (plain, 1), (plain.with_(retry=2).with_(retry=0), 1)]:
            began = now()  # virtual time
            with pytest.raises(NoQuorum):
                await WRITES[kind](store, key)
            assert round((now() - began) / 10) == attempts


@pytest.mark.parametrize("last", [NoQuorum, StoreError])
async def test_the_last_error_covers_all_attempts(last):
    errors = iter([NoQuorum("lost", executed="maybe"), NoQuorum("not sent"), last("not sent")])

    async def attempt(_):
        raise next(errors)

    with pytest.raises(OperationError) as raised:
        await retried(2, attempt)
    assert (type(raised.value), raised.value.executed) == (last, "maybe")
