"""Unique, debounced and expiring jobs with competing producers and kills, and proof that the checker notices faults.

``-m long`` plays 500 seeds. To replay one:
``pytest tests/simulation/jobs/test_competing_producers.py -k one_seed --seed 4711``.
"""

import pytest

from clusterkit.jobs.model import transitions, uniqueness
from clusterkit.jobs.model.uniqueness import POINTERS, Holder
from clusterkit.jobs.storage.expiry import Expiry
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.working.attempt import JobAttempt
from clusterkit.services.store.store import Store
from clusterkit.testing import simulate
from tests.simulation.jobs.job_producers import contest
from tests.support import idle
from tests.support.marks import long


def violations(seed, members=1):
    return simulate(contest, members, seed=seed).violations()


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.simulation
@pytest.mark.parametrize("members", [1, 3])
async def test_the_promises_hold_for_one_seed(members, caplog):
    played = await contest(members)
    assert played.violations() == []
    assert [entry.message for entry in caplog.records if entry.exc_info and "bad luck" not in entry.message] == []
    assert {(call.replaces, call.is_duplicate) for call in played.calls} >= {(True, True), (False, True)}
    assert {record.state for record in played.finals.values()} == {"done", "cancelled"}


@pytest.mark.long
@pytest.mark.repeats("test_the_promises_hold_for_one_seed")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 500, 50))
def test_the_promises_hold_for_hundreds_of_seeds(first):
    seeds = range(first, first + 50)
    assert {seed: found for seed in seeds if (found := violations(seed, 3 if seed % 2 else 1))} == {}


@pytest.mark.slow
def test_a_duplicate_may_remove_the_deadline():
    assert violations(873916339) == []


def misjudge(monkeypatch, wrong):
    """Let ``wrong`` turn the right judgement of a record into another one."""
    holder_of = uniqueness.holder_of
    monkeypatch.setattr(uniqueness, "holder_of", lambda *args: wrong(holder_of(*args), args[2]))


def a_pointer_is_moved_unconditionally(monkeypatch):
    put = Store.put

    def force(store, key, value, **options):
        return put(store, key, value, **({} if key.startswith(POINTERS) else options))

    monkeypatch.setattr(Store, "put", force)
    return "waited for one key"


def an_unconfirmed_job_is_passed_over(monkeypatch):
    misjudge(monkeypatch, lambda holder, _: Holder.NONE if holder is Holder.UNCONFIRMED else holder)
    return "waited for one key"


def an_unconfirmed_job_is_relied_on(monkeypatch):
    misjudge(monkeypatch, lambda holder, _: Holder.WAITING if holder is Holder.UNCONFIRMED else holder)
    return "is lost"


def a_running_job_holds_its_key(monkeypatch):
    misjudge(monkeypatch, lambda holder, record: Holder.WAITING if record and record.state == "running" else holder)
    return "not started since"


def a_replacement_that_has_lost_to_a_claim_counts(monkeypatch):
    write = JobTable.write

    async def ignore(table, job_id, record, version, **options):
        stored = await table.read(job_id)
        is_overtaken = record.created and not record.token and stored and stored.record.state == "running"
        return version if is_overtaken else await write(table, job_id, record, version, **options)

    monkeypatch.setattr(JobTable, "write", ignore)
    return "kept earlier arguments"


def a_tentative_job_stays(monkeypatch):
    monkeypatch.setattr(transitions, "_TENTATIVE_TTL", None)
    return "is left"


def a_replacement_keeps_the_deadline(monkeypatch):
    replace = uniqueness.replace
    monkeypatch.setattr(uniqueness, "replace", lambda old, new: replace(old, new)._replace(expires=old.expires))
    return "expired early"


def no_notice_is_written(monkeypatch):
    async def skip(*_):
        pass

    monkeypatch.setattr(Expiry, "announce", skip)
    return "never ends"


def workers_rely_on_the_dispatcher(monkeypatch):
    async def is_late(attempt):
        attempt._record = attempt._record._replace(expires=0.0)

    monkeypatch.setattr(JobAttempt, "_drop_if_overdue", is_late)
    return "started late"


def a_retry_keeps_the_deadline(monkeypatch):
    fail = transitions.fail
    monkeypatch.setattr(transitions, "fail", lambda old, *a, **k: fail(old, *a, **k)._replace(expires=old.expires))
    return "after it had run"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        a_pointer_is_moved_unconditionally,
        long(an_unconfirmed_job_is_passed_over),
        long(an_unconfirmed_job_is_relied_on),
        a_running_job_holds_its_key,
        long(a_replacement_that_has_lost_to_a_claim_counts),
        long(a_tentative_job_stays),
        long(a_replacement_keeps_the_deadline),
        no_notice_is_written,
        long(workers_rely_on_the_dispatcher),
        long(a_retry_keeps_the_deadline),
    ],
)
def test_a_planted_fault_is_noticed(plant, plants):
    plants.find(plant(plants), violations, range(1, 9))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_job_starts(plants)
    plants.find("never ends", violations, [1])
