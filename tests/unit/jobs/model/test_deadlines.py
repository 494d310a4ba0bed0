"""The records of jobs that must start by a certain time."""

from datetime import UTC, datetime

import pytest

from clusterkit.jobs.model import transitions as t
from clusterkit.jobs.model.backlog import lane_of
from clusterkit.jobs.model.info import JobGroupCount, count_jobs, describe_job
from clusterkit.jobs.model.records import JobRecord, dump, load

JOB = t.expiring(JobRecord("f", enqueued=1.0), 10.0)
RUNNING = t.claim(JOB, "a/1/1", t.Policy(), 2.0)
EXPIRED = t.expire(JOB, 11.0)


def test_only_a_waiting_job_with_a_deadline_becomes_overdue():
    assert [t.is_overdue(JOB, now) for now in (9.9, 10.0)] == [False, True]
    assert not any(t.is_overdue(record, 99.0) for record in (JobRecord("f"), RUNNING, EXPIRED))


@pytest.mark.parametrize(
    "record", [t.fail(RUNNING, "E", "", 3.0, 0.0), t.lose(RUNNING, 3.0, 0.0), t.suspend(RUNNING, 50.0, "")]
)
def test_a_job_that_may_have_run_has_no_deadline(record):
    assert (record.state, t.is_overdue(record, 99.0)) == ("waiting", False)


def test_a_deadline_is_a_need_and_an_expired_job_is_stored_as_cancelled():
    assert dump(JOB)[:3] == [1, "f\t+deadline", "waiting"]
    assert dump(EXPIRED)[:3] == [1, "f\t+deadline +missed", "cancelled"]
    assert (load(JobRecord, "", dump(EXPIRED)), t.ttl_of(EXPIRED)) == (EXPIRED, JOB.keep)


def test_an_expired_job_is_shown_and_counted_apart_from_cancelled_ones():
    info, cancelled = describe_job("id", EXPIRED, 12.0), t.cancel(JOB, 5.0)
    assert (info.state, info.is_finished, info.expires_at) == ("expired", True, datetime.fromtimestamp(10, UTC))
    assert describe_job("id", cancelled, 12.0).state == "cancelled"
    tally = [
        JobGroupCount("cancelled", "f", lane_of(EXPIRED), 2),
        JobGroupCount("cancelled", "f", lane_of(cancelled), 3),
    ]
    [row] = count_jobs(tally, {}, (), 12.0)
    assert (row.expired, row.cancelled) == (2, 3)


def test_a_retry_removes_the_deadline():
    assert t.retry(EXPIRED, 20.0) == JobRecord("f", enqueued=20.0)
