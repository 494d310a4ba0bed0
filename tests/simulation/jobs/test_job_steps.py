"""Steps, sleeps and children of jobs: each rule of docs/guides/job-steps.md, on a simulated ring."""

import asyncio
import logging
from collections import Counter
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial
from uuid import UUID, uuid4

import pytest

from clusterkit import ConfigError, JobCancelled, JobFailed, UnknownJob, UsageError, current_job, hooks, job
from clusterkit.jobs.storage.family import Families
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


@dataclass
class Receipt:
    amount: Decimal
    parts: tuple[int, int]


@asynccontextmanager
async def working(*functions, concurrency=1, members=1):
    async def app(node):
        node.jobs.work(*functions, concurrency=concurrency)

    async with SimCluster(members, app=app) as sim:
        yield sim["a"].jobs, sim


async def outcome(jobs, function, *args, **options):
    return await (await jobs.enqueue(function, *args, **options)).result(1_000)


async def leftovers(sim):
    keys = [key async for key, _ in sim["a"].store("clusterkit.jobs").items()]
    return [key for key in keys if key.startswith(("job/", "step/", "sweep/"))]


async def states(jobs, function):
    return Counter([info.state async for info in jobs.list(function)])


@job(retries=0)
async def double(number: int) -> Decimal:
    if number < 0:
        raise ValueError(f"{number} is negative")
    await asyncio.sleep(number % 3)
    return Decimal(2 * number)


@job
async def nap(seconds: float) -> None:
    await asyncio.sleep(seconds)


async def test_step_sleep_map_and_call_work_with_one_slot_and_no_retries():
    calls = []

    async def charge(order: str) -> Receipt:
        calls.append(order)
        return Receipt(Decimal("9.90"), (1, 2))

    @job
    async def ship(receipt: Receipt, *, labels: list[Decimal]) -> Decimal:
        return receipt.amount + sum(labels)

    @job(retries=0, timeout=5)
    async def fulfil(order: str) -> tuple[Decimal, list[Decimal], int]:
        run = current_job()
        receipt = await run.step("charge", charge, order)
        await run.sleep("cooling-off", timedelta(minutes=2))
        labels = await run.map("labels", double, [2, 1, 0])
        assert await run.map("nothing", double, []) == []
        return await run.call("ship", ship, receipt, labels=labels), labels, run.attempt

    async with working(fulfil, ship, double) as (jobs, _):
        began, handle = now(), await jobs.enqueue(fulfil, "o1")
        await asyncio.sleep(60)
        assert (await handle.info()).state == "scheduled"
        assert await outcome(jobs, double, 3) == 6
        assert await handle.result(100) == (Decimal("15.90"), [4, 2, 0], 1)
        assert 120 <= now() - began < 130  # virtual time
        assert calls == ["o1"]
        steps = await Families(jobs._table).steps(handle.id)
        assert [(step.name, step.kind, step.job, [*step.children.values()]) for step in steps] == [
            ("charge", "step", None, []),
            ("cooling-off", "sleep", None, []),
            ("labels", "map", "double", ["done"] * 3),
            ("nothing", "map", "double", []),
            ("ship", "call", "ship", ["done"]),
        ]
        assert steps[1].until - steps[1].at == timedelta(minutes=2)


async def test_steps_are_recognised_by_name_and_number():
    calls, label = [], ""

    def note() -> str:
        calls.append(label)
        return label

    async def outer() -> str:
        return await current_job().step("x", note)

    @job
    async def changing() -> list[str]:
        nonlocal label
        run, results = current_job(), []
        names = ["x", "y", "outer", "x"] if run.attempt == 1 else ["new", "outer", "x", "x", "x#2", "x"]
        for index, name in enumerate(names):
            label = f"{run.attempt}.{index}"
            results.append(await run.step(name, outer if name == "outer" else note))
        assert run.attempt == 2
        return results

    async with working(changing) as (jobs, _):
        assert await outcome(jobs, changing) == ["2.0", "1.2", "1.0", "1.3", "2.4", "2.5"]
        assert calls == ["1.0", "1.1", "1.2", "1.3", "2.0", "2.4", "2.5"]


