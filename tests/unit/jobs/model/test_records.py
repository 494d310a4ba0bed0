import pytest
from msgpack import packb

from clusterkit import ValueUnreadable
from clusterkit.jobs.model import records as r
from clusterkit.services.locks.database import incarnation_in, process_in

# Stored values of format 1. They must stay readable.
JOB = [1, "f", "done", b"\x91\x01", b"", 2, 10.0, 11.0, "s", 3, 1.0, 600.0, 60.0, 2, 1, "ab", "a/7/1", 12.0, 13.0]
JOB += [1.0, 2.0, "half", "E", "trace", b"\xc0"]
SCHEDULE = [1, "0 3 * * *", "UTC", "f", 10.0, "f@1", "cd"]
WORKER = [1, {"f": "ab"}, {"s": [1, "f", "0 3 * * *", "UTC", "all", True, b"\x90", b"", 2, 9.0]}]
# Stored jobs with extras: one in format 1, one in format 2, and one that is done.
FIELDS = [
    "f",
    "waiting",
    b"\x90",
    b"",
    0,
    10.0,
    0.0,
    "",
    0,
    0.0,
    0.0,
    60.0,
    0,
    0,
    "",
    "",
    0.0,
    0.0,
    0.0,
    0.0,
    "",
    "",
    "",
]
WITH_HEADERS = [1, *FIELDS, b'\xc1{"headers":{"trace":"\xc3\xa9"},"key":"ada","unfit_since":5.0}']
LINKED = [2, *FIELDS, b'\xc1{"generation":"g1","parent":"p","waits_for":"labels"}']
LINKED_AND_DONE = [1, "f", "done", *FIELDS[2:14], '{"generation":"g1","unsettled":true}', *FIELDS[15:], b"\x07"]
WITH_PLACES = [2, *FIELDS, b'\xc1{"parent":"p","kept_place":9.5,"created":12.0,"has_no_key":true}']
PLAIN = r.JobRecord("f", args=b"\x90", enqueued=10.0, keep=60.0)


@pytest.mark.parametrize(
    ("value", "fields"),
    [
        (WITH_HEADERS, {"headers": {"trace": "é"}, "key": "ada", "unfit_since": 5.0}),
        (LINKED, {"generation": "g1", "parent": "p", "waits_for": "labels"}),
        (WITH_PLACES, {"parent": "p", "kept_place": 9.5, "created": 12.0, "has_no_key": True}),
        (LINKED_AND_DONE, {"state": "done", "result": b"\x07", "generation": "g1", "unsettled": True}),
    ],
)
@pytest.mark.stored
def test_extras_are_read_and_written(value, fields):
    assert r.load(r.JobRecord, "k", value) == PLAIN._replace(**fields)
    assert r.dump(PLAIN._replace(**fields)) == value


@pytest.mark.stored
def test_the_token_of_a_worker_with_a_database_is_read():
    job = PLAIN._replace(token="shop-1/1467997200163484708866394679832568953551477131432/12")
    assert (r.member_of(job.worker), incarnation_in(job.worker)) == ("shop-1", 1_798_297_209_000)
    assert (process_in(job.worker).system, process_in(job.worker).pid) == ("0123456789abcdef", 4_321)


def test_extras_of_a_later_release_are_ignored():
    assert r.load(r.JobRecord, "k", [1, *FIELDS, b'\xc1{"colour":"red"}']) == PLAIN


@pytest.mark.parametrize(
    "extras", [b"{", b"[]", b'{"parent":1}', b'{"headers":[]}', b"\xff", b"[" * 100_000], ids=range(6)
)
def test_damaged_extras_are_refused(extras):
    with pytest.raises(ValueUnreadable):
        r.load(r.JobRecord, "k", [1, *FIELDS, b"\xc1" + extras])


@pytest.mark.stored
def test_format_1_is_read_and_written():
    job = r.load(r.JobRecord, "k", JOB)
    assert (job.priority, job.ready_at, job.attempts, job.worker, job.result) == (2, 11.0, 2, "a/7", b"\xc0")
    assert (r.dump(job), r.state_in(JOB), r.job_id_of(r.job_key("a/b"))) == (JOB, "done", "a/b")
    assert r.load(r.ScheduleRecord, "k", SCHEDULE).last_token == "cd"
    assert r.load_worker("k", WORKER).schedules["s"].missed == "all"
    assert r.dump_worker(r.load_worker("k", WORKER)) == WORKER
    assert (r.load_holders("k", [1, "a/7/1"]), r.load_holders("k", None), r.member_of("a/7")) == (
        (["a/7/1"], {}),
        ([], {}),
        "a",
    )


@pytest.mark.parametrize("value", [[3, *JOB[1:]], [2, {}, {}], "text"])
def test_other_formats_are_refused(value):
    for load in (lambda *args: r.load(r.JobRecord, *args), r.load_worker, r.load_holders):
        with pytest.raises(ValueUnreadable):
            load("k", value)


def test_job_in_returns_none_for_a_value_that_is_not_a_job():
    assert r.job_in(packb(WITH_HEADERS)).key == "ada"
    assert [r.job_in(packed) for packed in (None, b"\xc1", packb([3, *JOB[1:]]))] == [None] * 3
    with pytest.raises(ValueUnreadable):
        r.load(r.ScheduleRecord, "k", [2, *SCHEDULE[1:]])


def test_a_start_counts_towards_a_rate_limit_for_one_period():
    stored = [1, "a/7/2", [5.0, 3], [70.0, 1]]
    holders = r.load_holders("k", stored)
    assert (r.dump_holders(holders), holders.count(4.0), holders.count(5.0)) == (stored, 5, 2)
    assert holders.without("a/7/2".__eq__, 9.9, 100.0) == ([], {70.0: 1, 110.0: 1})
    assert holders.without("a/7/2".__eq__, 9.9, 0.0) == ([], {70.0: 1})
    assert r.changed(PLAIN, key="k", attempts=2) == PLAIN._replace(key="k", attempts=2)


def test_a_job_that_is_done_is_indexed_without_its_needs():
    needy = PLAIN._replace(needs=r.HISTORY)
    assert (r.stored_name(needy), r.stored_name(needy._replace(state="done"))) == ("f\t+history", "f")


@pytest.mark.stored
def test_a_job_that_waits_for_children_has_format_2():
    assert r.dump(PLAIN._replace(waits_for="labels"))[0] == 2


@pytest.mark.parametrize("value", [None, 7, "text", [], [1, "f"]])
def test_a_value_of_another_shape_has_no_state_and_is_not_a_job(value):
    assert r.state_in(value) is None
    with pytest.raises(ValueUnreadable):
        r.load(r.JobRecord, "k", value)


def test_a_tab_has_a_meaning_only_in_the_name_of_a_job():
    schedule = r.ScheduleRecord("0\t3 * * *", "UTC", "f", 10.0)
    assert r.load(r.ScheduleRecord, "k", r.dump(schedule)) == schedule


def test_only_the_tokens_that_are_removed_become_starts():
    holders = r.Holders(["a/1", "a/2", "b/1"], {10.0: 4})
    assert holders.without(lambda token: token.startswith("a/"), 10.0, 100.0) == (["b/1"], {110.0: 2})
