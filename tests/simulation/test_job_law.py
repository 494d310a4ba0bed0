"""The law of steps: a job's result and effects are those of one straight run, through waits, late runs and graceful stops.

A kill may repeat only the steps that were running. `tests.simulation.job_programs` has the programs and the model.
"""

import asyncio
import logging
from contextlib import suppress
from itertools import cycle

import pytest

from clusterkit import ClusterError, Config, JobEnded, NoQuorum, current_job, job
from clusterkit.jobs.member import Jobs
from clusterkit.jobs.model import history
from clusterkit.jobs.model.step_order import StepOrder
from clusterkit.jobs.running.run import Run
from clusterkit.jobs.working import step_store
from clusterkit.runtime import Tasks, now, rng
from clusterkit.testing import SimCluster, simulate
from tests.simulation.job_programs import LONG, LONGEST_STEP, WORLD, World, child, execute, generate, run_straight
from tests.support.marks import long

CONFIG = Config(job_drain_timeout=LONGEST_STEP + 1)
TIMEOUT = 900.0  # seconds
STORING = 0.5  # seconds after its end in which a step still counts as running


async def disturb(sim, faults, chance, kills):
    """Stop and kill the parents' worker, and keep them from running until both sides of their races have ended."""
    for fault in cycle(faults):
        await asyncio.sleep(chance.uniform(1, 5))
        if fault == "late":
            await sim.run("a", sim["a"].jobs.pause("program"))
            await asyncio.sleep(LONG + 5)
            await sim.run("a", sim["a"].jobs.resume("program"))
            continue
        if fault == "kill":
            kills.append(now())
            sim.crash("c", reset=True)
        else:
            await sim.stop("c")
        await sim.start("c")
        await sim.settle()
        await asyncio.sleep(3 if fault == "kill" else 0)  # its jobs run again before the next pause


async def violations(faults):
    """Run some programs. Without stops and kills one member is enough, which leaves time for more programs."""
    chance, (members, jobs) = rng("programs"), (1, 12) if faults == ["late"] else (3, 4)
    programs = {f"job-{number}": generate(chance) for number in range(jobs)}
    expected, effects = await run_straight(programs)

    @job(retries=100, backoff=0, retry_on=())
    async def program() -> str:
        return repr(await execute(current_job(), programs[current_job().id]))

    async def app(node):
        if node.id.name == "a":
            node.jobs.work(child, concurrency=200)
        if node.id.name == "c" or members == 1:
            node.jobs.work(program, concurrency=200)

    async def send(job_id, name, value, sent_id):
        while True:
            with suppress(NoQuorum):
                return await sim.run("a", sim["a"].jobs.handle(job_id).send(name, value, id=sent_id))

    async def send_unless_ended(*message):
        with suppress(JobEnded):
            await send(*message)

    async def result(handle):
        try:
            return await handle.result(TIMEOUT)
        except (ClusterError, TimeoutError) as error:
            return repr(error)

    async with SimCluster(members, app=app, config=CONFIG) as sim:
        WORLD[:], outside, kills = [world := World(send_unless_ended)], Tasks("outside"), []
        world.spawn = lambda work: outside.spawn(work, "sender")
        handles = [await sim["a"].jobs.enqueue("program", id=job_id) for job_id in programs]
        outside.spawn(disturb(sim, faults, chance, kills), "faults")
        results = await asyncio.gather(*map(result, handles))
        await outside.aclose()
    wrong = {key: got for key, got in zip(programs, results, strict=True) if got != repr(expected[key])}
    return [f"{key} returned {got} instead of {expected[key]}" for key, got in wrong.items()] + [
        f"{effect} happened {world.effects[effect]} times instead of {effects[effect]}"
        for effect in effects | world.effects
        if not is_allowed(world.times[effect], effects[effect], kills)
    ]


def is_allowed(times, expected, kills):
    """Return whether an effect has happened as in a straight run, apart from the tries that a kill has interrupted."""
    were_killed = all(any(0 <= kill - time <= LONGEST_STEP + STORING for kill in kills) for time in times[:-1])
    return were_killed and bool(times) == bool(expected)


FAULTS = {"waits": ["late"], "stops": ["stop", "stop", "late", "stop"], "kills": ["kill", "stop", "kill", "late"]}


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "clusterkit")


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "faults"), [*enumerate(FAULTS)])
def test_a_job_does_what_a_straight_run_does(seed, faults):
    assert simulate(lambda: violations(FAULTS[faults]), seed=seed) == []


@pytest.mark.long
@pytest.mark.parametrize("faults", FAULTS)
@pytest.mark.parametrize("seed", range(100, 200))
def test_a_job_does_what_a_straight_run_does_with_more_seeds(seed, faults):
    assert simulate(lambda: violations(FAULTS[faults]), seed=seed) == []


def hiding(monkeypatch, is_hidden):
    find = step_store.StepStore.find

    async def find_others(self, key):
        step, is_stopping = await find(self, key)
        return None if step and not step.is_wait and is_hidden(step) else step, is_stopping

    monkeypatch.setattr(step_store.StepStore, "find", find_others)


def failed_steps_run_again(monkeypatch):
    hiding(monkeypatch, lambda step: step.error)


def cancelled_steps_run_again(monkeypatch):
    hiding(monkeypatch, lambda step: step.cancelled_after)


def waits_end_in_the_wrong_order(monkeypatch):
    ended = StepOrder.ended
    monkeypatch.setattr(StepOrder, "ended", lambda self, key, time: ended(self, key, -time))


def a_late_run_ends_all_waits_at_once(monkeypatch):
    admit = StepOrder._admit
    monkeypatch.setattr(StepOrder, "_admit", lambda self, wall, quiet, **_: admit(self, wall, quiet, is_running=False))


def the_stored_order_is_ignored(monkeypatch):
    monkeypatch.setattr(step_store, "overview_of", lambda *args: history.overview_of(*args)._replace(positions={}))


def a_value_is_taken_twice(monkeypatch):
    monkeypatch.setattr(step_store, "overview_of", lambda *args: history.overview_of(*args)._replace(taken={}))


def the_ends_of_waits_are_not_stored(monkeypatch):
    monkeypatch.setattr(Run, "_save", lambda self: asyncio.sleep(0))


def a_draining_worker_begins_new_steps(monkeypatch):
    monkeypatch.setattr(Jobs, "_outlives_node", lambda self: False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        failed_steps_run_again,
        waits_end_in_the_wrong_order,
        a_late_run_ends_all_waits_at_once,
        long(a_draining_worker_begins_new_steps),
        long(cancelled_steps_run_again),
        long(the_stored_order_is_ignored),
        long(a_value_is_taken_twice),
        long(the_ends_of_waits_are_not_stored),
    ],
)
def test_a_planted_fault_is_noticed(plant, monkeypatch):
    plant(monkeypatch)
    faults = FAULTS["stops" if plant is a_draining_worker_begins_new_steps else "waits"]
    assert any(simulate(lambda: violations(faults), seed=seed) for seed in range(1, 9))