async def test_results_keep_their_types_for_any_kind_of_function():
    receipt, seen = Receipt(Decimal(1), (2, 3)), []

    class Till:
        async def method(self) -> list[Receipt]:
            return [receipt]

        def __call__(self, count: int) -> dict[int, Receipt]:
            return {count: receipt}

    functions = [Till().method, partial(Till(), 1), lambda: receipt, lambda: asyncio.sleep(0, (1, "a"))]
    functions += [uuid4, frozenset, print]

    @job
    async def typed() -> None:
        run = current_job()
        seen.append([await run.step("any", function) for function in functions])
        await run.sleep("again", 1)

    async with working(typed) as (jobs, _):
        await outcome(jobs, typed)
    assert seen == [[[receipt], {1: receipt}, receipt, (1, "a"), seen[0][4], frozenset(), None]] * 2
    assert type(seen[1][4]) is UUID


def as_text() -> str:
    return "text"


def as_number() -> int:
    return 1


def as_receipt() -> Receipt:
    return Receipt(Decimal(1), (2, 3))


@pytest.mark.parametrize(
    ("first", "second", "problem"),
    [
        (as_text, as_number, "no longer fits"),
        (as_text, as_receipt, "no longer fits"),
        (as_receipt, as_number, "no longer fits"),
        (as_text, None, "stored by run.step"),
        (object, None, "cannot be stored"),
        (lambda: bytes(2 << 20), None, "cannot be stored"),
    ],
)
async def test_a_result_that_does_not_fit_fails_the_job_at_once(first, second, problem):
    functions = [first, second]

    @job(retries=5)
    async def deployed() -> None:
        run, function = current_job(), functions.pop(0)
        await (run.step("total", function) if function else run.sleep("total", 1))
        await run.sleep("deploy", 1)

    async with working(deployed) as (jobs, _):
        handle = await jobs.enqueue(deployed)
        with pytest.raises(JobFailed, match=problem) as failure:
            await handle.result(100)
        assert "'total'" in failure.value.error
        assert (await handle.info()).attempts == 1


async def test_the_first_stored_result_wins_against_a_superseded_attempt():
    seen, release = [], asyncio.Event()

    async def draw() -> int:
        attempt = current_job().attempt
        while attempt == 1 and not release.is_set():
            with suppress(asyncio.CancelledError):
                await release.wait()
        return attempt

    @job(timeout=10)
    async def lottery() -> int:
        run = current_job()
        seen.append((run.attempt, await run.step("draw", draw)))
        release.set()
        await run.sleep("later", 5)
        return seen[-1][1]

    async with working(lottery, concurrency=2) as (jobs, _):
        assert await outcome(jobs, lottery) == 2
        assert seen == [(2, 2), (1, 2), (2, 2)]


@pytest.mark.parametrize("caught", [Exception, BaseException])
async def test_waiting_cannot_be_swallowed_and_runs_no_step_in_finally(caught):
    events = []

    @job(retries=0)
    async def careless() -> float:
        run = current_job()
        try:
            with suppress(caught):
                await run.sleep("pause", 30)
        finally:
            events.append(run.is_suspended)
            with suppress(caught):
                await run.step("clean up", events.append, "cleaned")
        return now()

    async with working(careless) as (jobs, _):
        assert await outcome(jobs, careless) >= 30
        assert events == [True, False, "cleaned"]


@pytest.mark.parametrize("how", ["gather", "return_exceptions", "TaskGroup"])
async def test_branches_wait_together_and_running_steps_finish_first(how):
    starts = Counter()

    async def slow() -> str:
        starts["slow"] += 1
        await asyncio.sleep(7)
        return "slow"

    @job(retries=0)
    async def branching() -> list[str]:
        run = current_job()
        starts["job"] += 1

        async def chain():
            return await run.call("after", double, len(await run.step("slow", slow)))

        branches = [*(run.call("same", double, n) for n in range(30)), chain(), run.sleep("pause", 100)]
        if how != "TaskGroup":
            return [*map(str, await asyncio.gather(*branches, return_exceptions=how != "gather"))]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(branch) for branch in branches]
        return [str(task.result()) for task in tasks]

    async with working(branching, double) as (jobs, _):
        assert await outcome(jobs, branching) == [*map(str, range(0, 60, 2)), "8", "None"]
        assert starts == {"slow": 1, "job": 3}


