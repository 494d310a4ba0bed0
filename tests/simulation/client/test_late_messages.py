"""A message that has waited in a client keeps its time, and does not replace a newer one in ``history=1``."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from dataclasses import asdict

import pytest

from clusterkit import Config, ConfigError, Lagged, MailboxFull, NodeDown, TopicMessage, UsageError, connect
from clusterkit.core.transport.link import OVERHEAD
from clusterkit.node.admin.status.warning_rows import SlowSubscribers
from clusterkit.node.client.connection import ClientConnection
from clusterkit.node.client.connector import Connector
from clusterkit.node.client.operations import OPERATIONS, Operations
from clusterkit.runtime import wall_time
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.admin.test_status_warnings import problems

pytestmark = pytest.mark.simulation


@asynccontextmanager
async def cluster(config=None):
    """Yield two members, and two clients of a. The tests take the network of x away."""
    async with SimCluster(2, config=config) as sim:
        x, y = [connect(sim.address("a"), cookie=COOKIE, network=sim.world.network(n), config=config) for n in "xy"]
        async with x, y:
            yield sim, x, y


@asynccontextmanager
async def outage(sim):
    sim.partition("x", ["a", "b", "y"], reset=True)
    await asyncio.sleep(1)
    yield
    sim.heal()
    await asyncio.sleep(15)


async def unread(messages):
    return [await anext(messages) for _ in range(messages.unread)]


async def history_of(topic):
    async with topic.subscribe() as messages:
        await asyncio.sleep(1)
        return await unread(messages)


async def values_in(topic):
    return [item if isinstance(item, Lagged) else item.value for item in await history_of(topic)]


@pytest.mark.parametrize("reader", ["a", "b", "y"])
async def test_sent_at_is_the_time_of_the_publication_and_stamps_still_rise(reader):
    async with cluster() as (sim, x, y):
        topic, times = (y if reader == "y" else sim[reader]).topic("t", history=10), []
        async with topic.subscribe() as messages:
            async with outage(sim):
                for number in range(4):
                    times.append(wall_time())
                    x.topic("t", history=10).publish_nowait(number)
                    await asyncio.sleep(100)
            times.append(wall_time())
            x.topic("t", history=10).publish_nowait(4)
            await asyncio.sleep(1)
            live = await unread(messages)

        for got in live, await history_of(topic):
            assert [message.value for message in got] == [*range(5)]
            assert [message.sent_at for message in got] == pytest.approx(times, abs=0.1, rel=0)
            assert sorted({message.stamp for message in got}) == [message.stamp for message in got]
            assert TopicMessage(**asdict(got[0])) == got[0]

        inbox = sim["a"].store("inbox", type=TopicMessage[int])
        await inbox.put("first", live[0])
        assert await inbox.get("first") == live[0]


async def test_a_member_that_has_only_the_history_of_others_learns_the_time():
    async with cluster() as (sim, x, _):
        async with outage(sim):
            time = wall_time()
            x.topic("t", history=1).publish_nowait(1)
            await asyncio.sleep(100)
        [message] = await history_of(sim["a" if x.member.name == "b" else "b"].topic("t", history=1))
        assert message.sent_at == pytest.approx(time, abs=0.1, rel=0)


@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.parametrize("through", ["a", "b"])
async def test_a_late_price_reaches_its_subscribers_but_does_not_replace_a_newer_one(through, is_followed):
    async with cluster() as (sim, x, y), y.topic("price" if is_followed else "other").subscribe() as messages:
        await x.topic("price", history=1).publish(1)
        async with outage(sim):
            x.topic("price", history=1).publish_nowait(2)
            await asyncio.sleep(0.5)
            await sim[through].topic("price", history=1).publish(3)
            await asyncio.sleep(600)
        assert [message.value for message in await unread(messages)] == ([1, 3, 2] if is_followed else [])
        assert [await values_in(reader.topic("price", history=1)) for reader in (sim["a"], sim["b"], y)] == [[3]] * 3


@pytest.mark.parametrize("skew", [-3_600, -30, 0, 30, 3_600])
async def test_the_last_state_of_a_sole_publisher_is_kept_whatever_the_clocks_of_its_members(skew):
    async with cluster() as (sim, x, _):
        sim.skew("a", skew)
        door = x.topic("door", history=1)
        await door.publish("shut")
        async with outage(sim):
            door.publish_nowait("ajar")
            door.publish_nowait("open")
            await asyncio.sleep(20)
        assert x.member.name == "b"
        assert [await values_in(sim[name].topic("door", history=1)) for name in "ab"] == [["open"]] * 2


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_request_that_was_accepted_slowly_does_not_outrank_the_next_one(is_late, monkeypatch):
    delays, perform = [3.0], Operations._publish_nowait

    async def slowly(operations, timeout: float, messages: list) -> None:
        await asyncio.sleep(delays.pop() if delays else 0)
        await perform(operations, timeout, messages)

    monkeypatch.setattr("clusterkit.node.client.gateway.OPERATIONS", {**OPERATIONS, "topic.publish_nowait": slowly})
    async with cluster() as (sim, x, _):
        door, states = x.topic("door", history=1), [bytes(40_000), b"open" * 10_000]  # each needs its own request
        async with outage(sim) if is_late else nullcontext():
            for state in states:
                door.publish_nowait(state)
            await asyncio.sleep(20)
        assert await values_in(door) == states[1:]


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_request_that_is_accepted_after_it_has_failed_does_not_outrank_the_next_one(is_awaited, monkeypatch):
    request, accepted = Connector.request, []

    async def fail_first(connector, operation, *arguments, **options):
        if not operation.startswith("topic.publish"):
            return await request(connector, operation, *arguments, **options)
        if not accepted:  # the connection breaks, and the stalled member performs the request three seconds later
            accepted.append(asyncio.get_running_loop().call_later(3, member.publish_nowait, "on"))
            raise NodeDown("the connection was reset", executed="maybe")
        await asyncio.sleep(3.5)
        return await request(connector, operation, *arguments, **options)

    monkeypatch.setattr(Connector, "request", fail_first)
    async with cluster() as (sim, x, _):
        lamp, member = x.topic("lamp", history=1), sim["a"].topic("lamp", history=1)
        if is_awaited:
            with pytest.raises(NodeDown):
                await lamp.publish("on")
        else:
            lamp.publish_nowait("on")
        await asyncio.sleep(0.1)
        lamp.publish_nowait("off")
        await asyncio.sleep(10)
        assert await values_in(lamp) == ["off"]


@pytest.mark.parametrize("seconds", [2, 4, 4.9, 8])
async def test_a_publish_that_has_waited_too_does_not_outrank_a_later_message(seconds):
    async with cluster() as (sim, x, y), y.topic("door").subscribe() as messages:
        door = x.topic("door", history=1)
        async with outage(sim):
            publishing = asyncio.create_task(door.publish("shut", timeout=60))
            await asyncio.sleep(0.1)
            door.publish_nowait("open")
            await asyncio.sleep(seconds)
        await publishing
        assert [message.value for message in await unread(messages)] == ["shut", "open"]
        assert await values_in(door) == ["open"]


async def test_a_publish_that_was_accepted_slowly_does_not_outrank_a_later_message(monkeypatch):
    async def request(connection, operation, *arguments, request=ClientConnection.request):
        if operation == "topic.publish":
            await asyncio.sleep(2)
        if operation == "topic.publish_nowait" and not publishing.done():
            raise MailboxFull("the member is busy")
        return await request(connection, operation, *arguments)

    monkeypatch.setattr(ClientConnection, "request", request)
    async with cluster() as (_, x, _):
        door = x.topic("door", history=1)
        publishing = asyncio.create_task(door.publish("shut"))
        await asyncio.sleep(0.1)
        door.publish_nowait("open")
        await publishing
        assert await values_in(door) == ["open"]


@pytest.mark.parametrize("reader", ["a", "b", "y"])
async def test_large_messages_and_full_batches_have_room_for_their_waits(reader):
    async with cluster(Config(message_limit=64 << 10)) as (sim, x, y):
        room = (
            3 if reader == "b" else OVERHEAD + 100
        )  # b will be the member of x, and needs no batch for its own subscribers
        values = [bytes(x.topic.max_value - room), *range(5_000)]
        async with (y if reader == "y" else sim[reader]).topic("t").subscribe(limit=10_000) as messages:
            async with outage(sim):
                for value in values:
                    x.topic("t").publish_nowait(value)
                await asyncio.sleep(100)
            got = await unread(messages)
        assert [message.value for message in got] == values
        assert min(wall_time() - message.sent_at for message in got) > 110


async def test_status_does_not_blame_a_subscriber_for_the_wait():
    async with cluster() as (sim, x, _), sim["a"].topic("t").subscribe() as messages:
        async with outage(sim):
            x.topic("t").publish_nowait(1)
            await asyncio.sleep(600)
        assert (messages.unread, problems(SlowSubscribers, sim["a"], subscriber=60)) == (1, [])


@pytest.mark.parametrize(
    ("topic", "waited", "error"),
    [("t", "long", ConfigError), ("t", -1.0, ConfigError), ("t", float("nan"), ConfigError), ("t*", 1.0, UsageError)],
)
async def test_a_member_checks_a_late_message(topic, waited, error):
    async with cluster() as (_, x, _):
        with pytest.raises(error):
            await x._parts.kernel.connector.request("topic.publish_nowait", lambda: [[topic, 0, b"\1", None, waited]])
