"""Telemetry listeners: call order, detaching, and listeners that fail."""

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

import pytest

from clusterkit import UsageError
from clusterkit.core.kernel.telemetry import CALL_START, CALL_STOP, DEAD_LETTER, EVENTS, LINK_UP, Telemetry

Told = list[tuple[str, str, str]]


def listener(name: str, told: Told) -> Any:
    return lambda event, took, meta: told.append((name, event, meta["peer"]))


def link_up(telemetry: Telemetry, peer: str = "b") -> None:
    telemetry.tell(LINK_UP, {}, {"peer": peer})


def failing(event: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
    raise ZeroDivisionError("in the listener")


def test_listeners_are_called_in_the_order_of_attaching() -> None:
    telemetry, told = Telemetry(), Told()
    for name in ("first", "second", "third"):
        telemetry.attach(LINK_UP, listener(name, told))
    link_up(telemetry)
    assert told == [(name, LINK_UP, "b") for name in ("first", "second", "third")]


def test_listener_does_not_receive_other_events() -> None:
    telemetry, told = Telemetry(), Told()
    telemetry.attach(DEAD_LETTER, listener("it", told))
    link_up(telemetry)
    assert told == []


def test_an_unknown_event_is_refused_and_the_known_ones_are_named() -> None:
    with pytest.raises(UsageError, match=r"clusterkit\.call\.stops") as refused:
        Telemetry().attach("clusterkit.call.stops", print)
    assert all(event in str(refused.value) for event in EVENTS)


@pytest.mark.parametrize("wrong", ["print", None])
def test_non_callable_listener_is_rejected(wrong: Any) -> None:
    with pytest.raises(UsageError, match="a callback must be"):
        Telemetry().attach(LINK_UP, wrong)


async def test_an_async_function_is_awaited_and_detached_when_it_fails(caplog: pytest.LogCaptureFixture) -> None:
    telemetry, told = Telemetry(), asyncio.Queue[str]()

    async def once(event: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        await asyncio.sleep(0)
        told.put_nowait(meta["peer"])
        raise ZeroDivisionError("in the async listener")

    telemetry.attach(LINK_UP, once)
    link_up(telemetry)
    async with asyncio.timeout(30):
        assert await told.get() == "b"
    await telemetry.callbacks.aclose(asyncio.get_running_loop().time() + 5)
    assert not telemetry.wants(LINK_UP)
    assert "in the async listener" in caplog.text


def test_detached_listener_is_not_called_and_detaching_twice_is_harmless() -> None:
    telemetry, told = Telemetry(), Told()
    detach = telemetry.attach(LINK_UP, listener("one", told))
    telemetry.attach(LINK_UP, listener("other", told))
    detach()
    detach()
    link_up(telemetry)
    assert [name for name, *_ in told] == ["other"]


def test_function_attached_twice_is_detached_separately() -> None:
    telemetry, told = Telemetry(), Told()
    fn = listener("it", told)
    detach = telemetry.attach(LINK_UP, fn)
    telemetry.attach(LINK_UP, fn)
    link_up(telemetry)
    detach()
    link_up(telemetry)
    assert len(told) == 3


def test_failing_listener_is_logged_once_and_detached_while_others_still_run(caplog: pytest.LogCaptureFixture) -> None:
    telemetry, told = Telemetry(), Told()
    telemetry.attach(LINK_UP, failing)
    telemetry.attach(LINK_UP, listener("other", told))
    with caplog.at_level(logging.ERROR, "clusterkit.telemetry"):
        for _ in range(3):
            link_up(telemetry)
    assert len(told) == 3
    assert ["failing" in record.message and LINK_UP in record.message for record in caplog.records] == [True]
    assert "in the listener" in caplog.text


def test_failing_listener_is_detached_only_from_the_event_that_failed() -> None:
    telemetry = Telemetry()
    telemetry.attach(LINK_UP, failing)
    telemetry.attach(DEAD_LETTER, failing)
    link_up(telemetry)
    assert (telemetry.wants(LINK_UP), telemetry.wants(DEAD_LETTER)) == (False, True)


def test_system_exit_from_a_listener_propagates() -> None:
    def leaves(event: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        raise SystemExit(3)

    telemetry = Telemetry()
    telemetry.attach(LINK_UP, leaves)
    with pytest.raises(SystemExit):
        link_up(telemetry)


def test_listener_can_detach_itself_and_attach_others_during_an_event() -> None:
    telemetry, told = Telemetry(), Told()

    def once(event: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        detach()
        telemetry.attach(LINK_UP, listener("later", told))

    detach = telemetry.attach(LINK_UP, once)
    link_up(telemetry, "b")
    assert told == []
    link_up(telemetry, "c")
    assert told == [("later", LINK_UP, "c")]


@pytest.mark.parametrize("ends", [(0, 1), (1, 0)])
def test_calls_says_whether_somebody_listens_to_start_or_stop(ends: tuple[int, int]) -> None:
    telemetry = Telemetry()
    assert not telemetry.calls
    telemetry.attach(DEAD_LETTER, print)
    assert not telemetry.calls
    detach = [telemetry.attach(event, print) for event in (CALL_START, CALL_STOP)]
    for end in ends:
        assert telemetry.calls
        detach[end]()
    assert not telemetry.calls


def test_wants_says_whether_somebody_listens_to_an_event() -> None:
    telemetry = Telemetry()
    assert not any(telemetry.wants(event) for event in EVENTS)
    detach = telemetry.attach(LINK_UP, print)
    assert [event for event in EVENTS if telemetry.wants(event)] == [LINK_UP]
    detach()
    assert not telemetry.wants(LINK_UP)


def test_event_without_listeners_is_harmless() -> None:
    link_up(Telemetry())


def test_a_repr_names_what_is_listened_to() -> None:
    telemetry = Telemetry()
    assert repr(telemetry) == "<Telemetry without listeners>"
    telemetry.attach(LINK_UP, print)
    assert repr(telemetry) == f"<Telemetry {LINK_UP}>"
