"""Jobs that come often share commits and reads of the log, and no promise pays for that."""

import asyncio
import threading
from contextlib import aclosing
from dataclasses import replace
from types import SimpleNamespace

import pytest

import clusterkit.sync
from clusterkit import current_job, job
from clusterkit.jobs.dispatch.pace import Pace
from clusterkit.jobs.model.records import job_in
from clusterkit.services.store.sql import backend, feed, sqlite
from tests.support.nodes import QUICK, eventually

JOBS = b"clusterkit.jobs\0job/"
NEVER = 600.0  # seconds, for a timer that a test must not depend on


@pytest.fixture
async def site(make_storage, monkeypatch):
    """A member on SQLite whose timers neither read the log nor end a hold. ``commits`` has the states of jobs in each."""
    monkeypatch.setattr(backend, "_HOLD", NEVER)
    monkeypatch.setattr(feed, "_POLL", NEVER)
    storage, run = make_storage("sqlite"), sqlite._run_commit
    found = SimpleNamespace(storage=storage, commits=[], ran=asyncio.Queue(), before_commit=lambda: None)

    def commit(db, plan, *arguments, **options):
        if states := [job_in(change.value).state for change in plan.changes if change.key.startswith(JOBS)]:
            assert db.execute("PRAGMA synchronous").fetchall() == [(2,)]
            found.before_commit()
            found.commits.append(states)
        return run(db, plan, *arguments, **options)

    async def note(number: int) -> int:
        found.ran.put_nowait(number)
        return number

    async def run_one(function, producer=None):
        handle = await (producer or found.node).jobs.enqueue(function, 1)
        await asyncio.wait_for(found.ran.get(), 10)
        await eventually(lambda: not any(a.is_executing for a in found.node.jobs._worker._attempts.values()))
        return handle

    monkeypatch.setattr(sqlite, "_run_commit", commit)
    [found.node] = await storage.start(config=replace(QUICK, lock_lease=NEVER))
    found.plain, found.run = job(name="plain")(note), run_one
    found.node.jobs.work(found.plain)
    await run_one(found.plain)
    await eventually(lambda: ["done"] in found.commits)  # the first outcome waits for nothing
    found.commits.clear()
    return found


async def producer_of(site):
    """Start a second member, and wait until it would wake the dispatcher."""
    [producer] = await site.storage.start()
    await eventually(lambda: producer.store.backend.is_watched("clusterkit.jobs"))
    return producer


async def test_an_outcome_shares_the_commit_of_the_next_claim(site):
    producer = await producer_of(site)
    for _ in range(3):
        await site.run(site.plain, producer)
    assert site.commits == [["waiting"], ["running"], *[["waiting"], ["done", "running"]] * 2]


async def test_the_dispatcher_reads_the_log_once_for_a_job(site, monkeypatch):
    producer, reads, read = await producer_of(site), [], feed.read_changes
    await site.run(site.plain, producer)
    monkeypatch.setattr(feed, "read_changes", lambda *arguments: reads.append(1) or read(*arguments))
    for _ in range(5):
        await site.run(site.plain, producer)
    assert len(reads) == 5


async def test_an_outcome_that_waits_is_not_visible_until_its_hold_ends(site):
    producer = await producer_of(site)
    handle = await site.run(site.plain, producer)
    assert (await handle.info()).state == (await site.node.jobs.handle(handle.id).info()).state == "running"
    site.node.database._writes._start()
    await eventually(lambda: ["done"] in site.commits)
    assert await handle.result(10) == 1


async def test_a_worker_that_stops_stores_the_outcomes_that_wait(site, monkeypatch):
    producer = await producer_of(site)
    monkeypatch.setattr(backend, "_HOLD", 0.2)
    handles = [await site.run(site.plain, producer) for _ in range(3)]
    await site.node.aclose()
    assert [(info.state, info.attempts) for info in [await handle.info() for handle in handles]] == [("done", 1)] * 3


