"""Generated lives of a job, and generated values for the formats of jobs, steps and an actor's pending jobs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from clusterkit.core.values.payload import encode
from clusterkit.errors import ValueUnreadable
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.cron import following, latest
from clusterkit.jobs.model.records import (
    CANCELLED,
    DONE,
    FAILED,
    FINAL,
    FORMAT,
    RUNNING,
    WAITING,
    JobRecord,
    dump,
    job_key,
    load,
)
from clusterkit.jobs.storage.family import Step
from clusterkit.services.keyed.model.snapshot import JOB_TAG, ActorSnapshot, Alarm, pack_snapshot, unpack_snapshot
from clusterkit.services.store.limits import pack, unpack

texts, chances, times = st.text(max_size=8), st.floats(0, 1), st.floats(0, 4e9)
running = precondition(lambda life: life.record.state == RUNNING)


class Life(RuleBasedStateMachine):
    """A job's record, next to a count of the attempts that it has really used."""

    @initialize(retries=st.integers(0, 3), parent=texts, key=texts, headers=st.dictionaries(texts, texts, max_size=2))
    def enqueue(self, retries, parent, key, headers):
        self.first = self.record = JobRecord("f", args=b"\x90", enqueued=1.0, parent=parent, key=key, headers=headers)
        self.policy = transitions.Policy(retries, 1.0, 5.0, 60.0)
        self.now, self.used, self.generation = 1.0, 0, ""

    def change(self, record):
        former, self.record, self.now = self.record, record, self.now + 1
        assert former.state != DONE
        assert (record.enqueued != former.enqueued) == (former.state in FINAL)  # so steps can tell a retry()
        if record.state in FINAL:
            assert record.unsettled == bool(record.parent or record.generation)

    @precondition(lambda life: life.record.state == WAITING)
    @rule()
    def claim(self):
        self.change(transitions.claim(self.record, token := f"a/1/{self.now}", self.policy, self.now))
        assert transitions.is_held_by(self.record, token)
        assert (self.record.attempts, self.record.waits_for) == (self.used + 1, "")

    @running
    @rule(waits_for=texts, due=times)
    def suspend(self, waits_for, due):
        self.generation = "g"
        self.change(transitions.suspend(self.record._replace(generation="g"), due, waits_for))
        assert (self.record.state, self.record.due, self.record.unsettled) == (WAITING, due, bool(waits_for))

    @running
    @rule()
    def release(self):
        self.change(transitions.release(self.record))

    @running
    @rule(result=st.integers(0, 2**40) | texts | st.binary(max_size=4))
    def succeed(self, result):
        self.change(transitions.succeed(self.record, encode(result), self.now))

    @running
    @rule(error=texts, chance=chances)
    def fail(self, error, chance):
        began, self.used = self.now, self.used + 1
        self.change(transitions.fail(self.record, error, "", began, chance))
        assert self.record.state == (FAILED if self.used > self.policy.retries else WAITING)
        assert self.record.state == FAILED or self.policy.backoff <= self.record.due - began <= self.policy.max_backoff

    @running
    @rule(chance=chances)
    def lose(self, chance):
        is_free, self.used = not self.record.losses, self.used + 1
        self.change(transitions.lose(self.record, self.now, chance))
        assert self.record.state == (WAITING if is_free or self.used <= self.policy.retries else FAILED)

    @rule()
    def cancel(self):
        cancelled = transitions.cancel(self.record, self.now)
        assert (cancelled is None) == (self.record.state in FINAL)
        if cancelled is not None:
            self.change(cancelled)
            assert not transitions.is_held_by(cancelled, cancelled.token)

    @rule()
    def retry(self):
        retried = transitions.retry(self.record, self.now)
        assert (retried is not None) == (self.record.state in (FAILED, CANCELLED))
        if retried is not None:
            self.change(retried)
            self.used = 0

    @rule()
    def settle(self):
        self.record = self.record._replace(unsettled=False)

    @invariant()
    def keeps_what_it_was_given(self):
        record, first = self.record, self.first
        assert (record.args, record.parent, record.key, record.headers) == (
            b"\x90",
            first.parent,
            first.key,
            first.headers,
        )
        assert record.generation == self.generation

    @invariant()
    def expires_only_when_nobody_needs_it(self):
        record = self.record
        may_expire = record.state in (DONE, CANCELLED) and not record.parent and not record.unsettled
        assert (transitions.ttl_of(record) is not None) == may_expire

    @invariant()
    def is_stored_whole_with_its_format_and_needs(self):
        record, value = self.record, unpack(pack(dump(self.record)))
        assert load(JobRecord, "job/1/", value) == record
        if record.state != DONE and (record.parent or record.generation):
            assert value[0] != FORMAT


