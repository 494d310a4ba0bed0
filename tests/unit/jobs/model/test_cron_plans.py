"""Intervals, pauses, daylight saving, wrong clocks and proposals."""

from datetime import UTC, datetime

import pytest

from clusterkit.jobs.model import cron
from clusterkit.jobs.model.info import describe_schedule
from clusterkit.jobs.model.records import RUNNING, Declaration, JobRecord, ScheduleRecord, WorkerRecord

MINUTELY = Declaration("f", "* * * * *")
SPRING, AUTUMN = (datetime(2026, *day, 23, 59, tzinfo=UTC).timestamp() for day in ((3, 28), (10, 24)))


def follow(stored, declared, start, end):
    """Return the record and the enqueued occurrences after a clock has run from one time to another."""
    now, runs = start, []
    while now <= end:
        step = cron.plan(stored, declared, 0.0, now, is_busy=False)
        stored, now = step.record or stored, now if step.record else step.wake_at
        runs += [stored.cursor] * step.enqueues
    return stored, runs


@pytest.mark.parametrize(
    ("expression", "start", "times"),
    [
        ("0 */2 * * *", AUTUMN, "00:00 03:00 05:00"),
        ("*/30 2 * * *", AUTUMN, "00:00 00:30 01:00"),  # the third is a day later
        ("0 0-22 * * *", AUTUMN, "00:00 02:00 03:00"),
        ("0 * * * *", AUTUMN, "00:00 01:00 02:00"),
        ("@hourly", AUTUMN, "00:00 01:00 02:00"),
        ("0 0 * * * *", AUTUMN, "00:00 01:00 02:00"),
        ("0 */2 * * *", SPRING, "01:00 02:00 04:00"),
        ("*/20 2 * * *", SPRING, "01:00 00:00 00:20"),
        ("30 * * * *", SPRING, "00:30 01:30 02:30"),
    ],
)
def test_only_an_expression_with_all_hours_follows_elapsed_time(expression, start, times):
    found = [start := cron.following(expression, "Europe/Berlin", start) for _ in range(3)]
    assert " ".join(f"{datetime.fromtimestamp(time, UTC):%H:%M}" for time in found) == times


@pytest.mark.parametrize("hour", ["*/1", "0-23", "0/1", "0-11,12-23", "*/2,1-23/2"])
@pytest.mark.parametrize("minute", ["*/20", "30", "0 30"])
@pytest.mark.parametrize("start", [SPRING, AUTUMN])
def test_every_spelling_of_all_hours_keeps_its_pace_when_the_clocks_change(start, minute, hour):
    found = [start := cron.following(f"{minute} {hour} * * *", "Europe/Berlin", start) for _ in range(12)]
    assert {found[i + 1] - found[i] for i in range(11)} == {1_200 if minute == "*/20" else 3_600}


def test_an_interval_keeps_its_phase_through_downtime():
    declared = Declaration("f", "@every 1m30s", since=7.0)
    stored, runs = follow(None, declared, 7.0, 200.0)
    assert (runs, follow(stored, declared, 1_000.0, 1_100.0)[1]) == ([97.0, 187.0], [997.0, 1_087.0])


def test_a_pause_is_not_made_up_for():
    saved, paused = (Declaration("f", f"* * * * * ({notes})", missed="all") for notes in ("saved", "saved, paused"))
    stored, before = follow(None, saved, 100.0, 130.0)
    stored, during = follow(stored, paused, 130.0, 600.0)
    assert (before, during, follow(stored, saved, 610.0, 700.0)[1]) == ([120.0], [], [660.0])


def test_a_changed_option_or_job_keeps_the_cursor():
    stored = ScheduleRecord("@every 1h", "UTC", "f", 5.0, "id", "token")
    changed = cron.redefine(stored, Declaration("g", "@every 1h (expires 9.0)"), 900.0)
    assert changed == stored._replace(expression="@every 1h (expires 9.0)", job="g")


def test_a_schedule_continues_after_a_fast_clock_was_corrected():
    stored, runs = follow(ScheduleRecord("* * * * *", "UTC", "f", 1_200.0), MINUTELY, 610.0, 1_330.0)
    assert runs == [*range(660, 1_200, 60), 1_260, 1_320]  # 1,200 has run already
    assert stored.job == "f"


