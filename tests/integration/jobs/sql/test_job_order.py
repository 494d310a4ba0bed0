"""The order in which jobs start after waits and with keys, also beyond the front that the dispatcher holds."""

import asyncio
import random

import pytest

from clusterkit import ConfigError, RetryJob, current_job, job
from clusterkit.jobs.model import backlog
from clusterkit.jobs.working import slots

WAIT = 60.0


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
async def jobs(request, make_storage, monkeypatch):
    monkeypatch.setattr(backlog, "_LONGEST", 4)
    [node] = await make_storage(request.param).start()
    return node.jobs


async def results(handles):
    return [await handle.result(WAIT) for handle in handles]


async def reach(jobs, **numbers):
    async with asyncio.timeout(WAIT):
        while True:
            [counts] = await jobs.counts()
            if all(getattr(counts, state) == number for state, number in numbers.items()):
                return counts
            await asyncio.sleep(0.02)


async def test_a_job_that_has_slept_goes_before_later_ones_but_is_not_counted_as_old(jobs):
    ended = []

    @job(cluster_concurrency=1)  # so that none is claimed ahead
    async def order(number: int, padding: bytes = b"") -> None:
        if number == 9:
            await current_job().step("hold the rest", jobs.pause, "order")
        if number < 10:
            await current_job().sleep("nap", 1.0)
        ended.append(number)

    handles = await jobs.enqueue_many(order, [(number, bytes(number % 2 * 5_000)) for number in range(25)])
    jobs.work(order)
    assert (await reach(jobs, paused=True, running=0, scheduled=0)).oldest_id == handles[10].id
    await jobs.resume(order)
    await results(handles)
    assert ended == [*range(25)]


@pytest.mark.parametrize("use_attempt", [True, False])
async def test_only_a_retry_without_limit_gives_up_the_place(jobs, use_attempt):
    @job
    async def poll() -> None:
        await current_job().sleep("first", 0.2)
        raise RetryJob(3_600, use_attempt=use_attempt)

    jobs.work(poll)
    handle = await jobs.enqueue(poll)
    async for info in handle.watch():
        if info.error:
            break
    record = (await jobs._table.read(handle.id)).record
    assert record.place == (record.enqueued if use_attempt else record.due)


@pytest.mark.parametrize("key_concurrency", [1, 3])
async def test_jobs_of_a_key_start_in_order_whatever_their_producer_knew(jobs, key_concurrency):
    started = {"ada": [], "bob": [], None: []}

    @job(concurrency_key="account", key_concurrency=key_concurrency)
    async def change(account: str | None, number: int) -> None:
        started[account].append(number)
        await asyncio.sleep(number % 3 / 200)

    handles = []
    for number in range(15):
        known = change if number % 5 > 2 else "change"
        handles += await jobs.enqueue_many(known, [(account, number) for account in started])
    jobs.work(change)
    await results(handles)
    assert started["ada"] == started["bob"] == sorted(started[None]) == [*range(15)]


def logging_jobs(started, **options):
    """Return two jobs that note their starts. The options are for the first one."""

    @job(**options)
    async def first(number: int, account: str = "ada") -> None:
        started.append(number)

    @job
    async def second(number: int, account: str = "ada") -> None:
        started.append(number)

    return first, second


@pytest.mark.parametrize(
    ("options", "count"),
    [({}, 150), ({"cluster_concurrency": 1}, 24), ({"concurrency_key": "account"}, 24), ({"rate_limit": (99, 1)}, 24)],
    ids=["plain", "limit", "key", "rate"],
)
async def test_one_slot_starts_the_oldest_job_whatever_its_name(jobs, options, count):
    started = []
    first, second = logging_jobs(started, **options)
    handles = [await jobs.enqueue("second" if number % 4 == 3 else "first", number) for number in range(count)]
    jobs.work(first, second, concurrency=1)
    await results(handles)
    assert started == list(range(count))


async def test_jobs_that_were_claimed_ahead_and_went_back_are_not_overtaken(jobs, monkeypatch):
    monkeypatch.setattr(slots, "_LOOK_BACK", WAIT)
    monkeypatch.setattr(slots, "_MAX_WAIT", 0.02)
    monkeypatch.setattr(backlog, "_LONGEST", 100)
    started, write, shuffled = [], jobs._table.write, random.Random(1)

    async def uneven_write(*arguments, **options):
        await asyncio.sleep(shuffled.choice([0, 0, 0.002, 0.03]) if len(started) > 8 else 0)
        return await write(*arguments, **options)

    @job
    async def note(number: int) -> None:
        started.append(number)
        await asyncio.sleep(0.045 if number % 10 == 3 else 0)

    handles = await jobs.enqueue_many(note, [(number,) for number in range(60)])
    monkeypatch.setattr(jobs._table, "write", uneven_write)
    jobs.work(note, concurrency=1)
    await results(handles)
    assert started == list(range(60))


async def test_one_slot_passes_over_paused_jobs_and_respects_priorities(jobs):
    started = []
    first, second = logging_jobs(started)
    await jobs.pause(first)
    held = await jobs.enqueue(first, 0)
    handles = [await jobs.enqueue(second, 1), await jobs.enqueue(second, 2, priority=1)]
    jobs.work(first, second, concurrency=1)
    await results(handles)
    await jobs.resume(first)
    await held.result(WAIT)
    assert started == [2, 1, 0]


@pytest.mark.parametrize(
    ("options", "takes_turns"),
    [
        ({"concurrency": 1, "order": "turns"}, True),
        ({"concurrency": 2}, True),
        ({"concurrency": 2, "order": "oldest"}, False),
    ],
)
async def test_the_order_can_be_chosen(jobs, options, takes_turns):
    started = []
    first, second = logging_jobs(started)
    handles = [await jobs.enqueue(first if number < 8 else second, number) for number in range(9)]
    jobs.work(first, second, **options)
    await results(handles)
    assert (started.index(8) < 5) is takes_turns


async def test_an_order_is_checked(jobs):
    first, _ = logging_jobs([])
    with pytest.raises(ConfigError, match="'oldest' or 'turns'"):
        jobs.work(first, order="fifo")
    jobs.work(first, concurrency=1)
    jobs.work(first, concurrency=1, order="oldest")
    with pytest.raises(ConfigError, match="order"):
        jobs.work(first, concurrency=1, order="turns")
