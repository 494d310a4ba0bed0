"""Jobs with steps, children and limits under the store's operator, and proof that the checker notices faults.

``-m long`` plays 500 seeds. To replay one:
``pytest tests/simulation/jobs/test_job_operator.py -k one_seed --seed 4711``.
"""

import logging

import pytest

from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.backlog import JobBacklog
from clusterkit.jobs.storage.family import Families
from clusterkit.jobs.working.lease import ClusterLimit
from clusterkit.jobs.working.step_store import StepStore
from clusterkit.testing import simulate
from tests.simulation.jobs.job_operator import JobOperator, a_day_with_jobs
from tests.support import idle
from tests.support.marks import long

LIMIT = 20_000.0  # seconds of virtual time: a member may start an hour late


def violations(seed, actions=None):
    return simulate(a_day_with_jobs, actions, seed=seed, limit=LIMIT).violations()


@pytest.fixture
def _no_crashes(caplog):
    """Members fail here as they are told to, but nothing may raise unexpectedly."""
    caplog.set_level(logging.ERROR)
    yield
    assert [record.getMessage() for record in caplog.get_records("call") if record.exc_info] == []


@pytest.mark.slow
@pytest.mark.usefixtures("_no_crashes")
@pytest.mark.simulation(limit=LIMIT)
async def test_job_guarantees_hold_for_one_seed():
    operator = await a_day_with_jobs()
    assert operator.violations() == [], operator.evidence.faults
    assert any(operator.accepted.values())


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.usefixtures("_no_crashes")
@pytest.mark.parametrize("seed", [1])
def test_job_guarantees_hold_for_a_fixed_seed(seed):
    assert violations(seed) == []


@pytest.mark.long
@pytest.mark.repeats("test_job_guarantees_hold_for_a_fixed_seed")
@pytest.mark.timeout(3600)
@pytest.mark.usefixtures("_no_crashes")
@pytest.mark.parametrize("first", range(0, 500, 50))
def test_job_guarantees_hold_for_hundreds_of_seeds(first):
    assert {seed: found for seed in range(first, first + 50) if (found := violations(seed))} == {}


def stored_steps_are_not_found(monkeypatch):
    find = StepStore.find

    async def forget(store, name):
        step, is_stopping = await find(store, name)
        return None if name.endswith("charge") else step, is_stopping

    monkeypatch.setattr(StepStore, "find", forget)
    return "ran again"


def an_ended_child_is_settled_without_waking_its_parent(monkeypatch):
    succeed = transitions.succeed
    monkeypatch.setattr(transitions, "succeed", lambda *a, **k: succeed(*a, **k)._replace(unsettled=False))
    return "never ends"


def a_cancellation_stops_at_the_parent(monkeypatch):
    async def cancel_nothing(*_):
        pass

    monkeypatch.setattr(Families, "_cancel_children", cancel_nothing)
    return "never ends"


def retry_forgets_the_steps(monkeypatch):
    retry = transitions.retry
    monkeypatch.setattr(transitions, "retry", lambda *args: (found := retry(*args)) and found._replace(generation=""))
    return "ran again"


def limits_always_have_room(monkeypatch):
    """The dispatcher keeps limits too, so a fault of the workers alone shows only in rare seeds."""

    async def grant(*_):
        return True

    monkeypatch.setattr(ClusterLimit, "acquire", grant)
    monkeypatch.setattr(JobBacklog, "_is_limited", lambda *_: False)
    monkeypatch.setattr(JobBacklog, "_is_held", lambda *_: False)
    return "was exceeded"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        stored_steps_are_not_found,
        an_ended_child_is_settled_without_waking_its_parent,
        a_cancellation_stops_at_the_parent,
        long(retry_forgets_the_steps),
        limits_always_have_room,
    ],
)
def test_a_planted_fault_is_noticed(plant, plants):
    expected = plant(plants)
    plants.setattr("tests.simulation.jobs.job_operator.TIMEOUT", 30.0)
    actions = [JobOperator.crash_loop]
    plants.find(expected, lambda seed: violations(seed, actions), range(1, 9))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_job_is_accepted(plants)
    plants.find("no job is accepted", lambda seed: violations(seed, [JobOperator.crash_loop]), [1])
