"""The rows and the summary of the index, and single steps of an update."""

from collections import Counter

import pytest
from msgpack import packb

from clusterkit.jobs.model.backlog import offer_of
from clusterkit.jobs.model.index_plan import Changes, Row, Summary, offer_in, plan_scan, plan_step, ready_since, row_of
from clusterkit.jobs.model.records import JobRecord
from clusterkit.services.store.sql.mark import Mark

WAITING, SCHEDULED, RUNNING = (("waiting", "f", ""), ("scheduled", "f", ""), ("running", "f", ""))
MARK = Mark(7, b"request")


@pytest.mark.parametrize("mark", [None, MARK])
def test_a_summary_is_read_as_it_was_written(mark):
    summary = Summary(Counter({WAITING: 2, SCHEDULED: 1}), mark, "a/", 3, 9.0)
    assert Summary.load(summary.dump()) == summary
    assert type(Summary.load(summary.dump()).mark) is type(mark)
    assert (summary.has_scheduled, Summary(Counter([WAITING])).has_scheduled) == (True, False)


def test_a_missing_summary_or_one_of_another_format_is_empty():
    assert Summary.load(None) == Summary.load(packb([2, "later"])) == Summary(Counter())


@pytest.mark.parametrize(
    ("state", "unsettled", "is_active"),
    [("running", False, True), ("proposed", False, True), ("done", True, True), ("done", False, False)],
)
def test_a_job_that_does_not_wait_is_in_no_line(state, unsettled, is_active):
    row = row_of("a/", "1", JobRecord("f", state, unsettled=unsettled), 5.0)
    assert (row, row.group) == (Row(b"a/", state, b"f", is_active=is_active), (state, "f", ""))


def test_a_whole_offer_is_used_only_if_it_has_the_version_of_the_row():
    outline = JobRecord("f", priority=2, enqueued=1.0, key="k")
    whole = offer_of("a", "1", outline._replace(args=b"\x90"))
    assert offer_in(row_of("a/", "1", whole.record, 5.0), whole) is whole
    assert offer_in(row_of("a/", "2", whole.record, 5.0), whole) == ("a", "2", outline, False)


def test_a_step_without_changes_writes_only_a_new_mark():
    summary = Summary(Counter([WAITING]), MARK, caught_up_at=1.0)
    assert plan_step(summary, Changes({}, MARK), [], [], 5.0) is None
    later = Mark(8, b"next")
    plan = plan_step(summary, Changes({}, later), [], [], 5.0)
    assert plan == (summary._replace(mark=later, caught_up_at=5.0), [], [], [])
    assert plan_step(summary, Changes({}, later, has_more=True), [], [], 5.0).summary.caught_up_at == 1.0


def test_a_mark_alone_is_written_only_before_a_trim_or_when_it_is_far_behind():
    summary = Summary(Counter([WAITING]), MARK)
    near, far = Changes({}, Mark(MARK.stamp + 100, b"near")), Changes({}, Mark(MARK.stamp + 101, b"far"))
    assert plan_step(summary, near, [], [], 5.0, will_trim=False) is None
    assert plan_step(summary, near, [], [], 5.0, will_trim=True).summary.mark == near.mark
    assert plan_step(summary, far, [], [], 5.0, will_trim=False).summary.mark == far.mark
    assert plan_step(Summary(Counter()), near, [], [], 5.0, will_trim=False).summary.mark == near.mark


def test_the_counts_follow_the_rows_that_are_added_and_replaced_and_removed():
    former = [row_of(key, "1", JobRecord("f"), 1.0) for key in ("a/", "b/")]
    jobs = {"a/": ("2", JobRecord("f", "running")), "b/": ("", None), "c/": ("3", JobRecord("f", due=9.0))}
    plan = plan_step(Summary(Counter({WAITING: 2})), Changes(jobs, MARK), former, [], 5.0)
    assert plan.summary == Summary(Counter([RUNNING, SCHEDULED]), MARK, None, 0, 5.0)
    assert [(row.id, row.state) for row in plan.rows] == [(b"a/", "running"), (b"c/", "scheduled")]
    assert (plan.removed, plan.became_due) == ([b"b/"], [])


@pytest.mark.parametrize(("kept_place", "place"), [(0.0, 9.0), (2.0, 2.0)])
def test_a_scheduled_row_becomes_ready_at_the_place_of_its_record(kept_place, place):
    record = JobRecord("f", enqueued=1.0, due=9.0, kept_place=kept_place)
    scheduled = row_of("a/", "1", record, 5.0)
    assert (scheduled.state, scheduled.ready, scheduled.due) == ("scheduled", 9.0, 9.0)
    plan = plan_step(Summary(Counter([SCHEDULED])), Changes({}), [], [scheduled], 10.0)
    assert plan.rows == plan.became_due == [row_of("a/", "1", record, 10.0)]
    assert (plan.rows[0].ready, ready_since(plan.rows[0])) == (place, 9.0)
    assert (plan.summary.groups, plan.summary.surprises) == ({WAITING: 1}, 1)


def test_a_changed_record_wins_over_its_due_row():
    due, record = row_of("a/", "1", JobRecord("f", due=9.0), 5.0), JobRecord("f", due=8.0)
    plan = plan_step(Summary(Counter([SCHEDULED])), Changes({"a/": ("2", record)}), [due], [due], 10.0)
    assert plan.rows == plan.became_due == [row_of("a/", "2", record, 10.0)]
    assert plan.summary.groups == {WAITING: 1}


def test_a_scan_is_a_surprise():
    summary = plan_step(Summary(Counter()), Changes({}, None, "m/", has_scanned=True), [], [], 5.0).summary
    assert (summary.scanned, summary.surprises) == ("m/", 1)


def test_a_scan_ends_with_the_shorter_list_and_removes_the_rows_without_a_record():
    job, gone = ("1", b"record"), ("", None)
    page = {"a/": job, "d/": job}
    assert plan_scan(["a/", "b/"], 2, page, "d/") == ({"a/": job, "b/": gone}, "b/")
    assert plan_scan(["b/", "e/"], 2, page, "d/") == ({**page, "b/": gone}, "d/")
    assert plan_scan(["e/"], 2, page, "") == ({**page, "e/": gone}, None)


def test_a_job_is_ready_at_its_due_time_and_has_no_empty_key():
    row = row_of("a/", "1", JobRecord("f", due=5.0), 5.0)
    assert (row.state, row.key, row.unfit_since) == ("waiting", None, 0.0)


def test_an_outline_has_what_restricts_the_workers_of_its_job():
    record = JobRecord("f", enqueued=1.0, losses=2, avoid="v1", unfit_since=3.0)
    assert offer_in(row_of("a/", "1", record, 5.0), None).record == record
    waited = JobRecord("f", enqueued=1.0, due=4.0, kept_place=2.0)
    assert offer_in(row_of("a/", "1", waited, 5.0), None).record == JobRecord("f", enqueued=2.0)


def test_a_new_job_without_a_due_time_is_no_surprise():
    plan = plan_step(Summary(Counter()), Changes({"a/": ("1", JobRecord("f"))}), [], [], 5.0)
    assert (plan.became_due, plan.summary.surprises) == ([], 0)


def test_a_removal_is_written_without_a_new_mark():
    former = row_of("a/", "1", JobRecord("f"), 1.0)
    plan = plan_step(Summary(Counter([WAITING])), Changes({"a/": ("", None)}), [former], [], 5.0)
    assert (plan.removed, plan.summary.groups) == ([b"a/"], {})