async def test_a_sleep_can_limit_the_wait_for_a_child():
    @job(retries=0)
    async def impatient() -> tuple[bool, Decimal]:
        run = current_job()
        child, limit = asyncio.create_task(run.call("slow", nap, 900)), asyncio.create_task(run.sleep("limit", 10))
        done, _ = await asyncio.wait([child, limit], return_when=asyncio.FIRST_COMPLETED)
        child.cancel()
        return limit in done, await run.call("instead", double, 1)

    async with working(impatient, nap, double, concurrency=2) as (jobs, _):
        assert await (await jobs.enqueue(impatient)).result(30) == (True, 2)


@pytest.mark.parametrize(("seconds", "expected"), [(1, 1), (20, None)])
async def test_a_race_keeps_its_stored_winner_when_both_sides_have_ended(seconds, expected):
    @job
    async def quote() -> int:
        await asyncio.sleep(seconds)
        return seconds

    @job
    async def race() -> int | None:
        run = current_job()
        child, limit = asyncio.create_task(run.call("quote", quote)), asyncio.create_task(run.sleep("limit", 10))
        await asyncio.wait([child, limit], return_when=asyncio.FIRST_COMPLETED)
        is_in_time = await run.step("in time", bool, child.done())
        (limit if is_in_time else child).cancel()
        result = await child if is_in_time else None
        await run.sleep("until both have ended", 60)
        return result

    async with working(race, quote, concurrency=2) as (jobs, _):
        assert await outcome(jobs, race) == expected


async def test_the_first_list_of_items_wins_once_it_is_accepted():
    @job
    async def shifting() -> list[Decimal]:
        return await current_job().map("all", double, lists.pop(0))

    lists = [[1, 2], [3], [3]]
    async with working(shifting, double) as (jobs, _):
        handle = await jobs.enqueue(shifting)
        with pytest.raises(JobFailed, match="'all' was stored for other arguments"):
            await handle.result(100)
        await handle.retry(accept_arguments=True)
        assert await handle.result(100) == [2, 4]


async def test_a_failure_is_raised_in_the_parent_and_retry_resumes():
    runs, broken = Counter(), {1}

    @job(retries=0, keep_result=1)
    async def part(number: int) -> int:
        runs[number] += 1
        if number in broken:
            raise OSError("the printer is on fire")
        return number

    def count(name: str) -> None:
        runs[name] += 1

    @job(retries=1, backoff=5)
    async def whole() -> list[int]:
        run = current_job()
        await run.step("once", count, "once")
        return await run.map("parts", part, range(3))

    @job(retries=0)
    async def forgiving() -> list[str]:
        try:
            await current_job().call("negative", double, -1)
        except JobFailed as failure:
            return [failure.error, failure.traceback]
        return []

    async with working(part, whole, forgiving, double) as (jobs, _):
        error, traceback = await outcome(jobs, forgiving)
        assert (error, "in double" in traceback) == ("ValueError: -1 is negative", True)
        handle = await jobs.enqueue(whole)
        with pytest.raises(JobFailed, match=r"'parts'.*on fire"):
            await handle.result(100)
        assert await jobs.purge(part) == 0
        await asyncio.sleep(100)
        broken.clear()
        assert await handle.retry()
        assert await handle.result(100) == [0, 1, 2]
        assert runs == {"once": 1, 0: 1, 1: 2, 2: 1}


async def test_a_cancelled_child_is_raised_in_its_parent():
    @job(retries=0)
    async def parent() -> str:
        with pytest.raises(JobCancelled, match="'nap'"):
            await current_job().call("nap", nap, 500)
        return "noticed"

    async with working(parent, nap) as (jobs, _):
        handle = await jobs.enqueue(parent)
        await asyncio.sleep(1)
        assert await jobs.cancel_all(nap) == 1
        assert await handle.result(5) == "noticed"


@job(keep_result=60)
async def tree(depth: int) -> int:
    run = current_job()
    if depth:
        return sum(await run.map("branches", tree, [depth - 1] * 2))
    await run.sleep("grow", 20)
    return 1


