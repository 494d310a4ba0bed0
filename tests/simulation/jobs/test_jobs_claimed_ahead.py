"""Quick jobs are claimed before they have a slot. A crash, a cancellation and a pause must treat them as waiting."""

import asyncio

import pytest

from clusterkit import current_job, job
from clusterkit.testing import SimCluster

simulation = pytest.mark.simulation(seed=1)
QUICK, LATER = 60, 20


class Queue:
    """Quick jobs, then one that keeps the only slot until ``gate`` is set, then quick ones that wait for that slot."""

    def __init__(self):
        self.started, self.is_blocked, self.gate = [], asyncio.Event(), asyncio.Event()

        @job(retries=0)
        async def note(number: int) -> int:
            self.started.append(number)
            if number == QUICK:
                self.is_blocked.set()
                await self.gate.wait()
            return current_job().attempt

        self.job = note

    async def fill(self, jobs, worker):
        """Return the handles of the jobs that were claimed ahead."""
        handles = await jobs.enqueue_many(self.job, [(number,) for number in range(QUICK + 1 + LATER)])
        worker.jobs.work(self.job, concurrency=1)
        await self.is_blocked.wait()
        await asyncio.sleep(0.05)
        later = [handle for number, handle in enumerate(handles) if number not in self.started]
        ahead = [handle for handle in later if (await handle.info()).state == "running"]
        assert ahead
        return ahead


@simulation
async def test_a_crash_uses_no_attempt_of_jobs_that_were_claimed_ahead():
    queue = Queue()
    async with SimCluster(3) as sim:
        ahead = await queue.fill(sim["a"].jobs, sim["b"])
        sim.crash("b", reset=True)
        queue.gate.set()
        sim["a"].jobs.work(queue.job)
        assert {await handle.result() for handle in ahead} == {1}


@simulation
async def test_a_cancelled_job_that_was_claimed_ahead_does_not_start():
    queue = Queue()
    async with SimCluster(1) as sim:
        cancelled, *others = await queue.fill(sim["a"].jobs, sim["a"])
        [number] = (await cancelled.info()).args
        await cancelled.cancel()
        await asyncio.sleep(0.02)
        queue.gate.set()
        await others[-1].result()
        assert number not in queue.started


@simulation
async def test_no_job_that_was_claimed_ahead_starts_after_a_pause():
    queue = Queue()
    async with SimCluster(1) as sim:
        await queue.fill(sim["a"].jobs, sim["a"])
        asyncio.get_running_loop().call_later(0.05, queue.gate.set)
        await sim["a"].jobs.pause(queue.job)
        started = len(queue.started)
        await asyncio.sleep(2)
        assert len(queue.started) == started


@simulation
async def test_the_wait_for_a_slot_is_not_part_of_the_job_duration():
    queue = Queue()
    async with SimCluster(1) as sim:
        first, *_ = await queue.fill(sim["a"].jobs, sim["a"])
        queue.gate.set()
        await first.result()
        info = await first.info()
        assert (info.finished_at - info.started_at).total_seconds() < 0.01  # virtual time
