"""How records are described to programs and operators."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest
from msgpack import packb

from clusterkit.jobs.model.cron import declared_schedules
from clusterkit.jobs.model.cron_rules import Rule
from clusterkit.jobs.model.history import NEVER
from clusterkit.jobs.model.info import (
    JobCounts,
    JobGroupCount,
    JobInfo,
    JobProgress,
    ScheduleInfo,
    count_jobs,
    describe_job,
    describe_schedule,
)
from clusterkit.jobs.model.records import QUEUE, Declaration, JobRecord, ScheduleRecord, WorkerRecord


def at(seconds):
    return datetime.fromtimestamp(seconds, UTC)


def describe(**fields):
    return describe_job("id", JobRecord("f", **{"enqueued": 1.0, **fields}), 5.0)


def test_what_a_new_job_lacks_is_none():
    assert describe() == JobInfo("id", "f", "waiting", [], {}, 0, 0, None, None, at(1), *[None] * 7)
    assert not describe().is_finished


def test_a_finished_job_has_plain_values_and_the_time_of_its_creation():
    values = {"args": packb([1]), "kwargs": packb({"to": "x"}), "result": packb("sent")}
    info = describe(state="done", token="shop/7/1", created=2.0, started=3.0, finished=4.0, parent="p", **values)
    assert (info.args, info.kwargs, info.result) == ([1], {"to": "x"}, "sent")
    assert (info.enqueued_at, info.started_at, info.finished_at) == (at(2), at(3), at(4))
    assert (info.worker, info.parent, info.is_finished) == ("shop", "p", True)


def test_a_job_with_unreadable_values_is_still_described():
    assert describe(args=b"\xc1", kwargs=b"\xc1", result=b"\xc1") == describe()


def test_progress_may_lack_a_total():
    assert describe(progress=2.0).progress == JobProgress(2.0)
    assert describe(total=4.0, message="reading").progress == JobProgress(0.0, 4.0, "reading")


@pytest.mark.parametrize(
    ("due", "state", "due_at"), [(5.0, "waiting", at(5)), (6.0, "scheduled", at(6)), (NEVER, "scheduled", None)]
)
def test_a_job_is_scheduled_until_it_is_due(due, state, due_at):
    assert (describe(due=due).state, describe(due=due).due_at) == (state, due_at)


@pytest.mark.parametrize(
    ("fields", "reason", "awaited"),
    [
        (
            {"due": 9.0, "waits_at": "wait go on\nsleep z"},
            "a value for 'go on' or the end of the sleep 'z'",
            ("go on",),
        ),
        ({"due": 9.0, "waits_at": "call a\nmap b"}, "its children", ()),
        ({"due": 9.0, "waits_for": "child"}, "its children", ()),
        ({"due": 4.0, "waits_at": "wait go", "waits_for": "child"}, None, ()),
        ({"avoid": "v1"}, "a worker that its arguments fit", ()),
        ({"avoid": "v1", "state": "failed"}, None, ()),
    ],
)
def test_a_waiting_job_says_what_it_waits_for(fields, reason, awaited):
    info = describe(**fields)
    assert (info.waiting_for, info.awaited_values) == (reason, awaited)


def test_each_name_with_jobs_or_workers_or_a_pause_is_counted():
    workers = {"b/1": WorkerRecord({"f": "v1", "idle": "v1"}, {}), "a/1": WorkerRecord({"f": "v2"}, {})}
    tally = [
        JobGroupCount("waiting", "f", "v1", 2, 3.0, "newer"),
        JobGroupCount("waiting", "f", "v1 v2", 4, 1.0, "oldest"),
        JobGroupCount("scheduled", "f", "v1 v2", 1),
        JobGroupCount("done", "f", "", 7),
        JobGroupCount("waiting", "orphan", "v1", 1, 6.0, "ahead"),
        JobGroupCount("proposed", "hidden", "", 1),
    ]
    empty = JobCounts("", 0, 0, 0, 0, 0, 0, [], None, 0.0)
    assert count_jobs(tally, workers, ["held"], 5.0) == [
        JobCounts("f", 1, 6, 0, 7, 0, 0, ["a", "b"], "oldest", 4.0, unfit=4),
        replace(empty, name="held", paused=True),
        replace(empty, name="idle", workers=["b"]),
        replace(empty, name="orphan", waiting=1, oldest_id="ahead"),
    ]


def test_a_schedule_has_a_next_time_if_a_member_declares_it_and_its_zone_is_known():
    record = ScheduleRecord("0 * * * *", "UTC", "f", 10.0, "last")
    workers = {"a/1": WorkerRecord({}, {"s": Declaration("f", "0 * * * *")}), "b/1": WorkerRecord({}, {})}
    info = describe_schedule("s", record, None, declared := declared_schedules(workers)["s"])
    assert info == ScheduleInfo("s", "f", "0 * * * *", "UTC", ["a"], at(3_600), "last")
    assert describe_schedule("s", record, None, None) == replace(info, members=[], next_at=None)
    unknown = describe_schedule("s", record._replace(timezone="No/Where"), None, declared)
    assert unknown == replace(info, timezone="No/Where", next_at=None)


def test_a_failed_job_shows_its_error_its_schedule_and_its_keys():
    info = describe(state="failed", error="E", traceback="trace", schedule="s", key="k", unique="u")
    assert (info.error, info.traceback, info.schedule, info.key, info.unique_key) == ("E", "trace", "s", "k", "u")


def test_a_job_that_was_cancelled_during_a_wait_is_not_scheduled_and_awaits_nothing():
    info = describe(state="cancelled", due=9.0, waits_at="wait go")
    assert (info.state, info.awaited_values) == ("cancelled", ())


def test_a_job_that_waits_for_a_retry_or_has_just_become_due_waits_for_nothing_else():
    assert (describe(due=9.0).waiting_for, describe(due=5.0, waits_at="wait go").waiting_for) == (None, None)


def test_a_total_or_a_message_alone_is_progress():
    assert describe(total=4.0).progress == JobProgress(0.0, 4.0)
    assert describe(message="reading").progress == JobProgress(0.0, None, "reading")


def test_a_schedule_that_has_not_run_has_no_last_job():
    assert describe_schedule("s", ScheduleRecord("0 * * * *", "UTC", "f", 10.0), None, None).last_id is None


def test_a_paused_schedule_has_its_arguments_and_options_but_no_next_time():
    rule = Rule("0 * * * *", is_saved=True, is_paused=True, expires=60.0, needs=QUEUE + "mail")
    saved = Declaration("f", rule.text, args=packb([1]), kwargs=packb({"to": "x"}))
    info = describe_schedule("s", ScheduleRecord(rule.text, "UTC", "f", 10.0), saved, None)
    assert (info.paused, info.next_at, info.expires, info.queue) == (True, None, 60.0, "mail")
    assert (info.args, info.kwargs) == ([1], {"to": "x"})


def test_a_queue_is_unserved_only_while_jobs_wait_in_it():
    tally = [JobGroupCount("waiting", "f", f"{QUEUE}mail\t", 1), JobGroupCount("waiting", "f", f"{QUEUE}empty\t", 0)]
    assert count_jobs(tally, {}, [], 5.0)[0].unserved == ["mail"]
