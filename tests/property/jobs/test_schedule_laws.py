"""The plans of schedules, compared with a clock that is read every minute, and under clocks that jump."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random
from zoneinfo import ZoneInfo

import pytest

from clusterkit.jobs.model import cron
from clusterkit.jobs.model.records import Declaration
from tests.support.plants import failed_assertion

CHANGES = [
    ("Europe/Berlin", (3, 29)),
    ("Europe/Berlin", (10, 25)),
    ("America/New_York", (11, 1)),
    ("America/Havana", (3, 8)),  # at midnight
    ("Australia/Lord_Howe", (10, 4)),  # by half an hour
    ("Australia/Lord_Howe", (4, 5)),
]
MINUTES = {"0": [0], "15,45": [15, 45], "*/20": [0, 20, 40]}
HOURS = {"*": range(24), "*/2": range(0, 24, 2), "0-23": range(24), "2": [2], "0,1": [0, 1]}


def read_the_clock(zone, start, end, minutes, hours, *, is_elapsed):
    """Yield each minute at which the local clock shows a chosen time, or has passed one, for the first time."""
    minute, furthest = timedelta(minutes=1), datetime.fromtimestamp(start, zone).replace(tzinfo=None)
    for time in range(start + 60, end, 60):
        shown = datetime.fromtimestamp(time, zone).replace(tzinfo=None)
        passed = [shown] if is_elapsed else [shown - n * minute for n in range((shown - furthest) // minute)]
        furthest = max(furthest, shown)
        if any(local.minute in minutes and local.hour in hours for local in passed):
            yield time


@pytest.mark.parametrize(("zone", "day"), CHANGES)
def test_occurrences_follow_the_daylight_saving_rule(zone, day):
    start = int(datetime(2026, *day, tzinfo=UTC).timestamp()) - 15 * 3_600
    for minute, hour in ((minute, hour) for minute in MINUTES for hour in HOURS):
        clock = read_the_clock(
            ZoneInfo(zone), start, start + 86_400, MINUTES[minute], HOURS[hour], is_elapsed=len(HOURS[hour]) == 24
        )
        for earlier, later in pairwise([start, *clock]):
            for after in (earlier, (earlier + later) / 2, later - 1):
                assert cron.following(f"{minute} {hour} * * *", zone, after) == later, (minute, hour, after)


@pytest.mark.law
@pytest.mark.parametrize("seed", range(60))
def test_a_schedule_recovers_from_any_clock_and_repeats_no_occurrence(seed):
    random = Random(seed)
    expression, period = random.choice([("* * * * *", 60), ("*/5 * * * *", 300), ("@every 1m37s", 97)])
    declared = Declaration("f", expression, missed=random.choice(["once", "skip"]), since=1e9)
    stored, time, ids = None, 1e9, []
    for skew in [random.choice([-1, 1]) * random.choice([30, 500, 3e4, 1e8]) for _ in range(3)] + [0]:
        began, runs = time, []
        while time < began + 8 * period:
            step = cron.plan(stored, declared, 1e9, time + skew, is_busy=False)
            if step.record is None:
                assert step.wake_at > time + skew, "it would spin"
                time = step.wake_at - skew + 0.001
                continue
            assert step.record != stored, "it would write without end"
            stored = step.record
            if step.enqueues:
                assert stored.cursor <= time + skew
                runs.append(time)
                ids.append(cron.occurrence_id("f", stored.cursor, is_repeated=bool(cron.marks_of(stored).reached)))
        gaps = [later - earlier for earlier, later in pairwise([began, *runs, time])]
        assert max(gaps) <= 2 * period + cron.LATE + 1, "it stood still"
        assert len(runs) <= 10, "it ran in a burst"
    assert all(earlier != later for earlier, later in pairwise(ids))
    usual = [job_id for job_id in ids if not job_id.endswith("+")]
    assert usual == sorted(set(usual))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    def plan_no_run(*arguments, plan=cron.plan, **options):
        return plan(*arguments, **options)._replace(enqueues=False)

    plants.setattr(cron, "plan", plan_no_run)
    law = test_a_schedule_recovers_from_any_clock_and_repeats_no_occurrence
    plants.find("it stood still", lambda seed: failed_assertion(law, seed), [0])
