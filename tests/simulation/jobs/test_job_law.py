"""The law of steps: a job's result and effects are those of one straight run, through waits, late runs and graceful stops.

A job whose steps get other arguments in a later run may fail instead, before it has any further effect. A kill may
repeat only the steps that were running. `tests.simulation.jobs.job_programs` has the programs and the model.
"""

import asyncio
import logging

import pytest

from clusterkit.jobs.member import Jobs
from clusterkit.jobs.model import history
from clusterkit.jobs.model.step_order import StepOrder
from clusterkit.jobs.running import run, step_arguments
from clusterkit.jobs.running.run import Run
from clusterkit.jobs.storage.family import Families
from clusterkit.jobs.working import step_store
from clusterkit.runtime import rng
from clusterkit.testing import simulate
from tests.simulation.jobs.job_law import FAULTS, problems_of
from tests.simulation.jobs.job_programs import UNSTEADY, generate, generate_unsteady
from tests.support import idle
from tests.support.marks import long


async def violations(faults):
    """Run some programs. Without stops and kills one member is enough, which leaves time for more programs."""
    chance = rng("programs")
    programs = {f"job-{number}": generate(chance) for number in range(12 if faults == ["late"] else 4)}
    programs |= {kind: generate_unsteady(rng(kind), kind) for kind in UNSTEADY}
    return [problem for problems in (await problems_of(programs, faults, chance)).values() for problem in problems]


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "clusterkit")


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "faults"), [*enumerate(FAULTS)])
def test_a_job_does_what_a_straight_run_does(seed, faults):
    assert simulate(lambda: violations(FAULTS[faults]), seed=seed) == []


@pytest.mark.law
@pytest.mark.long
@pytest.mark.parametrize("faults", FAULTS)
@pytest.mark.parametrize("seed", range(100, 200))
def test_a_job_does_what_a_straight_run_does_with_more_seeds(seed, faults):
    assert simulate(lambda: violations(FAULTS[faults]), seed=seed) == []


WRONG_EFFECTS, WRONG_RESULT = "times instead of", "returned ["  # a job that fails returns no list


def hiding(monkeypatch, is_hidden):
    find = step_store.StepStore.find

    async def find_others(self, key):
        step, is_stopping = await find(self, key)
        return None if step and not step.is_wait and is_hidden(step) else step, is_stopping

    monkeypatch.setattr(step_store.StepStore, "find", find_others)


def failed_steps_run_again(monkeypatch):
    hiding(monkeypatch, lambda step: step.error)
    return WRONG_EFFECTS


def cancelled_steps_run_again(monkeypatch):
    hiding(monkeypatch, lambda step: step.cancelled_after)
    return WRONG_EFFECTS


def waits_end_in_the_wrong_order(monkeypatch):
    ended = StepOrder.ended
    monkeypatch.setattr(StepOrder, "ended", lambda self, key, time: ended(self, key, -time))
    return WRONG_RESULT


def a_late_run_ends_all_waits_at_once(monkeypatch):
    admit = StepOrder._admit
    monkeypatch.setattr(StepOrder, "_admit", lambda self, wall, quiet, **_: admit(self, wall, quiet, is_running=False))
    return WRONG_RESULT


def the_stored_order_is_ignored(monkeypatch):
    monkeypatch.setattr(step_store, "overview_of", lambda *args: history.overview_of(*args)._replace(positions={}))
    return WRONG_RESULT


def a_value_is_taken_twice(monkeypatch):
    monkeypatch.setattr(step_store, "overview_of", lambda *args: history.overview_of(*args)._replace(taken={}))
    return WRONG_RESULT


def the_ends_of_waits_are_not_stored(monkeypatch):
    monkeypatch.setattr(Run, "_save", lambda self: asyncio.sleep(0))
    return WRONG_RESULT


def a_draining_worker_begins_new_steps(monkeypatch):
    monkeypatch.setattr(Jobs, "_outlives_node", lambda self: False)
    return WRONG_EFFECTS


def arguments_are_not_compared(monkeypatch):
    monkeypatch.setattr(run, "check_same", lambda stored, step: None)
    return "'unsteady/1') happened 0 times"


def the_job_can_catch_its_divergence(monkeypatch):
    monkeypatch.setattr(Run, "_require", lambda self, replay, *args: replay(*args))
    return "'charge 100') happened 1 times"


def a_lost_change_is_not_noticed(monkeypatch):
    monkeypatch.setattr(run.StepCall, "note_changes", lambda self: None)
    return "('lost change', 'charge 100') happened"


def a_returned_change_is_not_repeated(monkeypatch):
    monkeypatch.setattr(step_arguments, "_overwrite", lambda target, source: None)
    return "returned change returned JobFailed"


def the_order_of_a_set_counts(monkeypatch):
    text = step_arguments._text
    monkeypatch.setattr(
        step_arguments, "_text", lambda value, long: text([*value] if type(value) is set else value, long)
    )
    return "other order returned JobFailed"


def accepted_steps_run_again(monkeypatch):
    async def delete_steps(self, job_id):
        for key in await self.stored_steps((await self._table.read(job_id)).record.generation):
            await self._store.delete(key)

    monkeypatch.setattr(Families, "accept_arguments", delete_steps)
    return "('clock', 'first') happened 2 times"


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        failed_steps_run_again,
        waits_end_in_the_wrong_order,
        a_late_run_ends_all_waits_at_once,
        arguments_are_not_compared,
        the_job_can_catch_its_divergence,
        a_lost_change_is_not_noticed,
        long(a_returned_change_is_not_repeated),
        long(the_order_of_a_set_counts),
        long(accepted_steps_run_again),
        long(a_draining_worker_begins_new_steps),
        long(cancelled_steps_run_again),
        long(the_stored_order_is_ignored),
        long(a_value_is_taken_twice),
        long(the_ends_of_waits_are_not_stored),
    ],
)
def test_a_planted_fault_is_noticed(plant, plants):
    rule = plant(plants)
    faults = FAULTS["stops" if plant is a_draining_worker_begins_new_steps else "waits"]
    plants.find(rule, lambda seed: simulate(violations, faults, seed=seed), range(1, 9))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_job_starts(plants)
    plants.find("happened 0 times", lambda seed: simulate(violations, FAULTS["waits"], seed=seed), [0])
