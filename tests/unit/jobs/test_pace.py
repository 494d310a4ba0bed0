"""A dispatcher rests only where that lets jobs share commits."""

import pytest

from clusterkit.jobs.dispatch.pace import REST, Pace


def rests(reads, interval=0.005, pace=None, start=0.0):
    pace = pace or Pace()
    return [pace.rest_after(jobs, start + interval * number, is_routine=True) for number, jobs in enumerate(reads)]


def test_it_rests_while_jobs_come_often_and_together():
    assert rests([1, 2] * 10) == [0.0] * 5 + [REST] * 15


@pytest.mark.parametrize(("reads", "interval"), [([1] * 50, 0.001), ([2] * 50, 0.05), ([100] * 50, 0.005)])
def test_single_callers_rare_jobs_and_bursts_are_not_delayed(reads, interval):
    assert not any(rests(reads, interval))


def test_it_stops_when_the_rests_collect_nothing_or_a_job_waits():
    assert rests([2] * 8 + [1] * 25)[-1] == rests([2] * 8 + [0])[-1] == 0.0
    assert rests([2] * 8, pace=(pace := Pace()))[-1] == REST
    assert pace.rest_after(2, 0.04, is_routine=False) == 0.0
    assert rests([1], pace=pace, start=0.045) == [0.0]
