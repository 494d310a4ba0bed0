"""A lone call or job causes no needless reads and syncs."""

import asyncio
from math import inf

import pytest

from clusterkit import GenServer, call, job
from clusterkit.services.keyed.state import cache_lease
from clusterkit.services.store.sql import job_tables
from clusterkit.services.store.sql.sqlite import SqliteDialect
from tests.support.nodes import eventually


class Cart(GenServer):
    @call
    async def look(self) -> None: ...


class Basket(Cart):
    pass


@pytest.mark.parametrize("reason", [None, "distant database", "busy loop", "postponed saves", "several classes"])
async def test_a_lease_lapses_after_a_lone_call_unless_there_is_a_reason_to_keep_it(reason, make_storage, monkeypatch):
    monkeypatch.setattr(cache_lease, "_BUSY", 3_600)
    monkeypatch.setattr(cache_lease, "_IDLE_POLL", 3_600)
    monkeypatch.setattr(cache_lease, "_QUICK_READ", 0.0 if reason == "distant database" else 3_600)
    monkeypatch.setattr(cache_lease, "_SLOW_READ", 0.0 if reason == "busy loop" else inf)
    [node] = await make_storage("sqlite").start()
    if reason == "several classes":
        await node.actors(Basket)["ada"].look()
    await node.actors(Cart, save="after" if reason == "postponed saves" else "before")["ada"].look()

    lease = node.actors.parts_of(Cart).holder._lease
    if reason is None:
        await eventually(lambda: not lease._is_in_use() and lease._valid_until < cache_lease.waking_time())
        last_read = lease._sent
        await asyncio.sleep(3 * cache_lease.LEASE)
        assert lease._sent == last_read
    else:
        await eventually(lambda: lease._sent > lease._used_at + 5 * cache_lease.LEASE)


async def test_only_the_index_of_jobs_is_written_without_a_sync(make_storage, monkeypatch):
    full, normal, modes = 2, 1, set()
    write_index, apply = job_tables.write_in_sqlite, SqliteDialect._apply

    def note(what, db):
        modes.add((what, db.execute("PRAGMA synchronous").fetchall()[0][0]))

    @job
    async def mail() -> None: ...

    monkeypatch.setattr(
        job_tables, "write_in_sqlite", lambda write, db, **rest: note("index", db) or write_index(write, db, **rest)
    )
    monkeypatch.setattr(SqliteDialect, "_apply", lambda *args, **rest: note("store", args[3]) or apply(*args, **rest))
    [node] = await make_storage("sqlite").start()
    node.jobs.work(mail)
    for number in range(3):
        await (await node.jobs.enqueue(mail)).result(30)
        await node.jobs.counts()  # updates the index
        await node.store("orders").put("last", number)
    assert modes == {("index", normal), ("store", full)}
