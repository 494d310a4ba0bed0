"""Which occurrences a schedule misses, and how they are counted."""

import pytest

from clusterkit.jobs.model.cron import MAX_COUNTED, Turn, count_missed, plan
from clusterkit.jobs.model.records import Declaration, ScheduleRecord


def step_at(now, expression, missed, turn, *, is_busy=False, since=0.0):
    stored = ScheduleRecord(expression, "UTC", "note", 0.0)
    step = plan(stored, Declaration("note", expression, missed=missed), since, now, is_busy=is_busy, turn=turn)
    return step.record.cursor, step.enqueues, count_missed(stored, step)


@pytest.mark.parametrize("expression", ["*/10 * * * *", "@every 10m"])
def test_only_downtime_and_overlap_are_missed(expression):
    assert step_at(1_900, expression, "skip", Turn()) == (1_800, False, 3)
    assert step_at(1_900, expression, "once", Turn()) == (1_800, True, 2)
    assert step_at(1_900, expression, "all", Turn()) == (600, True, 0)
    assert step_at(1_900, expression, "skip", Turn(busy_since=660)) == (600, True, 0)
    assert step_at(1_900, expression, "skip", Turn(busy_since=661)) == (600, False, 1)
    assert step_at(1_900, expression, "once", Turn(busy_since=1_300)) == (1_200, True, 1)
    assert step_at(1_900, expression, "once", Turn(busy_since=1), since=1_300) == (1_200, True, 1)
    assert step_at(1_900, expression, "skip", Turn(busy_since=1), is_busy=True) == (1_800, False, 3)
    assert step_at(900, expression, "skip", Turn(up_since=1)) == (600, True, 0)


def test_a_long_downtime_is_counted_quickly():
    assert step_at(1e9, "* * * * * *", "once", Turn())[2] == MAX_COUNTED
    assert step_at(1e9, "@every 1s", "once", Turn())[2] == 1e9 - 1


@pytest.mark.parametrize(
    "stored",
    [None, ScheduleRecord("@daily", "UTC", "note", 0.0), ScheduleRecord("@hourly", "UTC", "note\t0.0\t9000.0", 0.0)],
)
def test_a_new_timing_or_a_corrected_clock_misses_nothing(stored):
    step = plan(stored, Declaration("note", "@hourly"), 0.0, 1e6, is_busy=False)
    assert (step.record is not None, count_missed(stored, step)) == (True, 0)