def test_a_schedule_repeats_nothing_after_a_slow_clock_was_corrected():
    declared = MINUTELY._replace(missed="all")
    stored, slow = follow(ScheduleRecord("* * * * *", "UTC", "f", 60_000.0), declared, 610.0, 730.0)
    assert (slow, follow(stored, declared, 60_130.0, 60_131.0)[1]) == ([660, 720], [60_060, 60_120])


def test_a_slow_member_leaves_a_schedule_to_a_faster_one():
    stored = ScheduleRecord("* * * * *", "UTC", "f", 60_000.0)
    for now in range(60_001, 60_600, 20):
        stored, runs = follow(stored, MINUTELY, now - 3_600, now - 3_600)
        assert (runs, cron.marks_of(stored).reached) == ([], 0.0)
        stored, _ = follow(stored, MINUTELY, now, now)
    assert stored.cursor == 60_540


def test_the_marks_of_a_wrong_clock_are_stored_after_the_job():
    stored = ScheduleRecord("* * * * *", "UTC", "f\t610.5\t9000.0", 600.0)
    assert (marks := cron.marks_of(stored), marks.text) == (("f", 610.5, 9_000.0), stored.job)
    retry = JobRecord("f", started=9_000.0, due=9_010.0)
    assert cron.is_stranded(retry, stored, 700.0)
    assert not cron.is_stranded(retry._replace(state=RUNNING), stored, 700.0)
    assert not cron.is_stranded(retry._replace(started=650.0), stored, 700.0)
    assert not cron.is_stranded(retry, stored._replace(job="f"), 700.0)


def test_an_approved_proposal_waits_from_its_occurrence():
    plain = cron.propose("s", MINUTELY, 60.0, "t")
    assert (cron.approval(plain), plain.enqueued) == ("t", 60.0)
    assert cron.approved(plain) == JobRecord("f", enqueued=60.0, schedule="s")
    expiring = cron.propose("s", Declaration("f", "@daily (expires 5.0)"), 60.0, "t")
    assert (cron.approval(expiring), expiring.enqueued) == ("t", 60.0)
    assert cron.approved(expiring) == JobRecord("f", enqueued=60.0, schedule="s", expires=65.0, needs="+deadline")


def test_a_stored_proposal_may_be_dated_in_the_far_future():
    proposal = cron.propose("s", Declaration("f", "@daily (expires 5.0)"), 60.0, "t")
    stored = proposal._replace(enqueued=2.0**37, due=60.0)
    assert (cron.approval(stored), cron.approved(stored)) == ("t+", cron.approved(proposal))


def test_the_newest_declaration_is_described_before_a_saved_one():
    old, new = MINUTELY._replace(since=1.0), Declaration("g", "* * * * *", priority=3, since=2.0)
    declared = cron.declared_schedules({"b/1": WorkerRecord({}, {"s": new}), "a/1": WorkerRecord({}, {"s": old})})
    assert declared == {"s": (new, 1.0, ["b/1", "a/1"])}
    stored = ScheduleRecord("* * * * *", "UTC", "g", 0.0)
    info = describe_schedule("s", stored, MINUTELY, declared["s"])
    assert (info.job, info.priority, info.members, info.saved, info.next_at.minute) == ("g", 3, ["a", "b"], True, 1)
    assert describe_schedule("s", stored, None, None).next_at is None
    assert describe_schedule("s", stored._replace(timezone="Mars/Base"), MINUTELY, None).next_at is None


def test_a_run_in_a_former_queue_is_left_over_unless_a_worker_takes_from_it():
    declared = Declaration("f", "@daily (+queue=old +soft)")
    run, moved = cron.approved(cron.propose("s", declared, 60.0, "t")), Declaration("f", "@daily (+queue=new)")
    assert (run.needs, run.enqueued, cron.is_leftover(run, declared, [])) == ("+queue=old +soft", 60.0, False)
    for queue, expected in (("new", True), ("old", False)):
        assert cron.is_leftover(run, moved, [WorkerRecord({"f": "v1"}, {}, {"f": frozenset({queue})})]) == expected
