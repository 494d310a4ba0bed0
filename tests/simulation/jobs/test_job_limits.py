"""Limits, pauses, fairness, bulk operations and arguments that fit no worker, on simulated clusters."""

import asyncio
import gc
import weakref
from collections import Counter
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from enum import Enum

import pytest

from clusterkit import ConfigError, JobFailed, current_job, job
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.runtime import now
from clusterkit.services.store.replication.feed import Feed
from clusterkit.services.store.routing import pages
from clusterkit.testing import SimCluster

simulation = pytest.mark.simulation(seed=1)


async def results(handles):
    return [await handle.result() for handle in handles]


@simulation
async def test_a_rate_limit_holds_in_every_period_and_takes_no_slot():
    starts = []

    @job(rate_limit=(5, timedelta(seconds=3)))
    async def call() -> None:
        starts.append(now())

    @job
    async def other() -> float:
        return now()

    async with SimCluster(2) as sim:
        for name in "ab":
            sim[name].jobs.work(call, other, concurrency=1)
        handles = await sim["a"].jobs.enqueue_many(call, [()] * 18)
        await asyncio.sleep(1.5)
        began = now()
        assert await (await sim["a"].jobs.enqueue(other)).result() < began + 0.1  # virtual time
        await results(handles)
    assert all(3 <= later - earlier < 3.5 for earlier, later in zip(starts, starts[5:], strict=False))


@simulation
@pytest.mark.parametrize("by_name", [False, True])
async def test_a_busy_key_blocks_no_other_key(by_name):
    running, most, order = Counter(), Counter(), []

    @job(concurrency_key="customer", key_concurrency=2)
    async def bill(number: int, customer: str | None = None) -> None:
        running[customer] += 1
        most[customer] = max(most[customer], running[customer])
        await asyncio.sleep(1)
        running[customer] -= 1
        order.append(customer)

    async with SimCluster(2) as sim:
        arguments = [*((n, "big") for n in range(12)), {"number": 0, "customer": "small"}, *[(0,)] * 3]
        handles = await sim["a"].jobs.enqueue_many("bill" if by_name else bill, arguments)
        for name in "ab":
            sim[name].jobs.work(bill, concurrency=4)
        await results(handles)
        assert (await handles[0].info()).key == "big"
    assert most == {"big": 2, "small": 1, None: 3}
    assert "small" in order[:6]


@simulation
async def test_a_paused_name_waits_and_a_flood_starves_nobody():
    order = []

    @job
    async def flood() -> None:
        order.append("flood")
        await asyncio.sleep(0.1)

    @job
    async def urgent() -> None:
        order.append("urgent")

    async with SimCluster(2) as sim:
        jobs = sim["a"].jobs
        sim["b"].jobs.work(flood, urgent, concurrency=1, order="turns")
        assert (await jobs.pause(flood), await jobs.pause("flood")) == (True, False)
        handles = await jobs.enqueue_many(flood, [()] * 20)
        await (await jobs.enqueue(urgent)).result()
        assert [(row.paused, row.waiting) for row in await jobs.counts()] == [(True, 20), (False, 0)]
        assert (await jobs.resume(flood), await jobs.resume(flood)) == (True, False)
        await handles[0].result()
        await (await jobs.enqueue(urgent)).result()
        assert order.count("flood") <= 3
        assert await jobs.cancel_all(flood, state="waiting") > 10


