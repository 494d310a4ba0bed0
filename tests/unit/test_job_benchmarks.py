"""The arithmetic of the job benchmarks: short queues, and rate limits."""

import math

import pytest

from benchmarks import job_backlog, job_drain

BURSTS = [second + number / 1024 for second in range(8) for number in range(100)]


@pytest.mark.parametrize(("stored", "expected"), [(11, 1), (200, 118), (1_000_000, job_backlog.RUN)])
def test_the_worker_waits_only_for_jobs_that_it_can_start(stored, expected):
    assert job_backlog.jobs_to_run(stored) == expected


def test_the_shortest_queue_has_a_rate():
    assert job_drain.rate_of([number / 4 for number in range(9)], job_drain.FEWEST_JOBS) == 4


@pytest.mark.parametrize(("count", "processor_time"), [(0, 0.01), (80, 0.0)])
def test_a_turn_that_is_too_short_has_no_cost(count, processor_time):
    assert math.isnan(job_drain.cost_of(count, processor_time))


@pytest.mark.parametrize("jobs", [200, 625, 700])
def test_bursts_do_not_inflate_a_limited_rate(jobs):
    assert job_drain.rate_of(BURSTS, jobs, rate_limit=100) == 100


def test_one_start_too_many_fails_the_run():
    job_drain.check_rate_limit(BURSTS, 100)
    with pytest.raises(SystemExit, match="101"):
        job_drain.check_rate_limit(sorted([*BURSTS, 3.5]), 100)