@pytest.mark.parametrize("where", ["here", "on another member"])
async def test_no_outcome_waits_while_somebody_watches_jobs(site, where, monkeypatch):
    waiter = site.node if where == "here" else await producer_of(site)
    async with waiter.store("clusterkit.jobs").watch("job/"):
        await eventually(lambda: where == "here" or site.node.store.backend._watched)
        holds, add = [], (lane := site.node.database._writes).add
        monkeypatch.setattr(lane, "add", lambda *arguments: holds.append(arguments[2]) or add(*arguments))
        for number in range(3):
            assert await (await waiter.jobs.enqueue(site.plain, number)).result(10) == number
        assert set(holds) == {0.0}


async def test_a_job_with_a_limit_starts_as_soon_as_the_one_before_has_ended(site):
    @job(cluster_concurrency=1)
    async def limited(number: int) -> None:
        site.ran.put_nowait(number)

    site.node.jobs.work(limited)
    for number in range(3):
        await site.node.jobs.enqueue(limited, number)
        assert await asyncio.wait_for(site.ran.get(), 10) == number
        await eventually(lambda: site.commits.count(["done"]) > number)  # noqa: B023 - it is awaited here


async def test_a_job_is_invisible_and_the_loop_runs_while_its_commit_is_stalled(site):
    is_stalled, may_go_on = threading.Event(), threading.Event()

    def stall():
        is_stalled.set()
        assert may_go_on.wait(20)

    site.before_commit = stall
    enqueuing = asyncio.ensure_future(site.node.jobs.enqueue(site.plain, 7, id="stalled"))
    await eventually(is_stalled.is_set)
    assert await site.node.store("clusterkit.jobs").get("job/stalled/") is None
    assert not enqueuing.done()
    assert site.ran.empty()
    may_go_on.set()
    assert await (await enqueuing).result(10) == 7


def test_a_blocking_enqueue_on_a_stalled_disk_does_not_block_the_loop(tmp_path, monkeypatch):
    @job
    def nothing() -> None:
        pass

    run, seen = sqlite._run_commit, []

    def stalled(*arguments, **options):
        if threading.current_thread() is threading.main_thread():
            reader = threading.Thread(target=lambda: seen.append([info.id for info in node.jobs.list(nothing)]))
            reader.start()
            reader.join(20)
        return run(*arguments, **options)

    with clusterkit.sync.Node("shop", database=f"sqlite:///{tmp_path}/shop.db", config=QUICK) as node:
        node.jobs.enqueue(nothing, id="first")
        assert len(list(node.jobs.list(nothing))) == 1
        monkeypatch.setattr(sqlite, "_run_commit", stalled)
        node.jobs.enqueue(nothing, id="second")
    assert seen == [["first"]]


async def test_gathered_steps_share_one_commit_after_one_write_of_their_job(site, monkeypatch):
    sizes, run = [], sqlite._run_commit

    def commit(db, plan, *arguments, **options):
        sizes.append(sum(b"\0step/" in change.key and change.value is not None for change in plan.changes))
        return run(db, plan, *arguments, **options)

    async def same(number: int) -> int:
        return number

    @job
    async def gathering() -> list[int]:
        return await asyncio.gather(*(current_job().step(f"step {number}", same, number) for number in range(20)))

    monkeypatch.setattr(sqlite, "_run_commit", commit)
    site.node.jobs.work(gathering)
    assert await (await site.node.jobs.enqueue(gathering)).result(10) == list(range(20))
    assert 20 in sizes
    assert site.commits[:4] == [["waiting"], ["running"], ["running"], ["done"]]


