from clusterkit.jobs.model import transitions as t
from clusterkit.jobs.model.records import HELD, MISSED, NOT_UNIQUE, TENTATIVE, VALUES, JobRecord


def claim(record=None, retries=1):
    return t.claim(record or JobRecord("f"), "a/1/1", t.Policy(retries, 2.0, 60.0, 9.0), 1.0)


def test_failures_are_retried_up_to_the_limit():
    first = t.fail(claim(), "E", "trace", 10.0, 0.0)
    assert (first.state, first.due) == ("waiting", 12.0)
    last = t.fail(claim(first), "E", "trace", 20.0, 0.0)
    assert (last.state, last.traceback, t.ttl_of(last), t.cancel(last, 0.0)) == ("failed", "trace", None, None)
    assert (t.retry(last, 30.0).attempts, t.retry(first, 30.0)) == (0, None)


def test_the_first_loss_never_fails_a_job():
    first = t.lose(claim(retries=0), 5.0, 0.0)
    assert (first.state, first.due) == ("waiting", 0.0)
    assert t.lose(claim(first, retries=0), 5.0, 0.0).state == "failed"


def test_the_loss_of_a_job_that_was_claimed_ahead_uses_no_attempt():
    ahead = t.lose(t.claim(JobRecord("f"), "a/1/1+", t.Policy(0), 1.0), 5.0, 0.0)
    assert (ahead.state, ahead.attempts, ahead.losses, ahead.worker) == ("waiting", 0, 1, "a/1")
    first = t.lose(claim(ahead, retries=0), 5.0, 0.0)
    assert (first.state, first.attempts) == ("waiting", 1)
    assert t.lose(claim(first, retries=0), 5.0, 0.0).state == "failed"


def test_refusals_use_no_attempts_and_fail_a_job_only_after_its_deadline():
    first = t.refuse(claim(retries=0), "v1", "E", 5.0)
    second = t.after_attempt(t.refuse(claim(first, retries=0), "v2", "E", 6.0), "v2", 605.0, 6.0)
    assert (second.state, second.due, second.attempts) == ("waiting", 0.0, 0)
    assert (second.avoid, second.unfit_since) == ("v1 v2", 5.0)
    again = claim(t.reconsider(second, "v1"))
    last = t.after_attempt(t.refuse(again, "v1", "E", 605.0), "v1", 605.0, 605.0)
    assert (last.state, last.attempts, last.error) == ("failed", 1, "E")
    fitted = t.after_attempt(t.fail(again, "E", "", 605.0, 0.0), "v1", 605.0, 605.0)
    assert (fitted.state, fitted.avoid, fitted.unfit_since) == ("waiting", "", 0.0)


def test_only_a_running_job_is_held_by_its_worker():
    done = t.succeed(claim(), b"x", 2.0)
    assert (t.is_held_by(claim(), "a/1/1"), t.is_held_by(done, "a/1/1"), t.ttl_of(done)) == (True, False, 9.0)
    assert (t.release(claim()).attempts, t.cancel(claim(), 3.0).state) == (0, "cancelled")


def test_a_suspension_uses_no_attempt():
    waiting = t.suspend(claim(JobRecord("f", generation="g")), 50.0, "child")
    assert (waiting.state, waiting.attempts, waiting.due, waiting.unsettled) == ("waiting", 0, 50.0, True)
    assert (claim(waiting).waits_for, t.suspend(claim(), 50.0, "").unsettled) == ("", False)


def test_the_end_of_a_linked_job_has_to_be_settled_before_it_expires():
    running = claim(JobRecord("f", generation="g", headers={"a": "b"}), retries=0)
    for ended in (t.succeed(running, b"x", 2.0), t.fail(running, "E", "", 2.0, 0.0), t.cancel(running, 2.0)):
        assert (ended.unsettled, t.ttl_of(ended)) == (True, None)
    retried = t.retry(t.cancel(running, 2.0), 3.0)
    assert (retried.generation, retried.headers) == ("g", {"a": "b"})
    assert t.ttl_of(JobRecord("f", "done", parent="p")) is None


def test_an_unfinished_job_is_prepared_for_values_once():
    prepared = t.accept_values(claim(), "g")
    assert prepared == claim()._replace(generation="g", needs=VALUES)
    assert t.accept_values(JobRecord("f", generation="old"), "g").generation == "old"
    assert (t.accept_values(prepared, "h"), t.accept_values(JobRecord("f", "done"), "g")) == (None, None)


