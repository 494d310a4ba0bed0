"""Listeners get each event once and in order; a slow reader learns how many events it missed."""

import asyncio
import logging
from typing import Any

import pytest

from clusterkit.core.event_queue import LatestEvents
from clusterkit.core.identity import NodeId
from clusterkit.errors import UsageError
from clusterkit.gossip.members import Lagged, Member, MemberDown, MemberJoined, MemberUp
from clusterkit.kernel.listeners import EventStream, Listeners

MEMBER = Member(NodeId("a", "127.0.0.1", 7022, 5))
UP, DOWN, JOINED = MemberUp(MEMBER), MemberDown(MEMBER), MemberJoined(MEMBER)


def new_listeners() -> Listeners[Any]:
    return Listeners((MemberUp, MemberDown, MemberJoined), logging.getLogger("clusterkit.tests"))


async def rest_of(stream: EventStream[Any]) -> list[Any]:
    """All that is in a stream that ends."""
    async with asyncio.timeout(30):
        return [event async for event in stream]


async def test_callbacks_hear_their_type_and_streams_hear_all_in_order() -> None:
    listeners, heard = new_listeners(), list[MemberUp]()
    listeners.on(MemberUp, heard.append)
    one, two = listeners.stream(LatestEvents(10)), listeners.stream(LatestEvents(10))
    for event in (JOINED, UP, DOWN):
        listeners.notify(event)
    listeners.close()
    assert heard == [UP]
    assert await rest_of(one) == await rest_of(two) == [JOINED, UP, DOWN]


async def test_who_reads_too_slowly_is_told_how_much_it_missed_before_the_rest() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(2))
    for _ in range(3):
        listeners.notify(UP)
    listeners.notify(DOWN)
    assert await anext(stream) == Lagged(2)
    assert await anext(stream) == UP
    listeners.notify(JOINED)
    listeners.close()
    assert await rest_of(stream) == [DOWN, JOINED]


async def test_a_stream_waits_for_what_comes_next() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(2))
    waiting = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    assert not waiting.done()
    listeners.notify(UP)
    async with asyncio.timeout(30):
        assert await waiting == UP


async def test_a_stream_that_is_closed_hears_nothing_more_and_may_be_closed_twice() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(2))
    listeners.notify(UP)
    await stream.aclose()
    await stream.aclose()
    assert not listeners.wants(MemberUp)
    listeners.notify(DOWN)
    assert await rest_of(stream) == []


async def test_a_stream_of_a_ring_that_is_closed_has_ended() -> None:
    listeners = new_listeners()
    listeners.close()
    assert await rest_of(listeners.stream(LatestEvents(2))) == []


def test_a_callback_is_ended_once_and_by_itself_if_it_likes() -> None:
    listeners, heard = new_listeners(), list[MemberUp]()

    def hear(event: MemberUp) -> None:
        heard.append(event)
        end()

    end = listeners.on(MemberUp, hear)
    assert listeners.wants(MemberUp)
    listeners.notify(UP)
    listeners.notify(UP)
    end()
    assert heard == [UP]
    assert not listeners.wants(MemberUp)


def test_a_callback_that_fails_is_logged_and_the_others_hear(caplog: pytest.LogCaptureFixture) -> None:
    listeners, heard = new_listeners(), list[MemberUp]()

    def fail(_: MemberUp) -> None:
        raise RuntimeError("a bug of the user's")

    listeners.on(MemberUp, fail)
    listeners.on(MemberUp, heard.append)
    with caplog.at_level(logging.ERROR, "clusterkit.tests"):
        listeners.notify(UP)
    assert heard == [UP]
    assert "a listener to MemberUp failed" in caplog.text


def test_what_the_ring_does_not_tell_of_cannot_be_listened_to() -> None:
    with pytest.raises(UsageError, match="MemberJoined"):
        new_listeners().on(int, print)


async def test_a_stream_may_leave_out_events() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(10), lambda event: event is not UP)
    listeners.notify(JOINED, UP, DOWN)
    listeners.close()
    assert await rest_of(stream) == [JOINED, DOWN]


def test_an_event_that_a_callback_causes_comes_after_the_current_one() -> None:
    listeners, heard = new_listeners(), list[str]()

    def restart(event: MemberUp) -> None:
        heard.append("first up")
        listeners.notify(DOWN)

    listeners.on(MemberUp, restart)
    listeners.on(MemberDown, lambda _: heard.append("down"))
    listeners.on(MemberUp, lambda _: heard.append("second up"))
    listeners.notify(UP)
    assert heard == ["first up", "second up", "down"]


async def test_a_listener_added_by_a_callback_gets_no_event_of_the_same_notification() -> None:
    listeners, late, streams = new_listeners(), list[MemberDown](), list[EventStream[Any]]()

    def add(event: MemberUp) -> None:
        listeners.on(MemberDown, late.append)
        streams.append(listeners.stream(LatestEvents(10)))

    listeners.on(MemberUp, add)
    listeners.notify(UP, DOWN)
    assert late == []
    listeners.notify(DOWN)
    assert late == [DOWN]
    listeners.close()
    assert await rest_of(streams[0]) == [DOWN]


def test_a_removed_callback_is_not_called_again() -> None:
    listeners, heard = new_listeners(), list[MemberUp]()
    listeners.on(MemberUp, lambda _: stop())
    stop = listeners.on(MemberUp, heard.append)
    listeners.notify(UP)
    assert heard == []
