"""Listing the newest jobs first, with and without the index by time."""

import asyncio
import random
from itertools import islice, product

import pytest

import clusterkit.sync
from clusterkit import ConfigError, UnknownJob, connect
from clusterkit.jobs.dispatch import dispatcher
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.info import STATES
from clusterkit.jobs.model.records import DONE, FAILED, JobRecord
from clusterkit.jobs.storage import index, newest
from clusterkit.jobs.storage.table import JobTable
from clusterkit.runtime import wall_time
from clusterkit.services.store.sql.job_tables import TIME_TABLES, has_job_tables
from clusterkit.services.store.sql.postgres.tables import ddl
from tests.support.nodes import QUICK
from tests.support.postgres import database_name

POSTGRES = pytest.param("postgresql", marks=pytest.mark.slow)


@pytest.fixture
def _many(monkeypatch):
    """Make a few jobs count as many."""
    monkeypatch.setattr(index, "_FEW", 2)
    monkeypatch.setattr(dispatcher, "_MANY", 2)


async def fill(node, number=300):
    """Store jobs whose ids, times and due times have nothing to do with each other. Some times are equal."""
    chance, wall, jobs = random.Random(1), wall_time(), []
    for job_id in chance.sample(range(10_000), number):
        record = JobRecord(chance.choice("ffg"), enqueued=wall - chance.randrange(1, number) / 7)
        kinds = [record._replace(state=state) for state in (DONE, FAILED)]
        kinds += record, record._replace(due=wall + chance.uniform(1e4, 1e5)), transitions.expire(record, wall)
        jobs.append((str(job_id), chance.choice(kinds)))
    await node.jobs._table.add_many(jobs)


async def newest_ids(jobs, *name, **options):
    return [info.id async for info in jobs.list(*name, newest_first=True, **options)]


async def check_order(jobs, filters=((None, None),)):
    everything = sorted([info async for info in jobs.list()], key=lambda info: (info.enqueued_at, f"{info.id}/"))
    for name, state in filters:
        expected = [info.id for info in everything if name in (None, info.name) and state in (None, info.state)]
        assert await newest_ids(jobs, name, state=state) == expected[::-1], (name, state)
    return everything[::-1]


@pytest.mark.usefixtures("_many")
@pytest.mark.parametrize("kind", ["memory", "sqlite", POSTGRES])
async def test_the_index_gives_the_order_of_every_filter_without_reading_all_records(make_storage, kind, monkeypatch):
    [node] = await make_storage(kind).start()
    await fill(node)
    await node.jobs.ask_index("prepare")
    async with asyncio.timeout(60):
        while await node.jobs.ask_index("tally") is None:
            await asyncio.sleep(0.05)
    await check_order(node.jobs, product((None, "g", "unknown"), (None, *STATES)))

    [oldest, *_] = (await newest_ids(node.jobs, state="failed"))[::-1]
    await node.jobs.handle(oldest).retry()
    await node.jobs.purge(state="done")
    expected = [info.id for info in await check_order(node.jobs)]
    assert expected[0] == oldest
    monkeypatch.setattr(JobTable, "page", None)
    async with connect("shop", config=QUICK) as client:
        assert await newest_ids(client.jobs) == expected


async def test_a_few_jobs_are_sorted_without_another_table(make_storage, monkeypatch):
    monkeypatch.setattr(newest, "_FIRST_SORT", 7)
    monkeypatch.setattr(newest, "_LATER_SORTS", 20)
    [node] = await make_storage("sqlite").start()
    await fill(node, 60)
    await check_order(node.jobs, product((None, "g"), (None, *STATES)))
    assert not await has_job_tables(node.database, TIME_TABLES)


async def test_a_cursor_outlasts_its_job(make_storage):
    [node] = await make_storage("sqlite").start()
    await fill(node, 20)
    jobs = await check_order(node.jobs)
    place = next(place for place, info in enumerate(jobs) if info.state == "failed")
    rest = [info.id for info in jobs[place + 1 :]]
    assert await newest_ids(node.jobs, after=jobs[place].id) == rest
    await node.jobs.handle(jobs[place].id).purge()
    assert await newest_ids(node.jobs, after=jobs[place].cursor) == rest
    with pytest.raises(UnknownJob, match="cursor"):
        await newest_ids(node.jobs, after=jobs[place].id)
    with pytest.raises(ConfigError, match="state"):
        await newest_ids(node.jobs, state="lost")


def test_a_blocking_node_lists_the_newest_first(tmp_path):
    with clusterkit.sync.Node("shop", database=f"sqlite:///{tmp_path}/jobs.db") as node:
        for job_id in "bdac":
            node.jobs.enqueue("f", id=job_id, delay=1e4 if job_id == "d" else 0)
        page = [*islice(node.jobs.list(newest_first=True), 2)]
        page += node.jobs.list(newest_first=True, after=page[-1].cursor)
        assert [info.id for info in page] == [*"cadb"]


@pytest.mark.usefixtures("_many")
async def test_upkeep_builds_the_index_of_very_many_jobs(make_storage, monkeypatch):
    monkeypatch.setattr(index, "_VERY_MANY", 30)
    [node] = await make_storage("sqlite").start()
    await fill(node, 30)
    await index.DatabaseIndex(node.database).keep_up()
    assert not await has_job_tables(node.database, TIME_TABLES)
    await node.jobs.enqueue("f")
    await node.jobs.counts()
    await index.DatabaseIndex(node.database).keep_up()
    assert await node.database.query("SELECT count(*) FROM clusterkit_job_time") == [(31,)]


@pytest.mark.slow
@pytest.mark.usefixtures("_many")
async def test_a_role_that_may_not_create_the_index_sorts_the_records(make_storage, postgres):
    storage = make_storage("postgresql")
    name = database_name(storage.url)
    postgres.sql(f"ALTER DATABASE {name} OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC", name)
    postgres.sql(f"{ddl('public', 'app')} DROP TABLE {', '.join(TIME_TABLES.names)}", name)
    [node] = await storage.start()
    await fill(node, 30)
    await check_order(node.jobs)
    assert not await has_job_tables(node.database, TIME_TABLES)
