"""The streams that clients poll: when a reply is sent, how much it holds, and when a stream ends."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from clusterkit.errors import MailboxFull, NodeDown
from clusterkit.node.admin.polling import Items, PolledStreams, StreamItem
from clusterkit.runtime import now

pytestmark = pytest.mark.simulation


@pytest.fixture
async def streams() -> AsyncIterator[PolledStreams]:
    streams = PolledStreams("stream", "streams", MailboxFull, room=3)
    yield streams
    await streams.aclose()


async def one_a_second(count: int, *, can_wait: bool = False) -> Items:
    yield None
    for number in range(count):
        await asyncio.sleep(1.0)
        yield StreamItem(number, 1, can_wait)


async def test_an_item_is_sent_as_soon_as_it_arrives(streams: PolledStreams) -> None:
    number = await streams.open(one_a_second(9))
    assert [await streams.read(number, 60.0) for _ in range(2)] == [[0], [1]]


async def test_items_that_can_wait_are_batched_until_the_reply_is_full_or_times_out(streams: PolledStreams) -> None:
    number, start = await streams.open(one_a_second(9, can_wait=True)), now()
    assert await streams.read(number, 60.0) == [0, 1, 2]
    assert now() - start == pytest.approx(4.0)
    assert await streams.read(number, 1.5) == [3, 4]


async def test_the_last_items_are_sent_before_the_end_is_reported(streams: PolledStreams) -> None:
    number = await streams.open(one_a_second(4))
    await asyncio.sleep(5.0)
    assert [await streams.read(number, 1.0) for _ in range(2)] == [[0, 1, 2], [3]]
    with pytest.raises(NodeDown):
        await streams.read(number, 1.0)


async def test_a_stream_that_nobody_polls_closes_its_source(streams: PolledStreams) -> None:
    number = await streams.open(source := one_a_second(99))
    await streams.read(number, 1.0)
    await asyncio.sleep(9.0)
    assert number in streams
    await asyncio.sleep(2.0)
    assert number not in streams
    assert await anext(source, "closed") == "closed"