TestLife = Life.TestCase
TestLife.settings = settings(max_examples=40, stateful_step_count=20)


@given(st.integers(0, 24), st.none() | st.booleans() | st.integers(0, 9) | times | texts | st.binary(max_size=9))
def test_a_damaged_record_is_read_or_refused_as_unreadable(place, other):
    for kind, value in (
        (lambda value: load(JobRecord, "k", value), dump(JobRecord("f", parent="p"))),
        (lambda value: Step.load("k", value), Step("s", "step", 1.0).dump()),
    ):
        with pytest.raises(ValueUnreadable):
            kind([*value, other])
        value[place % len(value)] = other
        try:
            record = kind(value)
        except ValueUnreadable:
            continue
        assert isinstance(record.name, str)


FIRST_FIELDS = texts, texts, times, texts, st.binary(), times, texts, texts, st.integers(0, 10**6), times
LATER_TIMES = dict.fromkeys(("timeout", "ended", "cancelled_after", "position", "pause"), times)


@given(st.builds(Step, *FIRST_FIELDS, slot=st.integers(0, 10**6), **LATER_TIMES))
def test_a_step_survives_a_round_trip(step):
    assert Step.load("k", unpack(pack(step.dump()))) == step


def test_the_first_format_of_a_step_stays_readable():
    stored = [1, "labels#2", "map", 5.0, "<class 'str'>", b"", 0.0, "print_label", "0a1b", 2, 4.0]
    step = Step.load("k", stored)
    assert (step.name, step.job, step.child_ids("g")) == ("labels#2", "print_label", ["g.0a1b.0", "g.0a1b.1"])
    assert step.dump() == stored


@given(st.integers(0, 1_100))
def test_the_keys_of_children_sort_in_the_order_of_their_items(count):
    keys = [*map(job_key, Step("s", "map", 0.0, group="0a", children=count).child_ids("g"))]
    assert keys == sorted(set(keys))
    assert len(keys) == count


@given(st.dictionaries(texts, st.binary(min_size=1)), st.dictionaries(texts, times))
def test_jobs_and_alarms_share_a_snapshot(jobs, alarms):
    both = {JOB_TAG + job_id: Alarm(0.0, job=packed) for job_id, packed in jobs.items()}
    both |= {tag: Alarm(at) for tag, at in alarms.items()}
    assert unpack_snapshot(pack_snapshot(ActorSnapshot(1, b"\x80", {}, both))).alarms == both


@given(
    st.sampled_from(["*/20 * * * *", "30 2 * * *", "0 0 * * 0", "15 1-3 * * *"]),
    st.sampled_from(["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe"]),
    st.sampled_from([1_774_600_000, 1_792_750_000, 1_793_350_000]),  # shortly before clocks are changed
    st.integers(0, 400_000),
)
def test_the_latest_occurrence_is_the_one_that_stepping_reaches(expression, zone, start, downtime):
    first = last = following(expression, zone, start)
    while (found := following(expression, zone, last)) <= first + downtime:
        assert found > last
        last = found
    assert latest(expression, zone, first, first + downtime) == last
