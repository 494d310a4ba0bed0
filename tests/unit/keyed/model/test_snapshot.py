"""The stored snapshot of a keyed actor, and the scheduling of alarms."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from math import remainder
from random import Random
from typing import Any

import msgpack
import pytest

from clusterkit import ConfigError
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.model.snapshot import (
    JOB_TAG,
    LAST_TIME,
    ActorSnapshot,
    Alarm,
    first_due,
    pack_snapshot,
    unix_time,
    unpack_snapshot,
)
from tests.unit.keyed.releases import Release, record

FORMAT_1 = bytes.fromhex(  # users have this in their stores: it never changes
    "950107c42582a56974656d7381a47065617202a5746f74616cc70e0292a7446563696d616ca4312e313082a56974656d73ce"
    "ecedcf5ca5746f74616cce58fd838d82a3656e6492cb41dad27480000000c0a47469636b92cb41d954fc40000000cb404e00"
    "0000000000"
)
WITH_DETAILS = bytes.fromhex(  # format 1 with a time zone, a nested class, and an alarm that has failed
    "950101c42281a676697369747391c7160292aa73686f702e566973697481a26174d6ff69ac2f6084a6766973697473cedc36"
    "44faa65f7a6f6e65739194b0416d65726963612f4e65775f596f726bcbc0d1940000000000009100a75f73686170657381aa"
    "73686f702e566973697481a26174ce0e23ee0ca85f7265747269657381a46d61696c9202cb41d954fc4000000081a46d6169"
    "6c92cb41d954fc40c00000cb404e000000000000"
)
WITH_FIRED = bytes.fromhex(  # format 1 with a repeating alarm that has fired, and one that has not
    "950102c4018081a65f666972656491a47469636b82a47469636b92cb41d954fc40000000cb404e000000000000a566697273"
    "7492cb41dad27480000000cb404e000000000000"
)


class Cart:
    items: dict[str, int]
    total: Decimal


@pytest.mark.stored
def test_format_1_opens() -> None:
    snapshot, schema, cart = unpack_snapshot(FORMAT_1), Schema(Cart, Cart), Cart()
    schema.restore(cart, snapshot.fields, snapshot.types)
    assert (snapshot.saves, cart.items, cart.total) == (7, {"pear": 2}, Decimal("1.10"))
    assert snapshot.alarms == {"end": Alarm(18e8), "tick": Alarm(17e8, 60.0)}
    assert (first_due(snapshot.alarms), first_due({})) == (17e8, None)
    assert pack_snapshot(snapshot) == FORMAT_1


@pytest.mark.stored
def test_format_1_with_details_opens() -> None:
    snapshot, visit = unpack_snapshot(WITH_DETAILS), record("dataclass", "Visit", at=(datetime, ...))
    [first] = Release(WITH_DETAILS, visits=list[visit]).actor.visits
    assert (first.at.hour, first.at.tzinfo.key) == (9, "America/New_York")
    assert snapshot.alarms == {"mail": Alarm(17e8 + 3, 60.0, 2, 17e8)}
    assert pack_snapshot(snapshot) == WITH_DETAILS


@pytest.mark.stored
def test_format_1_with_a_fired_alarm_opens() -> None:
    snapshot = unpack_snapshot(WITH_FIRED)
    assert (snapshot.types, pack_snapshot(snapshot)) == ({}, WITH_FIRED)
    assert snapshot.alarms == {"tick": Alarm(17e8, 60.0, has_fired=True), "first": Alarm(18e8, 60.0)}


def test_a_corrected_alarm_is_at_most_a_period_away_and_a_slightly_slow_clock_repeats_nothing() -> None:
    rng = Random(1)
    for _ in range(1_000):
        period, ahead = rng.choice([0.1, 10.0, 86_400.0]), rng.choice([0.002, 0.04, 7.0, 1e6]) * rng.uniform(1, 1.2)
        alarm = Alarm(17e8 + ahead + period, period, has_fired=True)
        corrected = alarm.corrected(17e8)
        assert corrected.at <= 17e8 + period
        assert not corrected.is_too_far(17e8)
        if ahead < min(period / 2, 60):
            assert corrected.at == 17e8 + period
        else:
            assert abs(remainder(corrected.at - alarm.at, period)) < 0.001
        assert alarm._replace(has_fired=False).corrected(17e8).at == alarm.at
    retry = Alarm(17e8, 1.0, failures=8, has_fired=True).retried(17e8, 1.0)
    assert retry.corrected(17e8) == retry


def test_alarm_backoff_is_capped_and_does_not_shift_the_schedule() -> None:
    alarm = Alarm(100.0, 1000.0, failures=5000).retried(100.0, 1.0)
    assert (alarm.at, alarm.after(400.0)) == (400.0, Alarm(1100.0, 1000.0))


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


def test_repeating_alarm_keeps_its_schedule_when_the_clock_jumps() -> None:
    following = [Alarm(100.0, 10.0).after(now) for now in (5.0, 100.0, 130.0)]
    assert following == [Alarm(110, 10), Alarm(110, 10), Alarm(140, 10)]
    assert Alarm(100.0).after(100.0) is None


def test_alarm_time_accepts_timedelta_datetime_and_timestamp() -> None:
    ways: list[Any] = [timedelta(minutes=1), datetime.fromtimestamp(18e8, UTC), 1_800_000_000]
    assert {unix_time(when, now=18e8 - 60) for when in ways} == {18e8}


@pytest.mark.parametrize(
    "when",
    [
        60,
        float("inf"),
        float("nan"),
        pytest.param(10**400, id="huge"),
        "tomorrow",
        datetime.fromisoformat("2030-01-01"),
    ],
)
def test_small_number_naive_datetime_or_invalid_alarm_time_is_refused(when: Any) -> None:
    with pytest.raises(ConfigError, match="a timedelta"):
        unix_time(when, 18e8)


WITH_JOB = bytes.fromhex(
    "950101c401808081be636c75737465726b69742e6a6f623a736869702031202f32707659673d3d92cb424d7ff978000000c0"
)


@pytest.mark.stored
def test_a_job_is_due_at_once_but_is_stored_as_an_alarm_that_is_never_due() -> None:
    snapshot = unpack_snapshot(WITH_JOB)
    assert snapshot.alarms == {"clusterkit.job:ship 1": Alarm(0.0, job=b"\xffjob")}
    assert pack_snapshot(snapshot) == WITH_JOB
    [(at, period)] = msgpack.unpackb(WITH_JOB)[4].values()
    assert (datetime.fromtimestamp(at, UTC).year, period) == (9999, None)
    failed = snapshot._replace(alarms={tag: alarm.retried(5.0, 1.0) for tag, alarm in snapshot.alarms.items()})
    assert [(alarm.failures, alarm.job) for alarm in unpack_snapshot(pack_snapshot(failed)).alarms.values()] == [
        (1, b"\xffjob")
    ]


def test_an_alarm_that_a_wrong_clock_has_moved_ahead_wakes_its_actor_now() -> None:
    alarms = [Alarm(9_005.0, 10.0, has_fired=True), Alarm(9_005.0, 10.0), Alarm(9_005.0)]
    assert [alarm.wake_time(100.0) for alarm in alarms] == [100.0, 9_005.0, 9_005.0]


def test_an_alarm_remembers_when_it_was_first_due_through_its_retries_and_a_save() -> None:
    alarm = Alarm(100.0, 60.0).retried(100.0, 1.0).retried(101.0, 1.0)
    assert unpack_snapshot(pack_snapshot(ActorSnapshot(1, b"", {}, {"tick": alarm}))).alarms["tick"].due == 100.0


def test_only_an_alarm_with_both_the_tag_and_the_time_of_a_job_is_a_job() -> None:
    alarms = {"far away": Alarm(LAST_TIME), f"{JOB_TAG} mine": Alarm(100.0)}
    assert unpack_snapshot(pack_snapshot(ActorSnapshot(1, b"", {}, alarms))).alarms == alarms


def test_a_damaged_snapshot_is_not_blamed_on_a_later_release() -> None:
    with pytest.raises(ValueError, match="not the state of an actor"):
        unpack_snapshot(msgpack.packb([1, "damaged"]))


def test_an_alarm_that_does_not_repeat_is_never_corrected() -> None:
    alarm = Alarm(9_005.0).retried(9_005.0, 1.0)
    assert (alarm.is_too_far(100.0), alarm.corrected(100.0)) == (False, alarm)


def test_only_a_repeating_alarm_that_has_run_depends_on_an_earlier_clock():
    alarms = [Alarm(5.0, 1.0), Alarm(5.0, failures=1), Alarm(5.0, 1.0, failures=1), Alarm(5.0, 1.0, has_fired=True)]
    assert [alarm.has_repeated for alarm in alarms] == [False, False, True, True]


@pytest.mark.stored
def test_a_stored_alarm_has_its_lost_runs() -> None:
    packed = (
        b"\x95\x01\x03\xc4\x01\x80\x82\xa8_retries\x81\xa5build\x92\x02\xcb@Y\0\0\0\0\0\0"
        b"\xa5_runs\x81\xa5build\x92\x01\xc3\x81\xa5build\x92\xcb@i\0\0\0\0\0\0\xc0"
    )
    snapshot = ActorSnapshot(3, b"\x80", {}, {"build": Alarm(200.0, None, 2, 100.0, losses=1, is_running=True)})
    assert unpack_snapshot(packed) == snapshot
    assert pack_snapshot(snapshot) == packed