async def test_cancelling_reaches_grandchildren_and_retry_brings_them_back():
    async with working(tree) as (jobs, _):
        handle = await jobs.enqueue(tree, 3)
        await asyncio.sleep(5)
        assert await handle.cancel()
        assert await states(jobs, tree) == {"cancelled": 15}
        await asyncio.sleep(30)
        assert await handle.retry()
        assert await handle.result(5) == 8
        assert await states(jobs, tree) == {"done": 15}


@pytest.mark.slow
async def test_cancelling_while_children_are_being_added():
    @job
    async def wide() -> None:
        await current_job().map("naps", nap, [500] * 400)

    async with working(wide, members=3) as (jobs, sim):
        handle = await jobs.enqueue(wide)
        async with sim["a"].store("clusterkit.jobs").watch("job/") as changes:
            while "." not in getattr(await anext(changes), "key", ""):
                pass
        await handle.cancel()
        await asyncio.sleep(1)
        assert set(await states(jobs, nap)) == {"cancelled"}


@pytest.mark.parametrize("end", ["done", "cancelled", "purged"])
async def test_steps_and_children_end_with_their_job_and_a_reused_id_starts_empty(end):
    async with working(tree) as (jobs, sim):
        handle = await jobs.enqueue(tree, 2, id="oak")
        await asyncio.sleep(5)
        await (handle.cancel() if end == "cancelled" else handle.result(100))
        await (handle.purge() if end == "purged" else asyncio.sleep(63))
        with pytest.raises(UnknownJob):
            await handle.info()
        assert [key for key in await leftovers(sim) if not key.startswith("sweep/")] == []
        began = now()
        assert await outcome(jobs, tree, 1, id="oak") == 2
        assert now() - began >= 20
        await asyncio.sleep(120)
        assert await leftovers(sim) == []


async def test_headers_pass_to_children_and_hooks_surround_steps_that_run():
    tenant, seen = ContextVar("tenant", default=""), []

    def send(work):
        if tenant.get():
            work.headers["tenant"] = tenant.get()

    def note(work):
        seen.append((work.kind, work.name, work.headers))

    @job
    async def parent() -> None:
        await current_job().step("first", int)
        await current_job().call("child", nap, 0)

    hooks.on_send(send)
    hooks.around(note, kinds=["job", "step"])
    try:
        async with working(parent, nap) as (jobs, _):
            token = tenant.set("acme")
            handle = await jobs.enqueue(parent)
            tenant.reset(token)
            await handle.result(10)
    finally:
        hooks.remove(send)
        hooks.remove(note)
    acme = {"tenant": "acme"}
    assert seen == [("job", "parent", acme), ("step", "first", {}), ("job", "nap", acme), ("job", "parent", acme)]


async def test_invalid_step_calls_raise_clear_errors():
    @job(retries=0)
    async def mistaken() -> None:
        run = current_job()
        for error, text, mistake in [
            (UsageError, "arguments after it", lambda: run.step("x", asyncio.sleep(0))),
            (ConfigError, "step name", lambda: run.step("", int)),
            (ConfigError, "step name", lambda: run.sleep(5, 5)),
            (ConfigError, "seconds", lambda: run.sleep("x", "1d")),
            (ConfigError, "@job", lambda: run.call("x", as_text)),
            (TypeError, "argument number", lambda: run.map("x", double, [1, "two"])),
            (UsageError, "inside the step", lambda: run.step("outer", lambda: run.sleep("x", 1))),
        ]:
            with pytest.raises(error, match=text):
                await mistake()

    async with working(mistaken) as (jobs, _):
        await outcome(jobs, mistaken)
        assert await states(jobs, double) == {}


async def test_a_warning_names_run_call_when_all_slots_wait_for_results(caplog):
    @job
    async def blocking() -> Decimal:
        return await (await current_job().node.jobs.enqueue(double, 1)).result()

    caplog.set_level(logging.WARNING)
    async with working(blocking, double, concurrency=2) as (jobs, _):
        assert await outcome(jobs, blocking) == 2
        await asyncio.sleep(60)
        assert "run.call" not in caplog.text
        await asyncio.gather(jobs.enqueue(blocking), jobs.enqueue(blocking))
        await asyncio.sleep(60)
        assert caplog.text.count("run.call") == 1
