"""The keys of a client's `get_many`, `put_many` and `delete_many` share requests, and keep the promises of single keys."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import patch

import pytest

from clusterkit import Config, KeyPut, NoQuorum, StaleToken, Synced, connect
from clusterkit.core.wire.messages import Code
from clusterkit.errors import ConfigError
from clusterkit.node.client import operations
from clusterkit.node.client.gateway import Gateway
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.client.client_law import with_sqlite

pytestmark = pytest.mark.simulation

VALUES = {f"key {number}": number for number in range(40)}


@pytest.fixture(params=["ring", "sqlite"])
def storage(request, tmp_path):
    with with_sqlite(tmp_path / "shop.db") if request.param == "sqlite" else nullcontext():
        yield request.param


class Requests(Counter):
    """Counts the requests for keys. The members in ``without_batches`` answer as the previous release does."""

    without_batches = ""


@pytest.fixture
def requests(monkeypatch):
    seen, refusal = Requests(), Gateway._refusal

    def count(gateway, link, request):
        if request.handler.endswith("_many") and gateway._kernel.id.name in seen.without_batches:
            return Code.NO_METHOD, "unknown"
        if request.handler.startswith("store."):
            seen[request.handler] += 1
        return refusal(gateway, link, request)

    monkeypatch.setattr(Gateway, "_refusal", count)
    return seen


@asynccontextmanager
async def cluster(config=None):
    """Yield a cluster, and a store of a client that uses member a."""
    async with (
        SimCluster(3) as sim,
        connect(sim.address("a"), cookie=COOKIE, network=sim.world.network("client"), config=config) as client,
    ):
        await asyncio.gather(*(client.store("s").get(key) for key in VALUES))
        await asyncio.sleep(6)
        yield sim, client.store("s").with_(timeout=30)


async def test_many_keys_take_one_request(storage, requests):
    async with cluster() as (_, store):
        requests.clear()
        await store.put_many(VALUES)
        assert await store.get_many([*VALUES, "missing"]) == VALUES
        await store.delete_many([*VALUES][1:])
        assert await store.get_many(VALUES) == {"key 0": 0}
        await store.delete_many([])
        assert requests == {"store.write_many": 2, "store.read_many": 2}


async def test_values_that_do_not_fit_one_message_still_share_requests(storage, requests):
    values = {f"key {number}": bytes([number]) * 5_000 for number in range(100)}
    async with cluster(Config(message_limit=1 << 16)) as (_, store):
        requests.clear()
        await store.put_many(values)
        assert await store.get_many(values) == values
        assert 16 < requests.total() < 40


@pytest.mark.parametrize("without_batches", ["", "bc"])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("method", ["put_many", "delete_many"])
async def test_each_write_is_applied_once_if_the_member_dies(storage, requests, method, is_applied, without_batches):
    requests.without_batches = without_batches
    async with cluster() as (sim, store):
        theirs = sim["c"].store("s")
        await theirs.put_many(dict.fromkeys(VALUES, "before"))
        sim.cut(*(("a", "client") if is_applied else ("client", "a")))
        writing = asyncio.create_task(getattr(store, method)(VALUES))
        await asyncio.sleep(0.3)
        await theirs.put("key 7", "later")
        sim.crash("a", reset=True)
        versions = await writing
        expected = VALUES if method == "put_many" else {}
        assert await theirs.get_many(VALUES) == expected | ({"key 7": "later"} if is_applied else {})
        assert method == "delete_many" or versions["key 8"] == (await theirs.item("key 8")).version


async def test_a_batch_whose_member_stops_is_applied_once(storage):
    async with cluster() as (sim, store), sim["c"].store("s").watch() as changes:
        assert await anext(changes) == Synced()
        _, versions = await asyncio.gather(sim.stop("a"), store.put_many(VALUES))
        await store.put("last", 0)
        events = [await anext(changes) for _ in range(len(VALUES) + 1)]
        written = {event.key: event for event in events if event.key != "last"}
        assert written == {key: KeyPut(key, VALUES[key], versions[key]) for key in VALUES}


async def test_a_client_leaves_a_member_that_has_no_quorum_for_a_batch():
    async with cluster() as (sim, store):
        sim.partition("a", ["b", "c"])
        with pytest.raises(NoQuorum) as raised:
            await store.put_many(dict.fromkeys(VALUES, "lost"))
        assert raised.value.executed == "maybe"
        await store.put_many(VALUES)
        sim.heal()
        await asyncio.sleep(30)
        assert await sim["a"].store("s").get_many(VALUES) == VALUES


async def test_repeated_batches_and_later_writes_to_a_database_keep_their_order(tmp_path):
    with with_sqlite(tmp_path / "shop.db"):
        async with cluster() as (sim, store):
            for name in sim.names:
                sim.world.shape(Conditions(latency=0.2, jitter=0), "client", name)
            sim.pause("a")
            first = asyncio.create_task(store.put_many(VALUES))
            await asyncio.sleep(0.01)
            sim.world.reset("client", "a")
            await asyncio.sleep(0.1)
            await asyncio.gather(first, store.put("key 7", "later"))
            sim.resume("a")
            await asyncio.sleep(5)
            assert await store.get_many(VALUES) == VALUES | {"key 7": "later"}


@pytest.mark.parametrize("without_batches", ["", "bc"])
async def test_a_late_copy_of_a_repeated_batch_changes_nothing(storage, requests, without_batches):
    """A delete of a missing key leaves no record of its own, so only its ticket stops the copy."""
    requests.without_batches = without_batches
    async with cluster() as (sim, store):
        do_all, release = operations.do_all, asyncio.Event()

        async def held(backend, *rest):
            if backend is sim["a"].store.backend:
                late.append(asyncio.create_task(do_later(backend, *rest)))
                await asyncio.Event().wait()
            return await do_all(backend, *rest)

        async def do_later(*arguments):
            await release.wait()
            return await do_all(*arguments)

        late = []
        with patch.object(operations, "do_all", held):
            deleting = asyncio.create_task(store.delete_many(VALUES))
            await asyncio.sleep(0.1)
            sim.partition("client", "a", reset=True)
            await deleting
        await store.put_many(VALUES)
        release.set()
        assert {outcome.code for outcome in await late[0]} == {0}
        assert await store.get_many(VALUES) == VALUES


async def test_reads_leave_a_silent_member(storage):
    async with cluster() as (sim, store):
        await store.put_many(VALUES)
        sim.pause("a")
        assert await store.get_many(VALUES) == VALUES
        sim.resume("a")


async def test_a_member_that_wakes_drops_a_batch_whose_client_has_given_up(storage):
    async with cluster() as (sim, store):
        sim.pause("a")
        with pytest.raises(NoQuorum) as raised:
            await store.with_(timeout=0.5).put_many(VALUES)
        assert (raised.value.executed, raised.value.request) == ("maybe", b"")
        await asyncio.sleep(0.2)
        sim.resume("a")
        await asyncio.sleep(10)
        assert await sim["b"].store("s").get_many(VALUES) == {}


async def test_a_batch_that_reached_no_member_was_not_executed(storage):
    async with cluster() as (sim, store):
        for name in "abc":
            sim.crash(name, reset=True)
        await asyncio.sleep(1)
        for attempt in store.put_many, store.delete_many, store.get_many:
            with pytest.raises(NoQuorum) as raised:
                await attempt(VALUES)
            assert raised.value.executed == "no"


async def test_a_lost_batch_stays_in_doubt_if_its_repeat_fails(storage, requests, monkeypatch):
    async def fail(*_):
        raise NoQuorum("nothing was written")

    requests.without_batches = "bc"
    async with cluster() as (sim, store):
        for name in "bc":
            monkeypatch.setattr(sim[name].store.backend, "do", fail)
        sim.cut("a", "client")
        writing = asyncio.create_task(store.put_many(VALUES))
        await asyncio.sleep(0.3)
        sim.crash("a", reset=True)
        with pytest.raises(NoQuorum) as raised:
            await writing
        assert raised.value.executed == "maybe"


async def test_a_key_without_a_quorum_does_not_stop_the_others(monkeypatch):
    async def fail_one(operation, timeout):
        if operation.key.endswith("key 0"):
            raise NoQuorum("no majority", silent=("x",))
        return await do(operation, timeout)

    async with cluster() as (sim, store):
        do = sim["a"].store.backend.do
        monkeypatch.setattr(sim["a"].store.backend, "do", fail_one)
        with pytest.raises(NoQuorum) as raised:
            await store.put_many(VALUES)
        assert (raised.value.executed, list(raised.value.silent)) == ("maybe", ["x"])
        assert str(raised.value).count("other keys") == 1
        assert list(await sim["b"].store("s").get_many(VALUES)) == [*VALUES][1:]


async def test_a_member_bounds_the_keys_in_the_batches_of_one_client(storage, requests, monkeypatch):
    monkeypatch.setattr(operations, "_MAX_BATCHED", 2 * len(VALUES) - 1)
    async with cluster() as (_, store):
        requests.clear()
        await asyncio.gather(store.put_many(VALUES), store.put_many(VALUES))
        assert await store.get_many(VALUES) == VALUES
        assert requests == {"store.write_many": 2, "store.write_until": len(VALUES), "store.read_many": 1}


@pytest.mark.parametrize("count", [len(VALUES), 400])
async def test_a_cancelled_batch_is_not_sent_later(storage, count):
    values = {f"key {number}": bytes(1_000) for number in range(count)}
    async with cluster(Config(message_limit=1 << 16)) as (sim, store):
        sim.partition("client", sim.names, reset=True)
        await asyncio.sleep(1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(store.put_many(values), 1)
        sim.heal()
        await asyncio.sleep(20)
        assert await store.get_many(values) == {}


async def test_delete_many_checks_its_keys_and_its_fence(storage):
    async with cluster() as (sim, store):
        await store.put_many(VALUES, fence=("lock", 2))
        for way in store, sim["b"].store("s"):
            for keys in "key 1", ["key 1", ""]:
                with pytest.raises(ConfigError):
                    await way.delete_many(keys)
            with pytest.raises(StaleToken):
                await way.delete_many(VALUES, fence=("lock", 1))
        assert await store.get_many(VALUES) == VALUES
        await store.delete_many(VALUES, fence=("lock", 2))
        assert await store.get_many(VALUES) == {}
