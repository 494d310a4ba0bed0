"""The index of jobs in SQLite and PostgreSQL, also next to a worker of the release before it."""

import asyncio
from functools import partial

import pytest

from clusterkit import connect, job
from clusterkit.jobs.model import backlog
from clusterkit.jobs.model.records import JobRecord
from clusterkit.jobs.storage import index
from clusterkit.runtime import wall_time
from clusterkit.services.store.sql.postgres.tables import ddl
from tests.support.nodes import QUICK
from tests.support.postgres import database_name


@pytest.fixture(autouse=True)
def _short_fronts(monkeypatch):
    monkeypatch.setattr(backlog, "_LONGEST", 4)


async def numbers(jobs):
    return {row.name: (row.scheduled, row.waiting, row.done, row.failed, row.cancelled) for row in await jobs.counts()}


async def ids(jobs, *name, **filters):
    return [info.id async for info in jobs.list(*name, **filters)]


@pytest.mark.parametrize(
    "kind", ["memory", "sqlite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("postgresql", "pgbouncer"))]
)
@pytest.mark.essential
async def test_a_stored_queue_runs_in_order_past_a_busy_key(make_storage, kind):
    started, gate = [], asyncio.Event()

    @job(concurrency_key="key")
    async def work(number: int, key: str | None, padding: bytes = b"") -> None:
        started.append(number)
        if key:
            await gate.wait()

    [node] = await make_storage(kind).start()
    held = await node.jobs.enqueue_many(work, [(n, "busy") for n in range(100, 130)], priority=2)
    free = await node.jobs.enqueue_many(work, [(n, None, bytes(n % 2 * 5_000)) for n in range(2, 30)])
    first = await node.jobs.enqueue(work, 1, None, priority=1)
    [counts] = await node.jobs.counts()
    assert (counts.waiting, counts.oldest_id) == (59, held[0].id)
    node.jobs.work(work, concurrency=2)
    for handle in (first, *free, await node.jobs.enqueue(work, 30, None, delay=0.3, priority=-1)):
        await handle.result()
    assert 100 in started
    assert sorted(started) == [*range(1, 31), 100]
    gate.set()
    await held[-1].result()
    assert started[31:] == [*range(101, 130)]


async def test_counts_listings_and_bulk_changes_follow_every_write(database):
    [node] = await database.start()
    mails = [handle.id for handle in await node.jobs.enqueue_many("mail", [(n,) for n in range(450)])]
    await node.jobs.submit("mail", id="later", delay=3_600)
    await node.jobs._table.add("due", JobRecord("report", args=b"\x90", enqueued=1.0, due=2.0))
    await node.jobs._table.add("due-and-failed", JobRecord("report", "failed", b"\x90"))
    await node.store("clusterkit.jobs").put("job/of a later release/", [9])
    async with connect("shop", database=database.url, config=QUICK) as client:
        for jobs in (node.jobs, client.jobs):
            assert await numbers(jobs) == {"mail": (1, 450, 0, 0, 0), "report": (0, 1, 0, 1, 0)}
            assert await ids(jobs, "mail", state="waiting") == mails
            assert await ids(jobs, "report") == ["due-and-failed", "due"]  # in the order of their keys
            assert await ids(jobs, state="scheduled") == ["later"]
        assert await client.jobs.ask_index("find", "report", ["failed"], "") == ["due-and-failed"]
        assert (await client.jobs.cancel_all("mail"), await client.jobs.retry_all()) == (451, 1)
    assert await numbers(node.jobs) == {"mail": (0, 0, 0, 0, 451), "report": (0, 2, 0, 0, 0)}
    assert (await node.jobs.purge(), await numbers(node.jobs)) == (451, {"report": (0, 2, 0, 0, 0)})


async def test_a_stored_queue_keeps_running_in_order_while_the_index_is_updated(database, monkeypatch):
    started, is_updating, may_update, has_run = [], asyncio.Event(), asyncio.Event(), asyncio.Event()
    update = index.DatabaseIndex.update

    async def slow_update(self, **options):
        if started and options.get("takes_due"):
            is_updating.set()
            await may_update.wait()
        return await update(self, **options)

    @job
    async def note(number: int) -> None:
        started.append(number)
        await is_updating.wait()
        if len(started) == 40:
            has_run.set()

    monkeypatch.setattr(index.DatabaseIndex, "update", slow_update)
    [node] = await database.start()
    await node.jobs.enqueue_many(note, [(number,) for number in range(40)])
    node.jobs.work(note, concurrency=1)
    await asyncio.wait_for(has_run.wait(), 30)  # the dispatcher holds only a few at a time
    may_update.set()
    assert started == list(range(40))


async def test_a_dispatcher_reloads_when_the_update_of_another_member_has_made_a_job_ready(database, monkeypatch):
    [node] = await database.start()
    await node.jobs.submit("mail", delay=3_600)
    dispatchers, others = index.DatabaseIndex(node.database), index.DatabaseIndex(node.database)
    for member in (dispatchers, others):
        assert await member.is_usable()
        await member.complete()
    dispatchers.needs_reload = False
    await others.update()
    assert (await dispatchers.update(takes_due=True), dispatchers.needs_reload) == ([], False)

    monkeypatch.setattr(index, "wall_time", lambda: wall_time() + 7_200)
    await others.update()  # the job's record does not change, so the log says nothing about it
    assert (await dispatchers.update(takes_due=True), dispatchers.needs_reload) == ([], True)


async def test_other_writes_move_the_index_only_before_the_log_is_trimmed(database, monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.sql.backend._TIDY", 3_600)  # only the test tidies
    [node] = await database.start()
    await node.jobs.submit("mail")
    await node.jobs.counts()
    revision = partial(node.database.query, "SELECT revision FROM clusterkit_job_summary")
    before = await revision()
    for number in range(3):
        await node.store("other").put("key", number)
        await node.database.tidy()
    assert await revision() == before

    stored = index.DatabaseIndex(node.database)
    await node.database.execute("UPDATE clusterkit_change SET written = written - 100")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(index, "_FRESH", 0.0)
        await node.database.tidy()
    assert await node.database.query("SELECT count(*) FROM clusterkit_change") == [(1,)]
    await stored.update()
    assert (stored.summary.surprises, await revision() != before) == (1, True)  # it has scanned only when it was new


@pytest.mark.slow
async def test_the_index_is_rebuilt_after_writes_that_it_has_missed(database):
    [node] = await database.start()
    handles = await node.jobs.enqueue_many("mail", [()] * 1_100)
    await node.jobs.counts()
    node.database.before_trim = None  # so the log is trimmed before the index has read it
    for handle in (handles[0], handles[-1]):
        await handle.cancel()
        await handle.purge()
    await handles[1].cancel()
    await node.jobs.submit("report", id="missed")
    await node.store("other").put("key", 1)
    await node.database.execute("DELETE FROM clusterkit_change WHERE key < $1", b"other")
    assert await numbers(node.jobs) == {"mail": (0, 1_097, 0, 0, 1), "report": (0, 1, 0, 0, 0)}

    for table in ("clusterkit_job", "clusterkit_job_summary"):
        await node.database.execute(f"DROP TABLE {table}")
    await database.stop()
    [node] = await database.start()

    @job
    async def report() -> str:
        return "found"

    node.jobs.work(report)
    assert await node.jobs.handle("missed").result() == "found"


async def test_a_role_that_may_not_create_the_index_keeps_it_in_memory(make_storage, postgres, caplog):
    storage = make_storage("postgresql")
    name = database_name(storage.url)
    postgres.sql(f"ALTER DATABASE {name} OWNER TO admin")
    postgres.sql(f"REVOKE CREATE ON SCHEMA public FROM PUBLIC; {ddl(role='app')}", name)
    [node] = await storage.start()
    assert await node.jobs.ask_index("tally") == []
    await storage.stop()
    postgres.sql("DROP TABLE clusterkit_job, clusterkit_job_summary", name)

    @job
    async def double(number: int) -> int:
        return 2 * number

    [node] = await storage.start()
    handles = await node.jobs.enqueue_many(double, [(n,) for n in range(20)])
    assert await numbers(node.jobs) == {"double": (0, 20, 0, 0, 0)}
    node.jobs.work(double)
    assert [await handle.result() for handle in handles] == [*range(0, 40, 2)]
    assert caplog.text.count("clusterkit store ddl") == 1
