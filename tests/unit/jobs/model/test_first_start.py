"""A job remembers when it first ran, so that its idempotent calls can expire."""

import pytest

from clusterkit.jobs.model.records import WAITING, JobRecord, dump, load
from clusterkit.jobs.model.transitions import Policy, claim, fail, give_up, retry, suspend


def claimed(record, now):
    return claim(record, "a/1/1", Policy(), now)


def test_the_first_start_survives_attempts_waits_and_retries():
    first = claimed(JobRecord("pay", enqueued=10.0), 20.0)
    assert first.first_started == 0
    assert claimed(suspend(first, 25.0, ""), 30.0).first_started == 20
    second = claimed(fail(first, "", "", 21.0, 0.0), 30.0)
    failed = give_up(claimed(fail(second, "", "", 31.0, 0.0), 40.0), "", "", 41.0)
    assert claimed(retry(failed, 50.0), 60.0).first_started == 20
    assert claimed(retry(failed, 50.0, repeat_calls=True), 60.0).first_started == 0


@pytest.mark.parametrize(("fields", "time"), [({"attempts": 2}, 10), ({"kept_place": 5.0}, 5), ({"attempts": 1}, 20)])
def test_a_record_without_it_gets_a_time_that_is_not_too_late(fields, time):
    assert claimed(JobRecord("pay", enqueued=10.0, started=20.0, **fields), 30.0).first_started == time


@pytest.mark.stored
def test_it_is_stored_among_the_extras():
    value = [1, "pay", "waiting", b"", b"", 0, 0.0, 0.0, "", 0, 0.0, 0.0, 3600.0, 0, 0, "", "", 0.0, 0.0, 0.0, 0.0]
    value += ["", "", "", b'\xc1{"first_started":20.5}']
    assert load(JobRecord, "job/7/", value) == JobRecord("pay", WAITING, first_started=20.5)
    assert dump(JobRecord("pay", WAITING, first_started=20.5)) == value


def test_a_retry_by_hand_is_recognized_but_a_producers_fast_clock_is_not_taken_for_one():
    first = claimed(JobRecord("pay", enqueued=1030.0), 1020.0)
    assert not first.is_retried
    assert not claimed(suspend(first, 5000.0, ""), 5000.0).is_retried
    assert claimed(retry(give_up(first, "", "", 1021.0), 5000.0), 5001.0).is_retried
