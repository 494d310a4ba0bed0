"""Topics between real nodes, as programs use them."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from clusterkit import (
    Config,
    ConfigError,
    GenServer,
    Lagged,
    MessageTooLarge,
    Node,
    Subscriber,
    SubscriberTooSlow,
    Subscription,
    TopicMessage,
    UnsupportedPayload,
    UsageError,
    call,
)
from clusterkit.core.transport.connection import Connection
from tests.conftest import QUICK, NodeFactory, eventually

pytestmark = pytest.mark.quick

SOON = 20.0


async def take(messages: Subscription, count: int) -> list[Any]:
    """The values of the next messages."""
    values: list[Any] = []
    async with asyncio.timeout(SOON):
        while len(values) < count:
            message = await anext(messages)
            values.append(message if isinstance(message, Lagged) else message.value)
    return values


async def three(start_node: NodeFactory) -> tuple[Node, Node, Node]:
    a = await start_node("a")
    return a, await start_node("b", seeds=(a,)), await start_node("c", seeds=(a,))


async def test_a_message_reaches_all_subscribers_and_no_other_node(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)
    room = a.topic("room:42")
    async with b.topic("room:42").subscribe() as one, b.topic("room:42").subscribe() as other:
        async with a.topic("room:*").subscribe() as pattern:
            sent = await room.publish({"text": "hi"})
            assert (sent.reached, sent.missed) == (("a", "b"), ())
            for messages in (one, other, pattern):
                message = await anext(messages)
                assert isinstance(message, TopicMessage)
                assert (message.topic, message.value, message.sender) == ("room:42", {"text": "hi"}, "a")
        received = c.topic.counters["received"]
        assert (await room.publish(2)).reached == ("b",)
        assert c.topic.counters["received"] == received
    assert (await room.publish(3)).reached == ()


async def test_messages_of_one_publisher_come_in_order_across_broken_connections(start_node: NodeFactory) -> None:
    a, b, _ = await three(start_node)

    def connection() -> Connection | None:
        link = a.kernel.links.get("b")
        return link.connection if link is not None else None

    async with b.topic("log").subscribe(limit=10_000) as messages:
        for number in range(3_000):
            a.topic("log").publish_nowait(number)
            if number % 500 == 250:
                await eventually(connection)
                if (opened := connection()) is not None:
                    opened.cut()
        assert await take(messages, 3_000) == list(range(3_000))


async def test_a_slow_reader_finds_where_messages_are_missing(start_node: NodeFactory) -> None:
    a, b, _ = await three(start_node)
    async with (
        b.topic("x").subscribe(limit=3) as oldest,
        b.topic("x").subscribe(limit=3, overflow="drop_newest") as newest,
        b.topic("x").subscribe(limit=3, overflow="disconnect") as strict,
        b.topic("x").subscribe() as quick,
    ):
        for number in range(6):
            await a.topic("x").publish(number)
        assert await take(oldest, 4) == [Lagged(3), 3, 4, 5]
        assert await take(newest, 4) == [0, 1, 2, Lagged(3)]
        assert await take(strict, 3) == [0, 1, 2]
        with pytest.raises(SubscriberTooSlow, match="'x'"):
            await anext(strict)
        assert await take(quick, 6) == list(range(6))


async def test_a_late_subscriber_gets_the_history_first_and_no_duplicates(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)

    async def publish(node: Node, numbers: range) -> None:
        for number in numbers:
            await node.topic("room", history=50).publish([node.id.name, number])

    await publish(a, range(30))
    publishing = [asyncio.ensure_future(publish(node, range(100, 200))) for node in (a, b)]
    async with c.topic("room", history=50).subscribe() as messages:
        await asyncio.gather(*publishing)
        await publish(a, range(999, 1_000))
        got: list[list[Any]] = []
        while not got or got[-1] != ["a", 999]:
            got += await take(messages, 1)
    for name in "ab":
        numbers = [number for sender, number in got if sender == name]
        assert all(one < other for one, other in pairwise(numbers))
        live = [number for number in numbers if 100 <= number < 200]
        assert live == list(range(live[0], 200))


async def test_the_history_outlives_its_publisher(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)
    async with b.topic("room", history=10).subscribe():
        for number in range(5):
            await a.topic("room", history=10).publish(number)
    await a.aclose()
    async with c.topic("room", history=3).subscribe() as messages:
        assert await take(messages, 3) == [2, 3, 4]


async def test_subscribers_are_listed_until_they_leave_or_their_node_is_down(start_node: NodeFactory) -> None:
    a, b, c = await three(start_node)
    room = a.topic("room")
    async with b.topic("room").subscribe(name="bob"), c.topic("*").subscribe(name="all"):
        async with c.topic("room").subscribe():
            expected = [Subscriber("bob", "b"), Subscriber(None, "c"), Subscriber("all", "c")]
            await eventually(lambda: room.subscribers() == expected)
        await eventually(lambda: room.subscribers() == [Subscriber("bob", "b"), Subscriber("all", "c")])
        await c.aclose(leave=False)
        await eventually(lambda: room.subscribers() == [Subscriber("bob", "b")])


async def test_bad_input_is_an_error_at_once(start_node: NodeFactory) -> None:
    node = await start_node("a", config=Config(message_limit=1 << 16, watchdog=None))
    topic = node.topic("x")
    async with topic.subscribe() as messages:
        with pytest.raises(UnsupportedPayload):
            await topic.publish(object())
        with pytest.raises(MessageTooLarge, match="the maximum is"):
            topic.publish_nowait(bytes(1 << 16))
        with pytest.raises(UsageError, match="entered before"):
            await messages.__aenter__()
        await topic.publish(1)
        assert await take(messages, 1) == [1]
    with pytest.raises(ConfigError, match="1,024"):
        node.topic("x" * 1_025)
    with pytest.raises(UsageError, match="pattern"):
        await node.topic("x*").publish(1)
    with pytest.raises(UsageError, match="pattern"):
        node.topic("x*", history=1)
    with pytest.raises(ConfigError, match="limit"):
        topic.subscribe(limit=0)
    with pytest.raises(UsageError, match="async with"):
        await anext(topic.subscribe())


async def test_subscriptions_end_with_their_node(start_node: NodeFactory) -> None:
    node = await start_node("a")
    topic = node.topic("x")
    got: list[Any] = []

    async def read(ready: asyncio.Event) -> None:
        async with topic.subscribe() as messages:
            ready.set()
            async for message in messages:
                assert isinstance(message, TopicMessage)
                got.append(message.value)

    ready = asyncio.Event()
    reading = asyncio.ensure_future(read(ready))
    await ready.wait()
    topic.publish_nowait("last")
    await node.aclose()
    async with asyncio.timeout(SOON):
        await reading
    assert got == ["last"]
    with pytest.raises(UsageError, match="closing or closed"):
        topic.publish_nowait(1)


async def test_messages_published_just_before_closing_are_delivered(start_node: NodeFactory) -> None:
    a, b, _ = await three(start_node)
    async with a.topic("x").subscribe() as messages:
        for number in range(100):
            b.topic("x").publish_nowait(number)
        await b.aclose()
        assert await take(messages, 100) == list(range(100))


async def test_a_subscriber_that_is_cancelled_leaves_no_trace(start_node: NodeFactory) -> None:
    a, b, _ = await three(start_node)

    async def read() -> None:
        async with b.topic("x").subscribe() as messages:
            async for _ in messages:
                pass

    readers = [asyncio.ensure_future(read()) for _ in range(200)]
    await eventually(lambda: len(a.topic("x").subscribers()) == 200)
    late = [asyncio.ensure_future(read()) for _ in range(50)]
    await asyncio.sleep(0)
    for reader in (*readers, *late):
        reader.cancel()
    await asyncio.gather(*readers, *late, return_exceptions=True)
    await eventually(lambda: a.topic("x").subscribers() == [])
    subscriptions = b.topic.subscriptions
    assert [len(subscriptions), dict(subscriptions._by_topic), subscriptions._matching] == [0, {}, {}]


async def test_an_actor_publishes_and_subscribes(start_node: NodeFactory) -> None:
    class Scribe(GenServer):
        async def init(self) -> None:
            self.seen: list[Any] = []
            self.create_task(self._follow())

        async def _follow(self) -> None:
            async with self.node.topic("news").subscribe(name="scribe") as messages:
                async for message in messages:
                    self.seen.append(message)

        @call
        async def tell(self, text: str) -> tuple[str, ...]:
            return (await self.node.topic("news").publish(text)).reached

    a = await start_node("a")
    b = await start_node("b", seeds=(a,), config=QUICK)
    scribes = [await node.start(Scribe()) for node in (a, b)]
    await eventually(lambda: len(a.topic("news").subscribers()) == len(b.topic("news").subscribers()) == 2)
    assert await scribes[0].call(Scribe.tell, "hello") == ("a", "b")


async def test_a_publisher_that_joins_again_is_in_the_history_once(start_node: NodeFactory) -> None:
    a, b, _ = await three(start_node)
    async with b.topic("room", history=10).subscribe():
        await a.topic("room", history=10).publish("before")
        await a.ring.leave()
        await a.ring.join("test", [b.id.address])
        await eventually(lambda: len(a.topic("room").subscribers()) == 1)
        assert (await a.topic("room").publish("after")).reached == ("b",)
        async with a.topic("room", history=10).subscribe() as messages:
            await a.topic("room").publish("last")
            got = [value for value in await take(messages, 3) if not isinstance(value, Lagged)]
    assert got == ["before", "after", "last"]


async def test_an_invalid_timeout_is_refused_before_anything_is_sent(start_node: NodeFactory) -> None:
    topic = (await start_node("a")).topic("x")
    async with topic.subscribe() as messages:
        with pytest.raises(ConfigError, match="timeout"):
            await topic.publish(1, timeout=-1)
        assert messages.unread == 0


async def test_a_message_above_the_receivers_limit_becomes_a_gap(start_node: NodeFactory) -> None:
    a = await start_node("a")
    b = await start_node("b", seeds=(a,), config=Config(message_limit=1 << 16, watchdog=None))
    async with b.topic("x").subscribe() as messages:
        for size in (*[1_000] * 100, 100_000, *[1_000] * 100):
            a.topic("x").publish_nowait(bytes(size))
        got = await take(messages, 201)
    assert got == [*[bytes(1_000)] * 100, Lagged(1), *[bytes(1_000)] * 100]


async def test_another_thread_cannot_publish(start_node: NodeFactory) -> None:
    topic = (await start_node("a")).topic("x")
    topic.publish_nowait(1)
    with pytest.raises(UsageError, match="another event loop"):
        await asyncio.to_thread(topic.publish_nowait, 2)
