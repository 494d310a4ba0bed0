"""Server-sent events from a subscription, without a server."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from clusterkit import Lagged, Node
from clusterkit.web import event_stream
from clusterkit.web.sse import Seen, format_event
from tests.conftest import NodeFactory


async def take(stream: AsyncGenerator[str], count: int) -> list[str]:
    async with asyncio.timeout(20):
        assert await anext(stream) == "retry: 1000\n\n"
        events = [await anext(stream) for _ in range(count)]
        await stream.aclose()
    return events


def data(event: str) -> str:
    return event.partition("data: ")[2].strip()


def last_id(event: str) -> str:
    return event.removeprefix("id: ").partition("\n")[0]


@pytest.fixture
async def node(start_node: NodeFactory) -> Node:
    return await start_node("a")


async def test_a_browser_that_comes_back_gets_what_it_missed(node: Node) -> None:
    room = node.topic("room", history=3)
    for number in (1, 2):
        await room.publish(number)
    events = await take(event_stream(room.subscribe()), 2)
    assert [data(event) for event in events] == ["1", "2"]
    for number in (3, 4):
        await room.publish(number)
    missed = await take(event_stream(room.subscribe(), last_id(events[-1])), 2)
    assert [data(event) for event in missed] == ["3", "4"]


async def test_it_is_told_when_the_history_is_too_short(node: Node) -> None:
    room = node.topic("room", history=2)
    await room.publish("seen")
    [event] = await take(event_stream(room.subscribe()), 1)
    for number in (1, 2, 3):
        await room.publish(number)
    events = await take(event_stream(room.subscribe(), last_id(event)), 3)
    assert events[0] == "event: lagged\ndata: 0\n\n"
    assert [data(event) for event in events[1:]] == ["2", "3"]


async def test_gaps_heartbeats_and_own_text(node: Node) -> None:
    room = node.topic("room")
    messages = room.subscribe(limit=1)
    stream = event_stream(messages, encode=lambda message: message.value, heartbeat=0.01)
    async with asyncio.timeout(20):
        await anext(stream)
        assert await anext(stream) == ":\n\n"
        for text in ("dropped", "data: <b>\r\nid: 7\rx"):
            room.publish_nowait(text)
        assert await anext(stream) == "event: lagged\ndata: 1\n\n"
        assert (await anext(stream)).partition("\n")[2] == "data: data: <b>\ndata: id: 7\ndata: x\n\n"
        node.topic.end_streams()
        assert [event async for event in stream if event != ":\n\n"] == []
    async with room.subscribe() as late:
        assert [message async for message in late] == []
    assert (await room.publish("nobody reads")).reached == ()


async def test_a_reader_that_was_too_slow_connects_again(node: Node) -> None:
    room = node.topic("room")
    stream = event_stream(room.subscribe(limit=1, on_full="disconnect"), heartbeat=0.01)
    async with asyncio.timeout(20):
        await anext(stream)
        await anext(stream)
        for number in range(3):
            room.publish_nowait(number)
        assert [data(event) async for event in stream] == ["0"]


@pytest.mark.parametrize("sent", ["", None, "17", "a:", "a:xyz", "\0:1", "a:" + "f" * 10_000, "ä:1", "," * 9_000])
def test_other_ids_of_clients_mean_nothing_seen(sent: str | None) -> None:
    assert Seen(sent).add("a", 1 << 62) or str(Seen(sent)) == "a:ffffffffffffffff"


def test_an_id_stays_short() -> None:
    seen = Seen()
    for number in range(1_000):
        assert seen.add(f"node-{number}", number)
    assert len(str(seen)) < 2_000
    assert not Seen(str(seen)).add("node-999", 999)


def test_an_empty_event_has_data() -> None:
    assert format_event("") == "data: \n\n"
    assert Lagged(0).missed == 0
