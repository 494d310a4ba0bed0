"""What the store has for a key, and the times of alarms."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgpack
import pytest

from clusterkit import ConfigError
from clusterkit.keyed.schema import Schema
from clusterkit.keyed.snapshot import Alarm, first_due, pack_snapshot, unix_time, unpack_snapshot

FORMAT_1 = bytes.fromhex(  # users have this in their stores: it never changes
    "950107c42582a56974656d7381a47065617202a5746f74616cc70e0292a7446563696d616ca4312e313082a56974656d73ce"
    "ecedcf5ca5746f74616cce58fd838d82a3656e6492cb41dad27480000000c0a47469636b92cb41d954fc40000000cb404e00"
    "0000000000"
)


class Cart:
    items: dict[str, int]
    total: Decimal


def test_format_1_opens() -> None:
    snapshot, schema, cart = unpack_snapshot(FORMAT_1), Schema(Cart, Cart), Cart()
    schema.restore(cart, snapshot.fields, snapshot.types)
    assert (snapshot.saves, cart.items, cart.total) == (7, {"pear": 2}, Decimal("1.10"))
    assert snapshot.alarms == {"end": Alarm(18e8), "tick": Alarm(17e8, 60.0)}
    assert (first_due(snapshot.alarms), first_due({})) == (17e8, None)
    assert pack_snapshot(snapshot) == FORMAT_1


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (msgpack.packb([2, "more"]), "a later release"),
        (msgpack.packb([1, 1, b"", {}, {"tick": "soon"}]), "invalid alarm"),
        ({"pear": 2}, "not the state of an actor"),
        (FORMAT_1[:-1], "incomplete"),
    ],
)
def test_other_values_are_refused(value: Any, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        unpack_snapshot(value)


def test_a_repeating_alarm_keeps_its_rhythm_whatever_the_clock_does() -> None:
    assert [Alarm(100.0, 10.0).after(now) for now in (5.0, 100.0, 130.0)] == [(110, 10), (110, 10), (140, 10)]
    assert Alarm(100.0).after(100.0) is None


def test_the_ways_to_say_when() -> None:
    ways: list[Any] = [timedelta(minutes=1), datetime.fromtimestamp(18e8, UTC), 1_800_000_000]
    assert {unix_time(when, now=18e8 - 60) for when in ways} == {18e8}


@pytest.mark.parametrize("when", [60, float("inf"), "tomorrow", datetime.fromisoformat("2030-01-01")])
def test_a_delay_or_a_local_time_is_refused(when: Any) -> None:
    with pytest.raises(ConfigError, match="a timedelta"):
        unix_time(when, 18e8)
