"""Jobs, cron, locks and watches on members that share a database and cannot reach each other."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from clusterkit import JobCancelled, LockTimeout, Synced, current_job, job
from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.model.records import WORKER, member_of
from tests.support.nodes import QUICK, eventually

SLEEPER = """
import asyncio, sys
from clusterkit import Config, Node, job

@job(cluster_concurrency=1)
async def export(name):
    print("running", flush=True)
    await asyncio.sleep(600)

async def main():
    async with Node("other", database=sys.argv[1], config=Config(lock_lease=600.0)) as node:
        node.jobs.work(export)
        await node.run_until_signal()

asyncio.run(main())
"""


class Work:
    """A job that records its runs, and ends when the test says so."""

    def __init__(self, **options):
        self.runs, self.running, self.most, self.may_finish = [], 0, 0, asyncio.Event()

        @job(name="export", **options)
        async def export(name: str) -> str:
            self.runs.append(name)
            self.running += 1
            self.most = max(self.most, self.running)
            try:
                current_job().progress(1, 2)
                await self.may_finish.wait()
                await asyncio.sleep(0.02)
            finally:
                self.running -= 1
            return name

        self.job = export

    def work(self, node):
        node.jobs.work(self.job)


def do_nothing(node):
    pass


@pytest.mark.parametrize("cause", ["a namesake", "a firewall"])
async def test_a_running_job_is_not_taken_from_a_live_worker(site, cause):
    work = Work(cluster_concurrency=1)
    busy, other = (
        (await site.stranger(do_nothing), None) if cause == "a namesake" else await site.form("ab", do_nothing)
    )
    work.work(busy)
    handle = await busy.jobs.enqueue(work.job, "first")
    await eventually(lambda: work.runs)
    if other is None:
        other = await site.stranger(work.work)
    else:
        work.work(other)
        await site.split(["a"], ["b"])
    waiting = await other.jobs.enqueue(work.job, "second")
    await asyncio.sleep(2)
    assert work.runs == ["first"]
    work.may_finish.set()
    assert [await handle.result(60), await waiting.result(60)] == ["first", "second"]
    assert (await handle.info()).attempts == 1


@pytest.mark.half_long
async def test_both_sides_share_the_jobs_and_their_limit(start_separated):
    work = Work(cluster_concurrency=2)
    work.may_finish.set()
    nodes = await start_separated(work.work)
    names = [f"job-{number:02}" for number in range(20)]
    handles = [await nodes[number % 2].jobs.enqueue(work.job, name) for number, name in enumerate(names)]
    assert [await handle.result(120) for handle in handles] == names
    assert sorted(work.runs) == names
    assert work.most <= 2


@pytest.mark.half_long
async def test_progress_and_cancellation_cross_the_gap(start_separated):
    work = Work()
    producer, worker = await start_separated(do_nothing)
    work.work(worker)
    handle = await producer.jobs.enqueue(work.job, "slow")
    async with asyncio.timeout(60):
        async for info in handle.watch():
            if info.progress is not None and info.progress.done == 1:
                await handle.cancel()
    with pytest.raises(JobCancelled):
        await handle.result(60)
    await eventually(lambda: not work.running)
    assert work.runs == ["slow"]


@pytest.mark.half_long
async def test_each_occurrence_of_a_schedule_runs_once(start_separated):
    occurrences = []

    @job
    async def tick() -> None:
        occurrences.append(current_job().id)

    for node in await start_separated(do_nothing):
        await node.jobs.cron(tick, "* * * * * *", overlap=True)
    await eventually(lambda: len(occurrences) >= 3)
    assert len(set(occurrences)) == len(occurrences)


@pytest.mark.slow
async def test_a_worker_keeps_its_job_schedule_and_locks_when_it_is_removed_and_rejoins(site):
    work, ticks = Work(), []

    @job
    async def tick() -> None:
        ticks.append(current_job().id)

    a, _, c = await site.form("abc", do_nothing, replace(QUICK, auto_remove_after=1.0))
    work.work(c)
    await c.jobs.cron(tick, "* * * * * *")
    handle = await a.jobs.enqueue(work.job, "long")
    await eventually(lambda: work.runs)
    work.work(a)
    await site.split(["a", "b"], ["c"])
    await eventually(lambda: a.ring.member("c") is None)
    incarnation = c.id.incarnation
    site.reconnect()
    await eventually(lambda: c.id.incarnation != incarnation)
    async with c.lock("stock"):
        with pytest.raises(LockTimeout):
            async with a.lock("stock", timeout=0):
                pytest.fail("both hold the lock")
    await eventually(lambda: "c" in a.ring)
    before = len(ticks)
    await eventually(lambda: len(ticks) > before + 2)
    work.may_finish.set()
    assert (await handle.result(60), work.runs) == ("long", ["long"])


async def test_the_job_of_a_killed_process_does_not_wait_for_its_lease(database):
    work = Work(cluster_concurrency=1)
    work.may_finish.set()
    [node] = await database.start()
    root, pipe = Path(__file__).parents[4], asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", SLEEPER, database.url, cwd=root, stdout=pipe)
    try:
        handle = await node.jobs.enqueue(work.job, "orphan")
        assert await child.stdout.readline() == b"running\n"
        work.work(node)
    finally:
        child.kill()
        await child.communicate()
    assert await handle.result(60) == "orphan"


async def test_the_number_in_a_workers_label_is_above_any_incarnation(database):
    [node] = await database.start()
    work = Work()
    work.may_finish.set()
    work.work(node)
    await (await node.jobs.enqueue(work.job, "first")).result(60)
    [worker] = [key.removeprefix(WORKER) async for key, _ in node.store(STORE).items(WORKER)]
    assert member_of(worker) == node.id.name
    assert int(worker.partition("/")[2]) >= 2**64


async def test_two_rings_that_run_one_job_are_reported_once(site, caplog):
    @job
    async def only_here() -> None: ...

    work = Work()
    await site.stranger(lambda node: node.jobs.work(work.job, only_here), "shop")
    await site.stranger(work.work, "staging")

    def warnings():
        return sorted(record.args for record in caplog.records if record.name == "clusterkit.jobs")

    await eventually(lambda: len(warnings()) >= 2)
    await asyncio.sleep(1)
    assert warnings() == [("shop", "staging", "export"), ("staging", "shop", "export")]


@pytest.mark.half_long
async def test_locks_elections_and_once_exclude_the_other_side(start_separated):
    one, other = await start_separated(do_nothing)
    async with one.elected("leader") as first:
        with pytest.raises(LockTimeout):
            async with other.lock("leader", timeout=1):
                pytest.fail("both sides hold the lock")
        token = first.token
    async with other.elected("leader") as second:
        assert second.token > token
    ran = await asyncio.gather(*(node.once("report", lambda: asyncio.sleep(0.1)) for node in (one, other)))
    assert sorted(ran) == [False, True]


@pytest.mark.half_long
async def test_stores_and_watches_see_the_other_side(start_separated):
    one, other = (node.store("stock") for node in await start_separated(do_nothing))
    async with other.watch() as changes, asyncio.timeout(60):
        assert await anext(changes) == Synced()
        await one.put("pears", 1)
        assert (await other.get("pears"), (await anext(changes)).value) == (1, 1)
