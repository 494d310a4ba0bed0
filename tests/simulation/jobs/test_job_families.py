"""Waking and cancelling, with two dispatchers whose every store operation is delayed at random and may fail."""

import asyncio
from contextlib import suppress

import pytest

from clusterkit import NoQuorum
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.history import NEVER
from clusterkit.jobs.model.records import CANCELLED, RUNNING, JobRecord
from clusterkit.jobs.storage import waking
from clusterkit.jobs.storage.family import Families
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.storage.waking import Waking
from clusterkit.runtime import rng, wall_time
from clusterkit.testing import SimCluster, simulate


class UnsteadyStore:
    """Pauses before and after each operation on one key, and may fail at either point."""

    def __init__(self, store, chance):
        self._store, self._chance = store, chance

    def __getattr__(self, name):
        method = getattr(self._store, name)

        async def unsteady(*args, **kwargs):
            await self._stumble()
            result = await method(*args, **kwargs)
            await self._stumble()
            return result

        return unsteady if name in ("get", "item", "put", "delete") else method

    async def _stumble(self):
        await asyncio.sleep(self._chance.random() ** 4)
        if self._chance.random() < 0.02:
            raise NoQuorum("no answer")


async def change_and_settle(table, dispatchers, job_id, change, delay):
    """Change a job, and then let each dispatcher settle it until that succeeds or the other one has done it."""

    async def settle(families):
        while (await table.read(job_id)).record.unsettled:
            with suppress(NoQuorum):
                await families.settle([job_id])

    await asyncio.sleep(delay)
    await table.change(job_id, change)
    await asyncio.gather(*map(settle, dispatchers))


def succeed(record):
    return transitions.succeed(record, b"", wall_time())


def suspend(record):
    return transitions.suspend(record, NEVER, "g")


async def unwoken_parents():
    """Let 60 parents begin to wait while their children end. Return those that still wait."""
    chance = rng("families")
    async with SimCluster(1) as sim:
        table = JobTable(store := sim["a"].store("jobs"))
        dispatchers = [Families(JobTable(UnsteadyStore(store, chance))) for _ in range(2)]

        async def is_woken(parent):
            children = [f"{parent}.g.{index}" for index in range(chance.randint(1, 3))]
            await table.add(parent, JobRecord("parent", RUNNING, attempts=1, generation=parent))
            await table.add_many((child, JobRecord("child", RUNNING, parent=parent)) for child in children)
            changes, some = {parent: suspend, **dict.fromkeys(children, succeed)}, dispatchers[: chance.randint(1, 2)]
            await asyncio.gather(*(change_and_settle(table, some, *item, chance.random()) for item in changes.items()))
            return (await table.read(parent)).record.due < NEVER

        parents = [f"p{number}" for number in range(60)]
        woken = await asyncio.gather(*map(is_woken, parents))
        return [parent for parent, is_awake in zip(parents, woken, strict=True) if not is_awake]


@pytest.mark.slow
@pytest.mark.half_long
@pytest.mark.simulation(seeds=3)
async def test_no_wake_up_is_lost():
    assert await unwoken_parents() == []


def test_the_checker_finds_a_parent_that_does_not_recheck_its_child(plants):
    is_unfinished, seen = Waking.is_unfinished, {}

    async def look_once(families, child):
        if (families, child) not in seen:
            seen[families, child] = await is_unfinished(families, child)
        return seen[families, child]

    plants.setattr(Waking, "is_unfinished", look_once)
    plants.find("waits", lambda seed: [f"{parent} waits" for parent in simulate(unwoken_parents, seed=seed)], range(5))


@pytest.mark.simulation(seeds=3)
async def test_a_cancellation_that_is_interrupted_still_reaches_all_descendants():
    async with SimCluster(1) as sim:
        table = JobTable(store := sim["a"].store("jobs"))
        jobs = {"root": JobRecord("f", generation="root")}
        for number in range(5):
            jobs[f"root.g.{number}"] = JobRecord("f", parent="root", generation=f"c{number}")
            jobs |= {f"c{number}.g.{index}": JobRecord("f", parent=f"root.g.{number}") for index in range(4)}
        await table.add_many(jobs.items())
        dispatchers = [Families(JobTable(UnsteadyStore(store, rng("families"))))]
        await change_and_settle(table, dispatchers, "root", lambda record: transitions.cancel(record, 1.0), 0)
        assert {(await table.read(job_id)).record.state for job_id in jobs} == {CANCELLED}


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize("order", [1, -1])
async def test_children_that_end_one_by_one_are_not_listed_each_time(order, monkeypatch):
    listings, children = [], waking.children_of
    monkeypatch.setattr(waking, "children_of", lambda *args: listings.append(args) or children(*args))
    async with SimCluster(1) as sim:
        table = JobTable(sim["a"].store("jobs"))
        ids, dispatchers = [f"p.g.{index:03}" for index in range(300)], [Families(table)]
        await table.add("p", JobRecord("parent", RUNNING, attempts=1, generation="p"))
        await table.add_many((child, JobRecord("child", RUNNING, parent="p")) for child in ids)
        await change_and_settle(table, dispatchers, "p", suspend, 0)
        for child in ids[::order]:
            assert (await table.read("p")).record.due == NEVER
            await change_and_settle(table, dispatchers, child, succeed, 0)
        assert (await table.read("p")).record.due < NEVER
        assert 0 < len(listings) < 20
