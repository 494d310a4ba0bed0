import sys
from datetime import UTC, date, datetime, timedelta
from math import inf
from unittest.mock import MagicMock
from zoneinfo import ZoneInfo

import pytest

from clusterkit import ConfigError
from clusterkit.jobs.model import cron
from clusterkit.jobs.model.records import RUNNING, Declaration, JobRecord, ScheduleRecord, WorkerRecord


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"])
@pytest.mark.parametrize("expression", ["15 2 * * *", "0 45 1 * * *"])
def test_a_daily_job_runs_once_on_each_day_of_a_year(zone, expression):
    start = datetime(2026, 1, 1, tzinfo=ZoneInfo(zone)).timestamp()
    declared, stored, now, days = Declaration("f", expression, zone, since=start), None, start, []
    while now < start + 365 * 86_400:
        step = cron.plan(stored, declared, start, now, is_busy=False)
        stored, now = step.record or stored, now if step.record else min(step.wake_at, now + 40_000)
        if step.enqueues:
            days.append(datetime.fromtimestamp(now, ZoneInfo(zone)).date())
    assert days == [date(2026, 1, 1) + timedelta(number) for number in range(365)]


def test_repeated_dst_hour_runs_a_daily_job_once_and_an_hourly_job_twice():
    second = datetime(2026, 10, 25, 1, 10, tzinfo=UTC).timestamp()  # 02:10 in Berlin for the second time
    assert cron.following("30 2 * * *", "Europe/Berlin", second) == second + 86_400 + 1_200
    assert cron.following("30 * * * *", "Europe/Berlin", second) == second + 1_200


@pytest.mark.parametrize(
    ("missed", "now", "is_busy", "expected"),
    [
        ("once", 36_100.0, False, (36_000.0, True)),
        ("all", 36_100.0, False, (3_600.0, True)),
        ("skip", 36_100.0, False, (36_000.0, False)),
        ("skip", 36_001.0, False, (36_000.0, True)),
        ("skip", 36_001.0, True, (36_000.0, False)),
        ("once", 36_001.0, True, (None, False)),
    ],
)
def test_missed_occurrences_follow_the_missed_policy(missed, now, is_busy, expected):
    stored = ScheduleRecord("@hourly", "UTC", "f", 0.0)
    step = cron.plan(stored, Declaration("f", "@hourly", missed=missed), 0.0, now, is_busy=is_busy)
    assert (step.record and step.record.cursor, step.enqueues) == expected


def test_a_changed_expression_counts_from_now():
    step = cron.plan(ScheduleRecord("@daily", "UTC", "f", 0.0), Declaration("f", "@hourly"), 0.0, 9e4, is_busy=False)
    assert (step.record.cursor, step.enqueues) == (9e4, False)
    assert cron.occurrence_id("f", 0.0) == "f@1970-01-01T00:00:00Z"


def test_errors_name_their_cause(monkeypatch):
    for expression, zone, named in (("61 * * * *", "UTC", "61"), ("@daily", "Mars/Base", "Mars")):
        with pytest.raises(ConfigError, match=named):
            cron.following(expression, zone, 0.0)
    monkeypatch.setattr("cronsim.CronSim", lambda *_: MagicMock(hours={1}))
    assert cron.following("1 1 1 1 *", "UTC", 0.0) == inf
    monkeypatch.setitem(sys.modules, "cronsim", None)
    with pytest.raises(ConfigError, match="cronsim"):
        cron.following("2 1 1 1 *", "UTC", 0.0)


def test_latest_finds_the_last_of_unevenly_spaced_occurrences():
    assert cron.latest("0,1,2 0 * * *", "UTC", 0.0, 80_000.0) == 120.0


@pytest.mark.parametrize(
    ("typed", "name"),
    [("utc", "UTC"), ("\tEUROPE/berlin ", "Europe/Berlin"), ("etc/gmt+5", "Etc/GMT+5"), (" Mars/Base", "Mars/Base")],
)
def test_a_time_zone_ignores_case_and_spaces(typed, name):
    assert cron.zone_name(typed) == name


@pytest.mark.parametrize(
    ("run", "running", "expected"),
    [
        (JobRecord("old"), {"new": "v2"}, True),
        (JobRecord("old"), {"old": "v1"}, False),
        (JobRecord("old", RUNNING), {}, False),
        (JobRecord("new"), {}, False),
        (JobRecord("new", args=b"old"), {"new": "v2"}, False),
        (JobRecord("new", args=b"old", avoid="v1 v2"), {"new": "v2"}, True),
    ],
)
def test_a_leftover_run_is_from_an_earlier_declaration_and_has_no_worker(run, running, expected):
    assert cron.is_leftover(run, Declaration("new", "@daily"), [WorkerRecord(running, {})]) == expected
