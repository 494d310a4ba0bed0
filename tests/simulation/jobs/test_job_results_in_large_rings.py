"""In a large ring, a node reads a job a few times before it opens a watch, which asks every member."""

import asyncio

import pytest

from clusterkit import NoQuorum, job
from clusterkit.jobs.member import Jobs
from clusterkit.services.store.store import Store
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=1)


@job(name="nap")
async def nap(seconds: float) -> str:
    await asyncio.sleep(seconds)
    return "rested"


@pytest.mark.parametrize(("seconds", "needs_watch"), [(0.2, False), (20, True)])
async def test_a_result_arrives_even_if_no_watch_can_be_opened(monkeypatch, seconds, needs_watch):
    attempts, watch = [], Store.watch

    def refuse_for_this_job(self, prefix="", **options):
        if prefix.endswith("first/"):
            attempts.append(prefix)
            raise NoQuorum("the ring is overloaded")
        return watch(self, prefix, **options)

    monkeypatch.setattr(Jobs, "_watch_cost", lambda _: 32)
    monkeypatch.setattr(Store, "watch", refuse_for_this_job)
    async with SimCluster(3) as sim:
        sim["b"].jobs.work(nap)
        await (await sim["a"].jobs.enqueue(nap, 0, id="warm up")).result()
        handle = await sim["a"].jobs.enqueue(nap, seconds, id="first")
        assert await handle.result() == "rested"
        assert bool(attempts) == needs_watch
        assert len(attempts) <= seconds / 2  # it reads between the attempts