def test_an_attempt_keeps_what_a_sender_has_changed_meanwhile():
    running = claim()
    stored = t.accept_values(running, "g")
    assert t.keep_values(t.release(running), running) == t.release(running)
    outcomes = t.release(running), t.give_up(running, "E", "", 2.0), t.succeed(running, b"x", 2.0)
    kept = [t.keep_values(outcome, stored) for outcome in outcomes]
    assert [(job.state, job.generation, job.needs, job.unsettled) for job in kept] == [
        ("waiting", "g", VALUES, False),
        ("failed", "g", VALUES, True),
        ("done", "g", "", True),
    ]


def test_a_new_step_clears_the_losses_and_on_request_the_attempts():
    job = JobRecord("f", "running", attempts=3, losses=2)
    assert t.progress(job, resets_retries=False) == job._replace(losses=0)
    assert t.progress(job, resets_retries=True) == job._replace(losses=0, attempts=1)


def test_a_child_takes_the_earlier_place_of_its_parent_unless_it_has_a_key():
    parent, new = JobRecord("p", enqueued=1.0, due=8.0, kept_place=2.0), JobRecord("f", enqueued=9.0)
    child = t.as_child(new, "id", parent)
    assert (child.parent, child.place, child.ready_at) == ("id", 2.0, 9.0)
    for other in (new._replace(key="k"), new._replace(enqueued=1.5)):
        assert t.as_child(other, "id", parent) == other._replace(parent="id")


def test_a_child_that_gets_a_key_before_it_starts_returns_to_its_own_place():
    child = JobRecord("f", enqueued=2.0, created=9.0, parent="p")
    assert t.with_key(child, "k") == JobRecord("f", enqueued=9.0, parent="p", key="k")
    assert t.with_key(child, "") == child
    started = child._replace(token="a/1/1")
    assert t.with_key(started, "k") == started._replace(key="k")


def test_the_delay_of_a_retry_doubles_and_is_only_lengthened_by_chance():
    attempts = [JobRecord("f", backoff=4.0, max_backoff=18.0, attempts=number) for number in (1, 2, 3)]
    assert [t.retry_delay(job, 0.0) for job in attempts] == [4.0, 8.0, 16.0]
    assert [t.retry_delay(job, 1.0) for job in attempts] == [5.0, 10.0, 18.0]


def test_a_running_job_is_not_held_by_an_earlier_attempt():
    assert not t.is_held_by(claim(), "a/1/0")


def test_a_tentative_job_expires_unless_it_stands_for_a_row_of_an_outbox():
    assert [t.ttl_of(JobRecord("f", TENTATIVE, token=token)) for token in ("", HELD + "1")] == [60.0, None]


def test_the_end_of_a_child_without_steps_has_to_be_settled():
    assert t.succeed(claim(JobRecord("f", parent="p")), b"x", 2.0).unsettled


def test_a_job_that_waits_for_children_stays_unsettled_when_a_value_was_sent_meanwhile():
    assert t.keep_values(t.suspend(claim(), 50.0, "child"), t.accept_values(claim(), "g")).unsettled


def test_a_job_that_has_no_place_of_a_parent_keeps_its_own_when_it_gets_a_key():
    assert t.with_key(JobRecord("f", enqueued=2.0), "k") == JobRecord("f", enqueued=2.0, key="k")


def test_the_first_loss_does_not_fail_a_job_in_its_last_retry():
    last = claim(t.fail(claim(), "E", "", 2.0, 0.0))
    assert (last.attempts, last.retries, t.lose(last, 5.0, 0.0).state) == (2, 1, "waiting")


def test_a_retried_job_no_longer_holds_its_unique_key():
    assert t.retry(JobRecord("f", "failed", unique="k"), 2.0).unique == NOT_UNIQUE


def test_only_a_cancelled_job_can_have_expired():
    assert [t.is_expired(JobRecord("f", state, needs=MISSED)) for state in ("cancelled", "waiting")] == [True, False]


def test_an_attempt_that_is_not_requeued_fails_despite_its_retries():
    once = t.claim(JobRecord("f"), "a/1/1!", t.Policy(3), 1.0)
    assert (t.lose(once, 5.0, 0.0).state, t.abandon(once, 5.0).state) == ("failed", "failed")
    assert t.fail(once, "E", "", 5.0, 0.0).state == "waiting"
    assert t.abandon(claim(), 5.0) == t.release(claim())


def test_an_attempt_does_not_show_the_details_of_a_lost_one():
    assert claim(t.lose(claim()._replace(details="half"), 5.0, 0.0)).details == ""
