"""Drainers that compete, pause and die, while finished jobs expire. Each committed row becomes a job exactly once."""

import asyncio
import random
from contextlib import asynccontextmanager, suppress

import pytest

from clusterkit import Conflict, job
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.jobs.declaring.preparing import prepare
from clusterkit.jobs.model.outbox import new_row
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.transactions import draining
from clusterkit.jobs.transactions.collecting import _Passes
from clusterkit.jobs.transactions.draining import Drain
from clusterkit.runtime import Tasks
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation

seeds = pytest.mark.parametrize("seed", [*range(8), *(pytest.param(n, marks=pytest.mark.long) for n in range(8, 100))])

RAN = []


@job(keep_result=0.2)
async def note(number: int) -> None:
    RAN.append(number)


class Rows:
    """An outbox in memory. It awaits ``pause`` before and after each query."""

    name = "memory"

    def __init__(self, pause=lambda: asyncio.sleep(0)):
        self.rows = {}
        self.pause = pause

    def insert(self, number, job_id="", **options):
        """Return what a commit adds to ``rows``."""
        record = prepare(job_type(note), [number], {}, {}, 10_000, options)
        row = new_row(job_id or f"job-{number}", record, number.to_bytes(4))
        return {row.id: row}

    def commit(self, number, job_id="", **options):
        self.rows |= self.insert(number, job_id, **options)

    async def read(self, after, limit):
        await self.pause()
        rows = sorted(row for row in self.rows.values() if row.id > after)[:limit]
        await self.pause()
        return rows

    async def rows_of(self, job_id):
        return sorted(row for row in self.rows.values() if row.job_id == job_id)

    def close(self):
        pass

    def marked(self, row, mark):
        return row._replace(mark=row.mark or mark)

    async def mark(self, ids, mark):
        await self.pause()
        rows = {row_id: self.marked(self.rows[row_id], mark) for row_id in ids if row_id in self.rows}
        self.rows |= rows
        await self.pause()
        return {row.id: row.mark for row in rows.values()}

    async def delete(self, ids):
        await self.pause()
        for row_id in ids:
            self.rows.pop(row_id, None)


class SlowTable(JobTable):
    def __init__(self, node, pause):
        super().__init__(node.store("clusterkit.jobs"))
        self.pause = pause

    async def write(self, *args):
        await self.pause()
        return await super().write(*args)


@asynccontextmanager
async def competing_drainers(chance):
    """Yield a queue with a worker, and its outbox. At the end, wait until all jobs have run."""
    RAN.clear()

    async def pause():
        await asyncio.sleep(chance.choice([0.001, 0.001, 0.01, 0.05, 2]))

    async def drain_and_die(node):
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(chance.choice([0.02, 0.1, 3, 30])):
                    await Drain(SlowTable(node, pause), outbox).run()

    outbox = Rows(pause)
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(note)
        drainers = [asyncio.create_task(drain_and_die(sim["a"])) for _ in range(3)]
        yield sim["a"].jobs, outbox
        async with asyncio.timeout(600):
            while outbox.rows:
                await asyncio.sleep(1)
        await asyncio.sleep(10)
        assert not any(drainer.done() for drainer in drainers)
        for drainer in drainers:
            drainer.cancel()
        await asyncio.wait(drainers)


async def compete(seed, count=12):
    """Return the numbers of the jobs that have run. Every third is unique, and every third is delayed."""
    async with competing_drainers(chance := random.Random(seed)) as (_, outbox):
        for number in range(count):
            outbox.commit(number, **[{}, {"unique_key": number}, {"delay": 0.5}][number % 3])
            await asyncio.sleep(chance.choice([0, 0.05, 1]))
    return sorted(RAN)


@seeds
async def test_each_row_runs_once(seed):
    assert await compete(seed) == [*range(12)]


async def test_the_check_finds_a_mark_that_can_change(plants):
    plants.setattr(Rows, "marked", lambda _, row, mark: row._replace(mark=mark))
    with plants.watching():
        for seed in range(30):
            ran = await compete(seed)
            if len(ran) > len(set(ran)):
                return
    pytest.fail("no row has run twice")


