"""Server-sent events from a subscription, without a server."""

import asyncio
import json
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from math import inf, nan

import numpy as np
import pytest
from pydantic import BaseModel, SecretStr

from clusterkit import Lagged, Node, UsageError, message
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


async def test_reconnecting_browser_gets_the_missed_messages(node: Node) -> None:
    room = node.topic("room", history=3)
    for number in (1, 2):
        await room.publish(number)
    events = await take(event_stream(room.subscribe()), 2)
    assert [data(event) for event in events] == ["1", "2"]
    for number in (3, 4):
        await room.publish(number)
    missed = await take(event_stream(room.subscribe(), last_id(events[-1])), 2)
    assert [data(event) for event in missed] == ["3", "4"]


async def test_lagged_event_is_sent_when_the_history_is_too_short(node: Node) -> None:
    room = node.topic("room", history=2)
    await room.publish("seen")
    [event] = await take(event_stream(room.subscribe()), 1)
    for number in (1, 2, 3):
        await room.publish(number)
    events = await take(event_stream(room.subscribe(), last_id(event)), 3)
    assert events[0] == "event: lagged\ndata: 0\n\n"
    assert [data(event) for event in events[1:]] == ["2", "3"]


async def test_stream_sends_heartbeats_gaps_and_custom_text_until_ended(node: Node) -> None:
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


async def test_stream_ends_when_a_slow_reader_overflows(node: Node) -> None:
    room = node.topic("room")
    stream = event_stream(room.subscribe(limit=1, overflow="disconnect"), heartbeat=0.01)
    async with asyncio.timeout(20):
        await anext(stream)
        await anext(stream)
        for number in range(3):
            room.publish_nowait(number)
        assert [data(event) async for event in stream] == ["0"]


@pytest.mark.parametrize("sent", ["", None, "17", "a:", "a:1", "a:xyz/7", "\0:1/7", "ä:1/7", "," * 9_000])
def test_malformed_last_event_id_means_that_nothing_was_seen(sent: str | None) -> None:
    assert str(Seen(sent)) == ""
    assert Seen(sent).add("a", 0, 7)


def test_an_overlong_stamp_in_the_last_event_id_is_ignored() -> None:
    assert str(Seen(f"a:{'f' * 10_000}/7,b:1f/7")) == "b:1f/7"


def test_an_id_stays_short() -> None:
    seen = Seen()
    for number in range(1_000):
        assert seen.add(f"node-{number}", number, 7)
    assert len(str(seen)) < 2_000
    assert not Seen(str(seen)).add("node-999", 999, 7)


def test_an_empty_event_has_data() -> None:
    assert format_event("") == "data: \n\n"
    assert Lagged(0).missed == 0


class Customer(BaseModel):
    name: str
    score: float
    password: SecretStr


@message
@dataclass
class Order:
    day: date
    tags: set[str]
    prices: dict[int, Decimal]
    wait: timedelta
    customer: Customer
    sizes: np.ndarray


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"at": datetime(2026, 1, 2, 3, 4, tzinfo=UTC)}, {"at": "2026-01-02T03:04:00+00:00"}),
        ([b"\xff\x00", nan, inf, -inf, 1.5], ["/wA=", None, None, None, 1.5]),
        (
            Order(
                date(2026, 1, 2),
                {"new"},
                {7: Decimal("1.10")},
                timedelta(minutes=1),
                Customer(name="Ada", score=nan, password="secret"),
                np.array([[1.5, nan]]),
            ),
            {
                "day": "2026-01-02",
                "tags": ["new"],
                "prices": {"7": "1.10"},
                "wait": 60,
                "customer": {"name": "Ada", "score": None, "password": "**********"},
                "sizes": [[1.5, None]],
            },
        ),
    ],
)
async def test_every_value_is_sent_as_valid_json(node, value, expected):
    room = node.topic("room", history=1)
    await room.publish(value)
    [event] = await take(event_stream(room.subscribe()), 1)
    assert json.loads(data(event), parse_constant=pytest.fail) == expected


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: None, lambda: "\ud800", lambda: next(iter(()))])
async def test_a_message_that_cannot_be_encoded_is_skipped_once(node, caplog, fail):
    def encode(message):
        return fail() if message.value == "bad" else message.value

    room = node.topic("room", history=5)
    for value in ("before", "bad", "after"):
        await room.publish(value)
    events = await take(event_stream(room.subscribe(), encode=encode), 3)
    assert [data(event) for event in events] == ["before", "1", "after"]
    assert events[1].startswith("event: lagged\nid: ")
    assert "'room'" in caplog.text
    again = await take(event_stream(room.subscribe(), last_id(events[1].partition("\n")[2]), encode=encode), 1)
    assert data(again[0]) == "after"


async def test_reconnect_to_an_empty_history_sends_lagged_immediately(node):
    assert await take(event_stream(node.topic("room", history=5).subscribe(), "b:1f/7"), 1) == [
        "event: lagged\ndata: 0\n\n"
    ]


def test_runs_are_kept_apart_and_forgotten_when_no_history_has_them():
    seen = Seen("a:50/1,a:60/2,a:70/3")
    assert not seen.add("a", 0x60, 2)
    seen.forget_old_runs()
    assert seen.add("a", 0x10, 4)
    assert str(seen) == "a:60/2,a:70/3,a:10/4"


async def test_bad_arguments_are_refused_before_the_response_begins(node):
    room = node.topic("room")
    with pytest.raises(UsageError, match="subscribe"):
        event_stream(room)
    for name, value in (("encode", take), ("encode", "json"), ("heartbeat", 0), ("heartbeat", "5"), ("heartbeat", nan)):
        with pytest.raises(UsageError, match=name):
            event_stream(room.subscribe(), **{name: value})


def test_an_id_with_many_long_names_fits_into_a_header():
    seen = Seen()
    for number in range(100):
        seen.add(f"{number:064}", 1 << 62, number)
    assert 5_000 < len(str(seen)) <= 6_000
    assert not seen.add(f"{99:064}", 1 << 62, 99)