async def test_many_keys_start_no_task_each_and_share_a_commit(make_storage, monkeypatch):
    [node] = await make_storage("sqlite").start()
    store, values, sizes, run = (
        node.store("things"),
        {f"key {number}": number for number in range(100)},
        [],
        sqlite._run_commit,
    )
    await store.put("first", 0)

    def commit(db, plan, *arguments, **options):
        sizes.append(len(plan.changes))
        return run(db, plan, *arguments, **options)

    monkeypatch.setattr(sqlite, "_run_commit", commit)
    before, putting = len(asyncio.all_tasks()), asyncio.ensure_future(store.put_many(values))
    while not putting.done():
        assert len(asyncio.all_tasks()) < before + 20
        await asyncio.sleep(0)
    assert max(sizes) >= 100
    assert await store.get_many(values) == values


async def test_a_waiter_that_joins_an_open_watch_reads_its_job_once(site, monkeypatch):
    first, second = await site.node.jobs.enqueue_many(site.plain, [(1,), (2,)])
    watches = site.node.jobs._watches
    async with aclosing(watches.follow(first.id, wants_all=True)) as records:
        await anext(records)
        await anext(records)  # the watch is open
        assert await second.result(10) == 2
        reads, read = [], watches._read
        monkeypatch.setattr(watches, "_read", lambda job_id: reads.append(job_id) or read(job_id))
        assert await second.result(10) == 2
        assert reads == [second.id]


async def test_jobs_that_arrive_during_a_rest_run_after_it(site, monkeypatch):
    producer, rests = await producer_of(site), [1.0]
    monkeypatch.setattr(Pace, "rest_after", lambda _, jobs, *__, **___: rests.pop() if jobs and rests else 0.0)
    await site.run(site.plain, producer)
    assert not rests
    await asyncio.gather(*(producer.jobs.enqueue(site.plain, number) for number in (1, 2)))
    assert [await asyncio.wait_for(site.ran.get(), 10) for _ in range(2)] == [1, 2]
    assert any(states.count("running") == 2 for states in site.commits)


async def begin_polling(site, monkeypatch, producer):
    """Let the dispatcher rest once, and wait until the producer has heard that it polls."""
    rests = [0.01]
    monkeypatch.setattr(Pace, "rest_after", lambda _, jobs, *__, **___: rests.pop() if jobs and rests else 0.0)
    await site.run(site.plain, producer)
    await eventually(lambda: not producer.store.backend._awaited)


async def test_a_dispatcher_that_polls_finds_new_jobs_without_being_woken(site, monkeypatch):
    monkeypatch.setattr(feed, "_POLL_AFTER_REST", NEVER)
    producer, woken = await producer_of(site), []
    await begin_polling(site, monkeypatch, producer)
    monkeypatch.setattr(producer.store.backend, "_wake_others", lambda nodes, _: woken.extend(nodes))
    for _ in range(3):
        await site.run(site.plain, producer)
    assert not woken
    assert producer.store.backend.is_watched("clusterkit.jobs")  # so that its writes still go into the log


async def test_a_dispatcher_stops_polling_when_jobs_are_rare_and_is_woken_again(site, monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(feed, "now", lambda: clock[0])
    producer = await producer_of(site)
    await begin_polling(site, monkeypatch, producer)
    clock[0] += feed._POLL_AFTER_REST
    await eventually(lambda: producer.store.backend._awaited)
    for _ in range(3):
        await site.run(site.plain, producer)


async def test_a_job_runs_that_was_enqueued_before_its_producer_heard_that_the_polling_had_ended(site, monkeypatch):
    clock, producer = [0.0], await producer_of(site)
    monkeypatch.setattr(feed, "now", lambda: clock[0])
    await begin_polling(site, monkeypatch, producer)
    presence, announcements = site.node.ring.own_metadata, []
    publish = presence._publish
    monkeypatch.setattr(presence, "_publish", announcements.append)
    clock[0] += feed._POLL_AFTER_REST
    await eventually(lambda: announcements)
    await producer.jobs.enqueue(site.plain, 2)
    publish(announcements[-1])
    assert await asyncio.wait_for(site.ran.get(), 10) == 2