async def test_the_placeholder_of_a_dead_drainer_is_invisible_and_does_not_expire():
    RAN.clear()
    outbox = Rows()

    async def mark_and_die(ids, mark):
        await Rows.mark(outbox, ids, mark)
        raise ConnectionError

    async with SimCluster(1) as sim:
        jobs, table = sim["a"].jobs, JobTable(sim["a"].store("clusterkit.jobs"))
        outbox.commit(1)
        outbox.mark = mark_and_die
        with pytest.raises(ConnectionError):
            await Drain(table, outbox).run()
        assert (await table.store.item("job/job-1/")).exists
        assert [info async for info in jobs.list()] == []
        for options in ({}, {"unique": True}):
            with pytest.raises(Conflict, match="named 'note'"):
                await jobs.submit("other", id="job-1", **options)
        await asyncio.sleep(600)
        assert await Drain(table, outbox).run() == 1
        jobs.work(note)
        await jobs.handle("job-1").result()
    assert RAN == [1]


async def test_a_placeholder_whose_row_is_gone_gives_its_id_to_a_later_row():
    RAN.clear()
    outbox = Rows()

    async def die(*_):
        outbox.rows.clear()
        del outbox.mark
        raise ConnectionError

    async with SimCluster(1) as sim:
        jobs, table = sim["a"].jobs, JobTable(sim["a"].store("clusterkit.jobs"))
        outbox.commit(1, "same")
        outbox.mark = die
        with pytest.raises(ConnectionError):
            await Drain(table, outbox).run()
        outbox.commit(2, "same")
        assert await Drain(table, outbox).run() == 1
        jobs.work(note)
        await jobs.handle("same").result()
    assert RAN == [2]


# -- unique and debounced jobs


@seeds
@pytest.mark.parametrize("replace", [False, True])
async def test_the_duplicates_of_one_transaction_run_once(seed, replace, monkeypatch):
    monkeypatch.setattr(draining, "PAGE", 4)
    async with competing_drainers(random.Random(seed)) as (_, outbox):
        for number in range(14):
            outbox.commit(number, unique_key=number % 2, replace=replace)
    assert sorted(RAN) == ([12, 13] if replace else [0, 1])


@seeds
async def test_the_newest_call_wins_in_whatever_order_the_calls_arrive(seed, monkeypatch):
    monkeypatch.setattr(draining, "PAGE", 4)
    uncommitted = []
    async with competing_drainers(chance := random.Random(seed)) as (jobs, outbox):
        await jobs.pause(note)
        for number in range(12):
            options = {"unique_key": number % 2, "replace": True, "delay": 0.5}
            if chance.random() < 0.3:
                await jobs.submit(note, [number], **options)
            else:
                uncommitted.append(outbox.insert(number, **options))
            await asyncio.sleep(0.01)
        for rows in chance.sample(uncommitted, len(uncommitted)):
            outbox.rows |= rows
            await asyncio.sleep(chance.choice([0, 0.05, 1]))
        while outbox.rows:
            await asyncio.sleep(1)
        await jobs.resume(note)
    assert sorted(RAN) == [10, 11]


@seeds
async def test_a_job_of_its_key_starts_after_each_commit(seed):
    async with competing_drainers(chance := random.Random(seed)) as (_, outbox):
        for _ in range(4):
            for number in chance.sample(range(1_000_000), 4):
                await asyncio.sleep(chance.choice([0.001, 0.05, 1]))
                outbox.commit(number, unique_key=1, replace=chance.random() < 0.3, delay=chance.choice([0, 0.5]))
            before = len(RAN)
            async with asyncio.timeout(600):
                while outbox.rows or len(RAN) == before:
                    await asyncio.sleep(1)


async def test_a_drainer_that_saw_a_waiting_job_before_a_commit_does_not_lose_that_commit():
    RAN.clear()
    outbox, has_looked, goes_on = Rows(), asyncio.Event(), asyncio.Event()

    class Paused(JobTable):
        async def write(self, job_id, record, version):
            if record.state == "cancelled":
                has_looked.set()
                await goes_on.wait()
            return await super().write(job_id, record, version)

    class Dying(JobTable):
        async def write(self, job_id, record, version):
            version = await super().write(job_id, record, version)
            if record.state == "cancelled":
                raise ConnectionError
            return version

    async with SimCluster(1) as sim:
        jobs, store = sim["a"].jobs, sim["a"].store("clusterkit.jobs")
        waiting = await jobs.submit(note, [0], unique_key=1)
        outbox.commit(1, unique_key=1)
        paused = asyncio.create_task(Drain(Paused(store), outbox).run())
        await has_looked.wait()
        jobs.work(note)
        await waiting.result()
        outbox.commit(2, unique_key=1)
        with pytest.raises(ConnectionError):
            await Drain(Dying(store), outbox).run()
        goes_on.set()
        await paused
        await Drain(JobTable(store), outbox).run()
        await asyncio.sleep(5)
    assert RAN == [0, 1]


