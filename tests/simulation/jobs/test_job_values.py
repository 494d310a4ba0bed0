"""``run.wait`` with ``send``, the timeouts of children, and the batches of ``run.map``."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal

import pytest

from clusterkit import ConfigError, JobEnded, JobFailed, MessageTooLarge, NoQuorum, UnknownJob, current_job, job
from clusterkit.jobs.storage.inbox import JobInbox
from clusterkit.jobs.storage.table import JobTable
from clusterkit.services.store.store import Store
from tests.simulation.jobs.test_job_steps import Receipt, double, leftovers, nap, outcome, states, working

pytestmark = pytest.mark.simulation(seed=1)


@job(retries=0, keep_result=5)
async def collect(count: int, timeout: float | None = None) -> list[int | None]:
    run, values = current_job(), []
    for _ in range(count):
        try:
            values.append(await run.wait("number", int, timeout=timeout))
        except TimeoutError:
            values.append(None)
    return values


async def test_values_are_kept_arrive_in_order_and_are_deleted_with_the_job():
    async with working(collect, nap) as (jobs, sim):
        handle = await jobs.enqueue(collect, 7, delay=1)
        assert [await handle.send("number", n, id=f"id {n}") for n in (1, 2, 1, 3)] == [True, True, False, True]
        await handle.send("other", "unused")
        await asyncio.sleep(5)
        info = await handle.info()
        assert (info.state, info.waiting_for, info.awaited_values) == ("scheduled", "a value for 'number'", ("number",))
        assert sum(await asyncio.gather(*(handle.send("number", 4, id="id 4") for _ in range(5)))) == 1
        await asyncio.gather(*(handle.send("number", 5) for _ in range(3)))
        assert await handle.result(5) == [1, 2, 3, 4, 5, 5, 5]
        assert [step.result for step in await handle.steps()] == [1, 2, 3, 4, 5, 5, 5]
        assert await handle.send("number", 4, id="id 4") is False
        with pytest.raises(JobEnded, match="done"):
            await handle.send("number", 6, id="id 6")
        running = await jobs.enqueue(nap, 1)  # it has no steps, and its attempt does not know of the value
        await asyncio.sleep(0.5)
        await running.send("number", 1)
        await running.result(5)
        await asyncio.sleep(1)
        await running.purge()
        await asyncio.sleep(15)
        assert [key for key in await leftovers(sim) if not key.startswith("sweep/")] == []
        with pytest.raises(UnknownJob):
            await handle.send("number", 6)


@pytest.mark.parametrize("fails_first", [False, True])
async def test_a_value_that_is_sent_while_the_job_runs_without_steps_is_kept(fails_first):
    @job
    async def slow_start() -> int:
        await asyncio.sleep(2)
        assert current_job().attempt > fails_first
        return await current_job().wait("number", int)

    async with working(slow_start) as (jobs, _):
        handle = await jobs.enqueue(slow_start)
        await asyncio.sleep(1)
        await handle.send("number", 7)
        assert await handle.result(10) == 7


@pytest.mark.parametrize(("sent_after", "expected"), [(2, [7, None]), (6, [None, 7])])
async def test_the_time_of_sending_decides_however_late_the_job_runs(sent_after, expected):
    async with working(collect) as (jobs, _):
        handle = await jobs.enqueue(collect, 2, 4)
        await asyncio.sleep(1)
        await jobs.pause(collect)
        await asyncio.sleep(sent_after - 1)
        await handle.send("number", 7)
        await asyncio.sleep(8)
        await jobs.resume(collect)
        assert await handle.result(10) == expected


async def test_a_wait_that_loses_a_race_leaves_its_value_and_concurrent_waits_take_turns():
    @job(retries=0)
    async def remind() -> list[int]:
        run = current_job()
        first, reminder = asyncio.create_task(run.wait("number", int)), asyncio.create_task(run.sleep("reminder", 2))
        await asyncio.wait([first, reminder], return_when=asyncio.FIRST_COMPLETED)
        await run.step("remind", asyncio.sleep, 0.5)
        assert first.cancel()
        return await asyncio.gather(*(run.wait("number", int) for _ in range(3)))

    async with working(remind) as (jobs, _):
        handle = await jobs.enqueue(remind)
        await asyncio.sleep(1)
        assert (await handle.info()).waiting_for == "a value for 'number' or the end of the sleep 'reminder'"
        await jobs.pause(remind)
        await asyncio.sleep(4)
        for number in (1, 2):
            await handle.send("number", number)
        await jobs.resume(remind)
        await asyncio.sleep(2)
        await handle.send("number", 3)
        assert await handle.result(5) == [1, 2, 3]


async def test_values_have_the_type_that_the_job_expects_and_others_are_passed_over(caplog):
    receipt = Receipt(Decimal("9.90"), (1, 2))

    @job(retries=0)
    async def typed() -> None:
        run = current_job()
        with pytest.raises(ConfigError, match="not a type"):
            run.wait("oops", timedelta(days=1))
        assert await run.wait("flag", bool) is True
        assert await run.wait("receipt", Receipt) == receipt
        assert await run.wait("many", dict[int, list[Receipt | None]]) == {1: [receipt, None]}
        assert await run.wait("anything") is None
        assert await run.wait("anything") == {"paid": [1]}
        await run.sleep("again", 1)

    async with working(typed) as (jobs, _):
        handle = await jobs.enqueue(typed)
        await asyncio.sleep(1)
        for error, name, value in [
            (TypeError, "flag", "yes"),
            (TypeError, "flag", 1),
            (TypeError, "other", object()),
            (MessageTooLarge, "other", bytes(2 << 20)),
            (ConfigError, "", 1),
        ]:
            with pytest.raises(error):
                await handle.send(name, value)
        await handle.send("flag", True)
        await handle.send("receipt", "a typo")
        await asyncio.sleep(1)
        assert (await handle.info()).awaited_values == ("receipt",)
        assert "passes over value 1 of 'receipt'" in caplog.text
        for name, value in [("receipt", receipt), ("many", {1: [receipt, None]}), ("anything", None)]:
            await handle.send(name, value)
        await handle.send("anything", {"paid": [1]})
        await handle.result(5)


async def test_a_timeout_cancels_the_late_children_and_only_a_retry_by_hand_renews_it():
    slow = {2}

    @job
    async def part(number: int) -> int:
        await asyncio.sleep(100 if number in slow else 1)
        return number

    @job(retries=1)
    async def whole() -> list[int]:
        limited = current_job().with_(timeout=timedelta(seconds=3))
        assert await limited.call("in time", double, 1) == 2
        parts = await limited.map("parts", part, range(3))
        return [*parts, await limited.wait("number", int)]

    async with working(whole, part, double, concurrency=4) as (jobs, _):
        handle = await jobs.enqueue(whole)
        with pytest.raises(JobFailed, match=r"attempt 2: TimeoutError: step 'parts'"):
            await handle.result(8)
        assert await states(jobs, part) == {"done": 2, "cancelled": 1}
        slow.clear()
        await handle.retry()
        with pytest.raises(JobFailed, match="nothing was sent"):
            await handle.result(8)
        await handle.retry()
        await asyncio.sleep(2)
        await handle.send("number", 9)
        assert await handle.result(5) == [0, 1, 2, 9]


@pytest.mark.parametrize(("seconds", "expected"), [(2, "in time"), (6, "late")])
async def test_the_end_of_a_child_decides_however_late_its_parent_runs(seconds, expected):
    @job(retries=0)
    async def parent() -> str:
        with suppress(TimeoutError):
            await current_job().with_(timeout=4).call("nap", nap, seconds)
            return "in time"
        return "late"

    async with working(parent, nap) as (jobs, _):
        handle = await jobs.enqueue(parent)
        await asyncio.sleep(1)
        await jobs.pause(parent)
        await asyncio.sleep(10)
        await jobs.resume(parent)
        assert await handle.result(5) == expected


@pytest.mark.slow
async def test_a_map_is_written_once_in_small_batches_through_outages_and_attempts(monkeypatch):
    size, count, written, calls, largest = 100_000, 20, Counter(), Counter(), Counter()
    put_many, get_many, add = Store.put_many, Store.get_many, JobTable.add

    def bytes_in(values):
        return len(repr(values)) // 4  # each zero is printed as four characters

    async def slow_put_many(store, values):
        await asyncio.sleep(1)
        calls["put"] += 1
        written["plan"] += bytes_in(values)
        largest["put"] = max(largest["put"], bytes_in(values))
        versions = await put_many(store, values)
        if calls["put"] == 2:
            raise NoQuorum("no answer")
        return versions

    async def measured_get_many(store, keys):
        values = await get_many(store, keys)
        largest["get"] = max(largest["get"], bytes_in(values))
        return values

    async def unsteady_add(table, job_id, record):
        calls["add"] += 1
        written["children"] += len(record.args)
        is_added = await add(table, job_id, record)
        if calls["add"] % 5 == 0:
            raise NoQuorum("no answer")
        return is_added

    @job
    async def echo(chunk: bytes) -> int:
        return len(chunk)

    @job(timeout=4.5, retries=5, backoff=0)
    async def load() -> list[int]:
        return await current_job().map("chunks", echo, (bytes(size + number) for number in range(count)))

    async with working(load, echo) as (jobs, _):
        monkeypatch.setattr(Store, "put_many", slow_put_many)
        monkeypatch.setattr(Store, "get_many", measured_get_many)
        monkeypatch.setattr(JobTable, "add", unsteady_add)
        assert await outcome(jobs, load) == [size + number for number in range(count)]
    assert all(size * count <= total < 1.05 * size * count for total in written.values()), written
    assert all(size <= most < 5 * size for most in largest.values()), largest


async def test_a_repeated_id_is_found_although_its_sender_starts_at_a_later_number():
    async with working(collect) as (_, sim):
        inbox = JobInbox(sim["a"].store("clusterkit.jobs"), "generation")
        added = [await inbox.append("number", b"\x01", "once", await inbox.first_free("number")) for _ in range(2)]
        assert (added, await inbox.first_free("number")) == ([True, False], 2)