@simulation
async def test_quick_jobs_that_were_claimed_ahead_go_back_when_their_pool_slows_down():
    @job(retries=0)
    async def nap(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        handles = await jobs.enqueue_many(nap, [(0.0,)] * 60 + [(5.0,)] + [(0.0,)] * 20)
        jobs.work(nap, concurrency=1)
        await handles[59].result()
        await asyncio.sleep(2)
        assert [(row.running, row.waiting) for row in await jobs.counts()] == [(1, 20)]
        await results(handles)
        assert {(await handle.info()).attempts for handle in handles} == {1}


@simulation
async def test_jobs_run_once_and_can_be_paused_while_a_dispatcher_reads_a_backlog(monkeypatch):
    started, gate, read = [], asyncio.Event(), Feed.read

    async def read_slowly(feed, watcher):
        if watcher.backlog._passed:
            await gate.wait()
        await read(feed, watcher)

    @job
    async def mail(number: int) -> None:
        started.append(number)
        await asyncio.sleep(1)

    monkeypatch.setattr(pages, "PAGE_KEYS", 30)
    monkeypatch.setattr(Feed, "read", read_slowly)
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        handles = await jobs.enqueue_many(mail, [(number,) for number in range(70)])
        jobs.work(mail, concurrency=2)
        await asyncio.sleep(5)
        assert len(jobs._dispatcher.mirror.backlog.running) == 2
        await jobs.pause(mail)
        before = len(started)
        await asyncio.sleep(5)
        assert (len(started), jobs._dispatcher.mirror.is_synced) == (before, False)
        gate.set()
        await jobs.resume(mail)
        await results(handles)
    assert sorted(started) == [*range(70)]


@simulation
async def test_an_attempt_is_freed_without_the_garbage_collector():
    runs = weakref.WeakSet()

    @job
    async def note() -> int:
        runs.add(current_job())
        return len(runs)

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(note)
        gc.disable()
        try:
            for _ in range(3):
                assert await (await sim["a"].jobs.enqueue(note)).result() == 1
                await asyncio.sleep(1)
        finally:
            gc.enable()


@simulation
async def test_options_can_be_given_apart_from_the_arguments():
    @job
    async def ticket(id: int, *, priority: str) -> str:  # noqa: A002
        return f"{id} {priority}"

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(ticket)
        handle = await jobs.submit(ticket, kwargs={"id": 7, "priority": "low"}, id="t7", priority=3)
        assert (handle.id, await handle.result(), (await handle.info()).priority) == ("t7", "7 low", 3)
        for wrong in (
            lambda: jobs.enqueue(ticket, 7, priority="low"),
            lambda: jobs.submit(ticket, "7"),
            lambda: jobs.submit(ticket, (7,), {"priority": "low"}, retries=1),
            lambda: jobs.enqueue_many(ticket, [7]),
            lambda: jobs.enqueue_many(ticket, [], id="one for all"),
        ):
            with pytest.raises(TypeError):
                await wrong()


@pytest.mark.parametrize(
    "options",
    [
        {"rate_limit": 100},
        {"rate_limit": (0, 60)},
        {"rate_limit": (1, 0)},
        {"concurrency_key": "x"},
        {"key_concurrency": 2},
    ],
)
def test_invalid_limits_are_refused(options):
    with pytest.raises(ConfigError):
        job(**options)(lambda customer: None)


def release(*channels):
    channel = Enum("Channel", {name: name for name in channels})

    @dataclass
    class Message:
        routes: list[make_dataclass("Route", [("channel", channel)])]

    @job(retries=0, unfit_timeout=20)
    async def notify(to: channel, message: Message | None = None) -> str:
        return to.value

    @job
    async def forward(message: Message) -> None:
        pass

    return notify, forward, channel


def test_the_fingerprint_follows_nested_classes():
    first, same, other = (job_type(release(*names)[1]).fingerprint for names in ("a", "a", "ab"))
    assert first == same != other


@simulation
async def test_a_refused_job_gets_another_try_when_the_fingerprint_is_computed_in_a_new_way():
    async with SimCluster(2) as sim:
        former = release("mail")[0]
        vars(job_type(former))["fingerprint"] = "5cb4c356"
        sim["a"].jobs.work(former)
        notify, _, channel = release("mail", "fax")
        fax = await sim["b"].jobs.enqueue(notify, channel.fax)
        await asyncio.sleep(10)
        sim["b"].jobs.work(release("mail")[0])
        with pytest.raises(JobFailed, match="fax"):
            await fax.result()
        info = await fax.info()
        assert 20 <= (info.finished_at - info.enqueued_at).total_seconds() < 30


@simulation
async def test_a_job_waits_for_a_version_that_fits_until_its_time_is_over():
    async with SimCluster(2) as sim:
        jobs = sim["a"].jobs
        jobs.work(release("mail")[0])
        notify, _, channel = release("mail", "push", "fax")
        push, fax = await sim["b"].jobs.enqueue_many(notify, [(channel.push,), (channel.fax,)])
        await asyncio.sleep(10)
        info, [counts] = await push.info(), await jobs.counts()
        assert (info.state, info.attempts, info.waiting_for) == ("waiting", 0, "a worker that its arguments fit")
        assert (counts.waiting, counts.unfit) == (2, 2)
        sim["b"].jobs.work(release("mail", "push")[0])
        assert await push.result() == "push"
        with pytest.raises(JobFailed, match="fax"):
            await fax.result()
        info = await fax.info()
        assert 20 <= (info.finished_at - info.enqueued_at).total_seconds() < 30