@pytest.mark.parametrize("options", [{"unique_key": 1}, {"job_id": "same"}])
async def test_many_duplicates_take_one_pass_and_few_turns(options):
    RAN.clear()
    outbox, writing, turns = Rows(), [], []

    async def pause():
        turns.extend([] if writing else [1])
        writing.append(1)
        await asyncio.sleep(0.01)
        writing.pop()

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(note)
        for number in range(250):
            outbox.commit(number, **options)
        assert await Drain(SlowTable(sim["a"], pause), outbox).run() == 250
        await asyncio.sleep(5)
    assert RAN == [0]
    assert len(turns) < 20


async def test_a_row_that_has_expired_does_not_stand_for_a_later_one():
    RAN.clear()
    outbox = Rows()
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(note)
        for number in range(4):
            outbox.commit(number, unique_key=1, expires=1 if number < 2 else 60)
        await asyncio.sleep(2)
        assert await Drain(JobTable(sim["a"].store("clusterkit.jobs")), outbox).run() == 4
        await asyncio.sleep(5)
    assert RAN == [2]


@pytest.mark.parametrize("replace", [False, True])
async def test_jobs_that_are_stored_after_a_commit_collapse_and_replace_no_newer_call(replace):
    def prepared(key, numbers):
        options = {"unique_key": key, "replace": replace}
        return [(f"job-{n:03}", prepare(job_type(note), [n], {}, {}, 10_000, options)) for n in numbers]

    RAN.clear()
    async with SimCluster(1) as sim:
        jobs, late = sim["a"].jobs, prepared("old", [100]) + prepared("many", range(20))
        await asyncio.sleep(1)
        await jobs.submit(note, [101], unique_key="old", delay=5)
        jobs.work(note)
        jobs._sender._table = SlowTable(sim["a"], lambda: asyncio.sleep(0.01))
        await jobs._sender.store(late)
        assert (await jobs.handle("job-007").info()).state == "cancelled"
        await asyncio.sleep(10)
    assert sorted(RAN) == [19 if replace else 0, 101]


@pytest.mark.parametrize("is_together", [True, False])
async def test_a_unique_row_gives_its_deadline_to_the_job_that_does_its_work(is_together):
    RAN.clear()
    async with SimCluster(1) as sim:
        table, outbox = JobTable(sim["a"].store("clusterkit.jobs")), Rows()
        outbox.commit(1, unique_key="k", expires=10)
        if not is_together:
            await Drain(table, outbox).run()
        await asyncio.sleep(8)
        outbox.commit(2, unique_key="k", expires=10)
        await Drain(table, outbox).run()
        await asyncio.sleep(5)
        sim["a"].jobs.work(note)
        await asyncio.sleep(3)
        assert RAN == [1]


@pytest.mark.parametrize(("options", "goes_ahead"), [({}, True), ({"unique_key": "k"}, False)])
async def test_a_handle_takes_its_job_out_of_a_long_backlog_unless_its_order_matters(options, goes_ahead, monkeypatch):
    monkeypatch.setattr(draining, "PAGE", 2)
    async with SimCluster(1) as sim:
        table, outbox, tasks = JobTable(sim["a"].store("clusterkit.jobs")), Rows(lambda: asyncio.sleep(0.2)), Tasks("t")
        for number in range(20):
            outbox.commit(number, **(options if number == 19 else {}))
        passes = _Passes(table, tasks, lambda: outbox)
        await asyncio.gather(passes.collect("job-19"), passes.collect("unknown"))
        assert (await table.read("job-19")).record.state == "waiting"
        assert (await table.read("job-18") is None) == goes_ahead
        await tasks.aclose()
