"""Runs generated jobs through faults and compares them with their straight runs."""

import asyncio
from contextlib import suppress
from itertools import cycle

from clusterkit import ClusterError, Config, JobFailed, NoQuorum, current_job, errors, job
from clusterkit.runtime import Tasks, now
from clusterkit.testing import SimCluster
from tests.simulation.jobs.job_programs import LONG, LONGEST_STEP, MAY_FAIL, WORLD, World, child, execute, run_straight

CONFIG = Config(job_drain_timeout=LONGEST_STEP + 1)
TIMEOUT = 900.0  # seconds
REFUSED = "refused"  # in place of the result of a job that has rightly failed for the arguments of a step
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
        await sim.settle()  # this also runs on releases that lack `strict`
        await asyncio.sleep(3 if fault == "kill" else 0)  # its jobs run again before the next pause


async def result_with_an_operator(sim, handle, program):
    """Return a job's result, or `REFUSED`. The operator accepts other arguments only if they are just the time."""
    kinds = {statement[0] for statement in program}
    try:
        return await handle.result(TIMEOUT)
    except JobFailed as failure:
        if "--accept-arguments" not in failure.error or not kinds & {"clock", *MAY_FAIL}:
            raise
    if kinds & MAY_FAIL:
        return REFUSED
    while True:
        with suppress(NoQuorum):
            await sim.run("a", handle.retry(accept_arguments=True))
            return await handle.result(TIMEOUT)


def drop_unreached(expected, happened, refused):
    """Expect of each refused job only the beginning of its straight run, without a gap."""
    for key in refused:
        count = sum(effect[0] == key for effect in happened)
        for effect in [effect for effect in expected if effect[0] == key][count:]:
            del expected[effect]


async def problems_of(programs, faults, chance):
    """Return for each program's id how its result and effects differ from those of a straight run."""
    members = 1 if faults == ["late"] else 3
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
        with suppress(errors.JobEnded):
            await send(*message)

    async def result(handle):
        try:
            return await result_with_an_operator(sim, handle, programs[handle.id])
        except (ClusterError, TimeoutError) as error:
            return repr(error)

    async with SimCluster(members, app=app, config=CONFIG) as sim:
        WORLD[:], outside, kills = [world := World(send_unless_ended)], Tasks("outside"), []
        world.spawn = lambda work: outside.spawn(work, "sender")
        handles = [await sim["a"].jobs.enqueue("program", id=job_id) for job_id in programs]
        outside.spawn(disturb(sim, faults, chance, kills), "faults")
        results = await asyncio.gather(*map(result, handles))
        await outside.aclose()
    problems = {
        key: [] if got in (repr(expected[key]), REFUSED) else [f"{key} returned {got} instead of {expected[key]}"]
        for key, got in zip(programs, results, strict=True)
    }
    drop_unreached(effects, world.effects, [key for key, got in zip(programs, results, strict=True) if got == REFUSED])
    for effect in effects | world.effects:
        if not is_allowed(world.times[effect], effects[effect], kills):
            text = f"{effect} happened {world.effects[effect]} times instead of {effects[effect]}"
            problems[effect[0]].append(text)
    return problems


def is_allowed(times, expected, kills):
    """Return whether an effect has happened as in a straight run, apart from the tries that a kill has interrupted."""
    were_killed = all(any(0 <= kill - time <= LONGEST_STEP + STORING for kill in kills) for time in times[:-1])
    return were_killed and bool(times) == bool(expected)


FAULTS = {"waits": ["late"], "stops": ["stop", "stop", "late", "stop"], "kills": ["kill", "stop", "kill", "late"]}
