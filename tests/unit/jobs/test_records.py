import pytest

from clusterkit import ValueUnreadable
from clusterkit.jobs import records as r

# Stored values of format 1. They must stay readable.
JOB = [1, "f", "done", b"\x91\x01", b"", 2, 10.0, 11.0, "s", 3, 1.0, 600.0, 60.0, 2, 1, "ab", "a/7/1", 12.0, 13.0]
JOB += [1.0, 2.0, "half", "E", "trace", b"\xc0"]
SCHEDULE = [1, "0 3 * * *", "UTC", "f", 10.0, "f@1", "cd"]
WORKER = [1, {"f": "ab"}, {"s": [1, "f", "0 3 * * *", "UTC", "all", True, b"\x90", b"", 2, 9.0]}]


def test_format_1_is_read_and_written():
    job = r.load(r.JobRecord, "k", JOB)
    assert (job.priority, job.ready_at, job.attempts, job.worker, job.result) == (2, 11.0, 2, "a/7", b"\xc0")
    assert (r.dump(job), r.state_in(JOB), r.job_id_of(r.job_key("a/b"))) == (JOB, "done", "a/b")
    assert r.load(r.ScheduleRecord, "k", SCHEDULE).last_token == "cd"
    assert r.load_worker("k", WORKER).schedules["s"].missed == "all"
    assert r.dump_worker(r.load_worker("k", WORKER)) == WORKER
    assert (r.load_holders("k", [1, "a/7/1"]), r.load_holders("k", None), r.member_of("a/7")) == (["a/7/1"], [], "a")


@pytest.mark.parametrize("value", [[2, *JOB[1:]], [2, {}, {}], "text"])
def test_other_formats_are_refused(value):
    for load in (lambda *args: r.load(r.JobRecord, *args), r.load_worker, r.load_holders):
        with pytest.raises(ValueUnreadable):
            load("k", value)
