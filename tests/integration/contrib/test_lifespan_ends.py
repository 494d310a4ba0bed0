"""An open `clusterkit.sync.Node` keeps its data, its jobs and its waiting threads when a lifespan starts or ends."""

import asyncio
import signal
import threading
from contextlib import asynccontextmanager

import pytest

from clusterkit import Config, ConfigError, GenServer, Node, call, job, sync, web
from clusterkit.contrib.limits import Storage
from clusterkit.sync.groups import groups
from tests.support.nodes import eventually

WAIT = 30
in_thread = asyncio.to_thread


@pytest.fixture
async def blocking(group):
    node = sync.Node(group)
    yield node
    await in_thread(node.close)


@asynccontextmanager
async def running(lifespan):
    async with lifespan(None) as state:
        yield state["node"]


class Cart(GenServer):
    items: int = 0

    @call
    async def add(self) -> int:
        self.items += 1
        return self.items


@job
def double(number: int) -> int:
    return 2 * number


@pytest.fixture
def long_job():
    @job(retries=0)
    def rebuild() -> int:
        rebuild.starts += 1
        rebuild.may_end.wait(2 * WAIT)
        return rebuild.starts

    rebuild.starts, rebuild.may_end = 0, threading.Event()
    yield rebuild
    rebuild.may_end.set()


@pytest.mark.parametrize("first_use", ["before", "inside", "inside, with a storage node"])
async def test_keys_and_actors_outlive_each_lifespan(group, blocking, caplog, first_use):
    _limits = "storage node" in first_use and Storage(f"clusterkit://{group}")
    carts, stock = blocking.actors(Cart), blocking.store("stock", copies=1)
    if first_use == "before":
        await in_thread(blocking.open)
    for turn in (1, 3):
        async with running(web.lifespan(group)) as node:
            assert await in_thread(carts["ada"].add) == turn
            await node.store("stock", copies=1).put_many({str(key): turn for key in range(20)})
        assert await in_thread(lambda: [value for _, value in stock.items()]) == [turn] * 20
        assert await in_thread(carts["ada"].add) == turn + 1
    assert "last member" not in caplog.text


async def test_a_node_that_was_never_used_does_not_open_at_the_end(group, blocking):
    async with running(web.lifespan(group)):
        pass
    assert "not open" in repr(blocking)


async def test_no_job_is_taken_after_the_lifespan_until_the_node_is_used(group, blocking):
    blocking.jobs.work(double)
    async with running(web.lifespan(group)):
        await in_thread(blocking.open)
    assert groups.get(group).node.opened._jobs.used is None
    assert await in_thread(lambda: blocking.jobs.enqueue(double, 2).result(WAIT)) == 4


async def test_the_next_lifespan_may_have_other_settings(group, blocking):
    for seconds in (20, 21):
        async with running(web.lifespan(group, config=Config(call_timeout=seconds))) as node:
            assert await in_thread(blocking.store("visits").increment, "all") == seconds - 19
            assert await in_thread(lambda: blocking.id) == node.id


async def test_each_test_may_create_an_application_with_its_own_storage(group, blocking, tmp_path):
    visits, counts = blocking.store("visits"), []
    for database in ("memory", f"sqlite:///{tmp_path}/a.db", f"sqlite:///{tmp_path}/b.db"):
        lifespan = await in_thread(web.lifespan, group, database=database)
        await in_thread(visits.increment, "all")
        async with running(lifespan) as node:
            await node.store("visits").increment("all")
        counts.append(await in_thread(visits.get, "all"))
    assert counts == [2, 4, 2]  # only data in memory passes on


async def test_a_member_with_a_lock_refuses_a_later_lifespan_with_other_settings(group, blocking, database):
    _first, lock = web.lifespan(group), blocking.lock("invoice")
    await in_thread(lock.__enter__)
    with pytest.raises(ConfigError, match="already used without the database="):
        await in_thread(web.lifespan, group, database=database)
    await in_thread(lock.__exit__, None, None, None)


async def test_a_test_with_another_local_folder_starts_afresh(group, blocking, tmp_path, monkeypatch):
    lifespan = web.lifespan(group)
    for test in ("first", "second"):
        monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / test))
        assert await in_thread(blocking.store("visits").increment, "all") == 1
        async with running(lifespan) as node:
            assert await node.store("visits").get("all") == 1


async def test_after_sigterm_the_data_goes_to_other_processes(group, blocking):
    former = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        async with Node(group) as other:
            async with running(web.lifespan(group)):
                await in_thread(blocking.store("stock", copies=1).put, "pears", 3)
                signal.raise_signal(signal.SIGTERM)
                await asyncio.sleep(0)
            assert "not open" in repr(blocking)
            assert await other.store("stock", copies=1).get("pears") == 3
    finally:
        signal.signal(signal.SIGTERM, former)


@pytest.mark.parametrize("has_database", [False, True])
async def test_a_running_job_ends_on_the_former_member(group, database, long_job, has_database):
    blocking = sync.Node(group, database=database if has_database else None)
    try:
        blocking.jobs.work(long_job, double)
        handle = await in_thread(blocking.jobs.enqueue, long_job)
        await eventually(lambda: long_job.starts, WAIT)
        async with running(web.lifespan(group)) as node:
            assert await in_thread(lambda: blocking.id) == node.id
            assert await in_thread(lambda: blocking.jobs.enqueue(double, 2).result(WAIT)) == 4
            long_job.may_end.set()
            assert await in_thread(handle.result, WAIT) == 1
            await eventually(lambda: node.ring.alive == [node.id], WAIT)
        assert long_job.starts == 1
    finally:
        long_job.may_end.set()
        await in_thread(blocking.close)


async def test_threads_keep_waiting_for_a_job_through_a_whole_lifespan(group, blocking):
    handle = await in_thread(blocking.jobs.enqueue, double, 2)
    states = handle.watch()
    await in_thread(next, states)
    waiting = asyncio.gather(in_thread(handle.result, WAIT), in_thread(lambda: list(states)[-1].state))
    async with running(web.lifespan(group)) as node:
        await eventually(lambda: node._jobs.used, WAIT)
    await in_thread(blocking.jobs.work, double)
    assert await waiting == [4, "done"]
