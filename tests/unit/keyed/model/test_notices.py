"""The index of alarms by time: its stored format, and its rules."""

from random import Random

import msgpack
import pytest

from clusterkit.services.keyed.model.notices import (
    HORIZON,
    LONGEST_WRITE,
    NO_NOTICES,
    RECORDED,
    AlarmNotice,
    Coverage,
    NoticePlan,
    notice_name,
    notice_time,
    plan_notices,
)
from clusterkit.services.keyed.model.snapshot import LAST_TIME, ActorSnapshot, Alarm, pack_snapshot, unpack_snapshot

NAME_1 = "at/001800000000/fdee430d40bd57deeac186cd9790033d"
NOTICE_1 = b"\x94\x01\xa3ada\xa217\xcbA\xd9T\xfc@\x00\x00\x00"
COVERAGE_1 = b"\x96\x01\xc4\x03era\xc4\x05round\x91\xb2clusterkit.store/7\xcbA\xd9T\xfc@\x00\x00\x00\xa3bob"
SNAPSHOT_1 = b"\x95\x01\x03\xc4\x01\x80\x81\xa7_notice\xcekI\xd2\x00\x81\xa5renew\x92\xcbA\xda\xd2t\x80\x00\x00\x00\xc0"


def at(*times):
    return {f"alarm {time}": Alarm(float(time)) for time in times}


@pytest.mark.stored
def test_format_1_is_read_and_written():
    notice = AlarmNotice("ada", 1_800_000_000, "17", 1.7e9)
    assert AlarmNotice.unpack(NAME_1, msgpack.unpackb(NOTICE_1)) == notice
    assert (notice.name, msgpack.packb(notice.pack())) == (NAME_1, NOTICE_1)
    coverage = Coverage(b"era", b"round", frozenset({"clusterkit.store/7"}), 1.7e9, "bob")
    assert (Coverage.unpack(msgpack.unpackb(COVERAGE_1)), msgpack.packb(coverage.pack())) == (coverage, COVERAGE_1)
    snapshot = ActorSnapshot(3, b"\x80", {RECORDED: 1_800_000_000}, {"renew": Alarm(1.8e9)})
    assert (unpack_snapshot(SNAPSHOT_1), pack_snapshot(snapshot)) == (snapshot, SNAPSHOT_1)


@pytest.mark.parametrize("value", [None, "text", [2, "ada", None, 0.0], [1, "ada"]])
def test_other_values_are_neither_notices_nor_a_coverage(value):
    assert (AlarmNotice.unpack(NAME_1, value), Coverage.unpack(value)) == (None, None)
    assert AlarmNotice.unpack("at/soon/ada", [1, "ada", None, 0.0]) is None


def test_names_are_in_the_order_of_time_and_fit_any_key():
    times = [notice_time({"a": Alarm(time)}) for time in (-5.0, 9.9, 10.0, 1.8e9, 1e300)]
    names = [notice_name("\N{SNOWMAN}/" * 256, time) for time in times]
    assert (times[0], times[1], times[-1]) == (0, 9, LAST_TIME)
    assert names == sorted(names)
    assert {len(name) for name in names} == {len(NAME_1)}


@pytest.mark.parametrize(
    ("former", "recorded", "alarms", "plan"),
    [
        pytest.param(at(), None, at(), NO_NOTICES, id="no alarms"),
        pytest.param(at(), None, at(50), NoticePlan(50, set(), 50), id="the first"),
        pytest.param(at(50), 40, at(50), NoticePlan(None, set(), 40), id="unchanged"),
        pytest.param(at(50), 40, at(90), NoticePlan(None, set(), 40), id="postponed"),
        pytest.param(at(50), 40, at(45), NoticePlan(45, {40, 50}, 45), id="brought forward"),
        pytest.param(at(50), 50, at(10, 50), NoticePlan(10, set(), 10), id="an earlier one is added"),
        pytest.param(at(50), 40, at(), NoticePlan(None, {40, 50}, None), id="cancelled"),
        pytest.param(at(50), None, at(90), NoticePlan(90, {50}, 90), id="saved without a notice"),
    ],
)
def test_a_notice_is_written_only_if_an_alarm_would_otherwise_be_late(former, recorded, alarms, plan):
    assert plan_notices(former, recorded, alarms, now=-HORIZON) == plan


def test_a_near_notice_is_moved_by_the_write_that_makes_its_alarm_distant():
    assert plan_notices(at(50), 40, at(900), now=0.0) == NoticePlan(900, {40, 50}, 900)
    assert plan_notices(at(50), 40, at(90), now=0.0) == NoticePlan(None, set(), 40)


@pytest.mark.parametrize("seed", range(20))
def test_a_notice_is_never_too_late_wherever_a_write_stops(seed):
    random, notices, saved, recorded = Random(seed), set(), {}, None
    for _ in range(300):
        alarms = at(*random.sample(range(12), random.randrange(3)))
        plan, steps = plan_notices(saved, recorded, alarms, random.randrange(12) - HORIZON), random.choice([1, 2, 3, 3])
        notices |= {plan.add} - {None}
        if steps >= 2:
            saved, recorded = alarms, plan.recorded
        if steps == 3:
            notices -= plan.remove
        if random.random() < 0.3:  # the owner moves them
            notices = {notice_time(saved)} - {None}
        assert not saved or min(notices) <= notice_time(saved)


def test_a_notice_is_pending_until_its_write_has_happened_or_cannot_happen():
    announced, moved = AlarmNotice("ada", 5, "v1", 1_000.0), AlarmNotice("ada", 5, None, 1_000.0)
    assert [announced.is_pending(version, 1_001.0) for version in ("v1", "v2")] == [True, False]
    assert [moved.is_pending(version, 1_001.0) for version in ("v1", "v2")] == [True, True]
    assert not any(moved.is_pending("v1", 1_000.0 + shift) for shift in (LONGEST_WRITE, -LONGEST_WRITE))


def test_only_checks_of_the_same_round_add_up():
    stored = Coverage(b"era", b"1", frozenset("a"), 9.0)
    assert stored.merged(Coverage(b"era", b"1", frozenset("b"), 5.0, "k")) == (b"era", b"1", {"a", "b"}, 9.0, "k")
    assert stored.merged(Coverage(b"era", b"0", frozenset("b"))) == stored
