"""A client moves on when its member leaves, is removed or stops. None of its requests fails or runs twice."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from clusterkit import GenServer, KeyPut, Node, NodeDown, TopicMessage, call, cast, connect
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation


class Ledger(GenServer):
    def __init__(self) -> None:
        self.booked: Counter[int] = Counter()

    @call(concurrent=True)
    async def book(self, number: int, seconds: float = 0) -> int:
        self.booked[number] += 1
        await asyncio.sleep(seconds)
        return number

    @cast
    async def note(self, number: int) -> None:
        self.booked[number] += 1


class Account(GenServer):
    @call
    async def wait(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return self.node.id.name


def client_of(sim, *names):
    return connect([sim.address(name) for name in names], cookie=COOKIE, network=sim.world.network("client"))


async def leave(sim):
    await sim["a"].ring.leave()


async def move(sim):
    await sim["a"].ring.leave()
    await sim["a"].ring.join("another")


async def remove(sim):
    await sim["b"].ring.remove("a")
    await asyncio.sleep(1)


async def stop(sim):
    await sim.stop("a")


@pytest.mark.parametrize("depart", [leave, move, remove, stop])
async def test_all_that_a_client_does_moves_to_another_member(depart):
    async with SimCluster(4) as sim, client_of(sim, "a") as client:
        await sim["b"].start(ledger := Ledger(), name="ledger")
        async with (
            client.topic("news").subscribe() as news,
            client.store("s").watch() as changes,
            client.lock("door") as lock,
        ):
            await depart(sim)
            async with asyncio.timeout(4):
                await client.store("s").put("key", 1)
                assert client.member.name != "a"
                assert await sim["b"].store("s").get("key") == 1
                assert await anext(event.value async for event in changes if isinstance(event, KeyPut)) == 1
                await client.ref(Ledger, "ledger", on="b").cast(Ledger.note, 7)
                await asyncio.sleep(1)
                await sim["b"].topic("news").publish("hello")
                assert await anext(item.value async for item in news if isinstance(item, TopicMessage)) == "hello"
            await asyncio.sleep(60)
            lock.check()
        assert ledger.booked == {7: 1}


@pytest.mark.parametrize("depart", [leave, remove])
async def test_an_idle_subscriber_moves(depart):
    async with SimCluster(3) as sim, client_of(sim, "a") as client, client.topic("news").subscribe():
        await depart(sim)
        await asyncio.sleep(1)
        assert client.member.name != "a"


@pytest.mark.parametrize("depart", [leave, remove])
async def test_a_new_client_passes_over_a_former_member(depart):
    async with SimCluster(3) as sim:
        await depart(sim)
        async with client_of(sim, "a", "b") as client:
            assert client.member.name == "b"
        with pytest.raises(NodeDown, match="joined again"):
            await client_of(sim, "a")
        await sim["a"].ring.join(sim["b"].ring.id, [sim.address("b")])
        async with client_of(sim, "a") as client:
            assert len(await client.members()) == 3


async def test_a_client_does_not_follow_its_member_into_another_ring():
    async with SimCluster(3) as sim, client_of(sim, "a") as client:
        await move(sim)
        assert [member.name for member in await client.members()] == ["b", "c"]


async def test_a_member_whose_leave_is_cancelled_serves_clients_again():
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        await sim["b"].start(Ledger(), name="ledger")
        slow = asyncio.create_task(client.ref(Ledger, "ledger", on="b").call(Ledger.book, 1, 3))
        await asyncio.sleep(0.1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sim["a"].ring.leave(), 1)
        assert await slow == 1
        async with client_of(sim, "a") as later:
            assert len(await later.members()) == 2


async def test_the_client_of_a_single_node_stays_when_the_node_joins_a_ring():
    async with SimCluster(1) as sim:
        network = sim.world.network("lone")
        async with (
            Node(f"lone@{network.host}:7000", cookie=COOKIE, network=network, environ={}) as node,
            connect(node.id.address, cookie=COOKIE, network=sim.world.network("client")) as client,
            client.topic("news").subscribe() as news,
        ):
            await node.ring.leave()
            assert len(await client.members()) == 1
            await node.ring.join(sim["a"].ring.id, [sim.address("a")])
            assert len(await client.members()) == 2
            await node.topic("news").publish("hello")
            assert (await anext(news)).value == "hello"


@pytest.mark.parametrize("latency", [0, 0.001, 0.01, 0.04])
@pytest.mark.parametrize("depart", [leave, stop])
async def test_a_request_at_any_moment_of_a_departure_runs_once(depart, latency):
    async def book(client, number):
        await asyncio.sleep(number * max(latency, 0.001) / 2)
        ledger = client.ref(Ledger, "ledger", on="b")
        await (ledger.call(Ledger.book, number) if number % 2 else ledger.cast(Ledger.note, number))

    async with SimCluster(3, conditions=Conditions(latency=latency)) as sim, AsyncExitStack() as stack:
        await sim["b"].start(ledger := Ledger(), name="ledger")
        clients = [await stack.enter_async_context(client_of(sim, "a")) for _ in range(50)]
        await asyncio.gather(depart(sim), *map(book, clients, range(50), strict=False))
        await asyncio.sleep(1)
        assert ledger.booked == dict.fromkeys(range(50), 1)


@pytest.mark.parametrize("on", ["a", "b"])
async def test_a_stop_lets_a_slow_call_finish(on):
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        await sim[on].start(Ledger(), name="ledger")
        slow = asyncio.create_task(client.ref(Ledger, "ledger", on=on).call(Ledger.book, 1, 4.5))
        await asyncio.sleep(0.1)
        await sim.stop("a")
        assert await slow == 1


async def test_a_long_poll_does_not_keep_a_stopping_member():
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        await sim["b"].start(Ledger(), name="ledger")
        poll = asyncio.create_task(client.ref(Ledger, "ledger", on="b").with_(timeout=60).call(Ledger.book, 1, 8))
        await asyncio.sleep(0.1)
        await sim.stop("a")
        with pytest.raises(NodeDown) as raised:
            await poll
        assert raised.value.executed == "maybe"


async def test_a_stop_lets_a_slow_call_by_key_finish():
    async with SimCluster(2) as sim, client_of(sim, "a") as client:
        sim["b"].actors(Account)
        await asyncio.sleep(3)
        slow = asyncio.create_task(client.actors(Account)["ada"].wait(4))
        await asyncio.sleep(0.3)
        await sim.stop("a")
        assert await slow == "b"


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt, asyncio.CancelledError])
async def test_a_client_sends_its_queued_messages_however_its_block_ends(error):
    async def publish():
        async with client_of(sim, "a") as client:
            for number in range(20):
                client.topic("news").publish_nowait(number)
            raise error

    async with SimCluster(1) as sim, sim["a"].topic("news").subscribe() as news:
        with pytest.raises(error):
            await publish()
        async with asyncio.timeout(5):
            assert [(await anext(news)).value for _ in range(20)] == list(range(20))
