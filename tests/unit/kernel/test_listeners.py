"""Listeners get each event once and in order; a slow reader learns how many events it missed."""

import asyncio
import logging
from typing import Any

import pytest

from clusterkit.base.event_queue import LatestEvents
from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import Lagged, Member, MemberDown, MemberJoined, MemberUp
from clusterkit.core.kernel.listeners import EventStream, Listeners
from clusterkit.errors import UsageError

MEMBER = Member(NodeId("a", "127.0.0.1", 7022, 5))
UP, DOWN, JOINED = MemberUp(MEMBER), MemberDown(MEMBER), MemberJoined(MEMBER)


def new_listeners() -> Listeners[Any]:
    return Listeners((MemberUp, MemberDown, MemberJoined), logging.getLogger("clusterkit.tests"))


async def rest_of(stream: EventStream[Any]) -> list[Any]:
    """Read a finite stream to its end."""
    async with asyncio.timeout(30):
        return [event async for event in stream]


async def test_callbacks_get_their_event_type_and_streams_get_all_events_in_order() -> None:
    listeners, heard = new_listeners(), list[MemberUp]()
    listeners.on(MemberUp, heard.append)
    one, two = listeners.stream(LatestEvents(10)), listeners.stream(LatestEvents(10))
    for event in (JOINED, UP, DOWN):
        listeners.notify(event)
    listeners.close()
    assert heard == [UP]
    assert await rest_of(one) == await rest_of(two) == [JOINED, UP, DOWN]


async def test_slow_reader_gets_a_lagged_event_before_the_remaining_events() -> None:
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


async def test_stream_waits_for_the_next_event() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(2))
    waiting = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    assert not waiting.done()
    listeners.notify(UP)
    async with asyncio.timeout(30):
        assert await waiting == UP


async def test_closed_stream_gets_no_events_and_can_be_closed_twice() -> None:
    listeners = new_listeners()
    stream = listeners.stream(LatestEvents(2))
    listeners.notify(UP)
    await stream.aclose()
    await stream.aclose()
    assert not listeners.wants(MemberUp)
    listeners.notify(DOWN)
    assert await rest_of(stream) == []


async def test_stream_opened_after_close_is_empty() -> None:
    listeners = new_listeners()
    listeners.close()
    assert await rest_of(listeners.stream(LatestEvents(2))) == []


def test_callback_can_unsubscribe_itself_and_unsubscribing_twice_is_harmless() -> None:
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


def test_failing_callback_is_logged_and_other_callbacks_still_run(caplog: pytest.LogCaptureFixture) -> None:
    listeners, heard = new_listeners(), list[MemberUp]()

    def fail(_: MemberUp) -> None:
        raise RuntimeError("a bug of the user's")

    listeners.on(MemberUp, fail)
    listeners.on(MemberUp, heard.append)
    with caplog.at_level(logging.ERROR, "clusterkit.tests"):
        listeners.notify(UP)
    assert heard == [UP]
    assert "a listener to MemberUp failed" in caplog.text


def test_listening_to_an_unknown_event_type_is_rejected() -> None:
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
