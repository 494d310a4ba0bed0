"""The order of jobs by time, its cursors, and the minutes of the charts."""

import random

from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.info import describe_job
from clusterkit.jobs.model.minutes import KEPT_MINUTES, History, Minute, add_up
from clusterkit.jobs.model.records import DONE, JobRecord
from clusterkit.jobs.model.times import TimeRow, place_in, time_place, time_rows


def test_the_cursor_of_a_job_names_exactly_its_place():
    chance = random.Random(1)
    for job_id in ("a", "@1/b", "a/b c", "é") * 2_000:
        record = JobRecord("f", enqueued=chance.uniform(0, 2e9), created=chance.choice([0.0, chance.uniform(1, 2e9)]))
        assert place_in(describe_job(job_id, record, 0.0).cursor) == time_place(job_id, record)


def test_other_texts_are_no_cursors():
    assert [place_in(text) for text in ("export-7", "@/a", "@12/", "@1.5/a", f"@{'9' * 19}/a")] == [None] * 5


def test_a_row_has_the_state_that_users_see_and_a_due_time_only_while_it_waits():
    waiting = JobRecord("f", enqueued=2.5, due=9.0, expires=10.0)
    records = {"a/": waiting, "b/": waiting._replace(state=DONE), "c/": transitions.expire(waiting, 11.0), "d/": None}
    assert time_rows({key: ("", record) for key, record in records.items()}) == (
        [
            TimeRow(b"a/", "waiting", b"f", 2_500_000, 9.0),
            TimeRow(b"b/", "done", b"f", 2_500_000, 0.0),
            TimeRow(b"c/", "expired", b"f", 2_500_000, 0.0),
        ],
        [b"d/"],
    )


def test_attempts_are_counted_in_their_minutes_for_an_hour():
    history = History()
    for outcome, seconds, wall in (("done", 3, 60), ("failed", 1, 119), ("suspended", 9, 119), ("retried", 2, 120)):
        history.add(outcome, seconds, wall)
    assert history.minutes == [Minute(60, 1, 1, 0, 4, 3), Minute(120, 0, 0, 1, 2, 2)]
    for minute in range(3, 100):
        history.add("done", 1, 60 * minute)
    assert len(history.minutes) == KEPT_MINUTES


def test_the_minutes_of_members_add_up_even_if_a_clock_is_ahead():
    old, first, second, ahead = (
        Minute(0, 7),
        Minute(6_000, 1, 2, 3, 4, 3),
        Minute(6_000, 1, 0, 0, 1, 1),
        Minute(9_000, 5),
    )
    minutes = add_up([old, first, second, ahead], 6_061)
    assert [minute.began for minute in minutes] == [*range(6_060 - 59 * 60, 6_061, 60)]
    assert [minute for minute in minutes if minute.done] == [Minute(6_000, 2, 2, 3, 5, 3), Minute(6_060, 5)]
