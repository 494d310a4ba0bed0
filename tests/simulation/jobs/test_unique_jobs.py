"""Unique and debounced jobs, as programs see them. `test_competing_producers.py` adds faults."""

import asyncio
from dataclasses import dataclass
from uuid import UUID

import pytest

from clusterkit import ConfigError, Conflict, NoQuorum, RetryJob, current_job, hooks, job
from clusterkit.jobs.model.uniqueness import POINTERS
from clusterkit.jobs.storage.adding import add_prepared
from clusterkit.jobs.storage.table import JobTable
from clusterkit.services.store.store import Store
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


@job(unique_key="page")
async def render(page: int | None, text: str = "") -> str:
    await asyncio.sleep(1)
    return text


@job
async def plain(*args: object) -> None:
    pass


async def states(jobs):
    return sorted([info.state async for info in jobs.list()])


async def keys_of(node):
    return [key async for key, _ in node.store("clusterkit.jobs").items() if not key.startswith("worker/")]


async def test_one_job_waits_for_a_key_and_a_running_or_ended_one_blocks_nothing():
    async with SimCluster(3) as sim:
        handles = await asyncio.gather(*(sim[name].jobs.enqueue(render, 7, name) for name in "abcabc"))
        [first] = [handle for handle in handles if not handle.is_duplicate]
        assert {handle.id for handle in handles} == {first.id}
        jobs = sim["a"].jobs
        assert await states(jobs) == ["waiting"]
        assert (await first.info()).unique_key == "7"
        jobs.work(render)
        await asyncio.sleep(0.7)
        second = await jobs.enqueue(render, 7, delay=5)
        assert (second.is_duplicate, await states(jobs)) == (False, ["running", "scheduled"])
        await second.cancel()
        third = await jobs.enqueue(render, 7, "third")
        assert await third.result() == "third"
        assert not (await jobs.enqueue(render, 7)).is_duplicate


async def test_none_other_names_and_exempted_jobs_are_no_duplicates():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        handles = [await jobs.enqueue(render, page) for page in (7, 8, None, None)]
        handles += [await jobs.submit(render, [7], unique=False), await jobs.submit(plain, unique_key=7)]
        assert not any(handle.is_duplicate for handle in handles)
        assert (await jobs.submit("render", [0], unique_key="7")).id == handles[0].id


async def test_debouncing_runs_the_last_arguments_once_after_the_last_delay():
    runs = []

    @job(unique_key=lambda page, _: ("page", page), replace=True)
    async def save(page: UUID, number: int) -> None:
        runs.append((number, asyncio.get_running_loop().time()))

    async with SimCluster(2) as sim:
        sim["b"].jobs.work(save)
        for number in range(5):
            last = asyncio.get_running_loop().time()
            handle = await sim["a"].jobs.enqueue(save, UUID(int=1), number, delay=3)
            assert handle.is_duplicate == bool(number)
            await asyncio.sleep(2)
        await handle.result()
    assert runs == [(4, pytest.approx(last + 3, abs=0.2))]


async def test_of_concurrent_replacements_the_last_wins_with_few_writes(monkeypatch):
    writes, write = [], JobTable.write
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        first = await jobs.enqueue(render, 7)
        monkeypatch.setattr(JobTable, "write", lambda *args: writes.append(1) or write(*args))
        await asyncio.gather(*(jobs.submit(render, [7, str(number)], replace=True) for number in range(100)))
        assert ((await first.info()).args, len(writes)) == ([7, "99"], 1)


@dataclass
class Query:
    tags: set[int]


async def test_equal_arguments_are_duplicates_however_they_are_written():
    @job(unique=True)
    async def find(size: float, options: dict[str, int] | None = None, query: Query | None = None) -> None:
        pass

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        bare = await jobs.enqueue(find, 1)
        same = [jobs.enqueue(find, size=1.0), jobs.enqueue(find, 1, None), jobs.submit("find", [1], unique=True)]
        assert {handle.id for handle in await asyncio.gather(*same)} == {bare.id}
        full = await jobs.enqueue(find, 1, {"a": 1, "b": 2}, Query({0, 8}))
        assert (await jobs.enqueue(find, query=Query({8, 0}), options={"b": 2, "a": 1}, size=1)).id == full.id
        assert not (await jobs.enqueue(find, 1, {"a": 2, "b": 1}, Query({0, 8}))).is_duplicate
        assert await states(jobs) == ["waiting"] * 3


@pytest.mark.parametrize(("replace", "text"), [(False, "a"), (True, "c")])
async def test_enqueue_many_acts_like_one_call_after_the_other(replace, text):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await jobs.enqueue(render, 3)
        handles = await jobs.enqueue_many(render, [(1, "a"), (2, "b"), (1, "c"), (3,), (None,)], replace=replace)
        assert [handle.is_duplicate for handle in handles] == [False, False, True, True, False]
        assert (handles[2].id, (await handles[0].info()).args) == (handles[0].id, [1, text])


async def test_a_job_that_waits_for_a_retry_holds_its_key_and_one_between_steps_does_not():
    @job(unique_key="page", backoff=100)
    async def publish(page: str, fails: bool = False) -> int:
        if fails:
            raise OSError
        await current_job().sleep("pause", 100 if page == "steps" else 0)
        return current_job().attempt

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(publish)
        failing, sleeping = await jobs.enqueue(publish, "retry", True), await jobs.enqueue(publish, "steps")
        await asyncio.sleep(5)
        assert (await jobs.enqueue(publish, "steps")).id != sleeping.id
        assert (await jobs.submit(publish, ["retry"], replace=True)).id == failing.id
        assert await failing.result(timeout=5) == 1


async def test_a_replacement_keeps_the_place_in_the_queue_and_the_values():
    order = []

    @job(unique_key="page", replace=True)
    async def approve(page: int, text: str = "") -> None:
        order.append(text + (await current_job().wait("word", str) if text else ""))

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await (await jobs.enqueue(approve, 1)).send("word", " value")
        await asyncio.sleep(1)
        other = await jobs.enqueue(approve, 2)
        await asyncio.sleep(1)
        await jobs.enqueue(approve, 1, "new")
        jobs.work(approve, concurrency=1)
        await other.result()
    assert order == ["new value", ""]


async def test_children_are_never_duplicates(caplog):
    @job
    async def parent() -> list[str]:
        return await current_job().map("pages", render, [7, 7])

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await jobs.enqueue(render, 7, "other", delay=1_000)
        jobs.work(parent, render)
        assert await (await jobs.enqueue(parent)).result(timeout=60) == ["", ""]
    assert "unique key" not in caplog.text


async def test_a_worker_warns_once_of_jobs_that_were_enqueued_by_name_without_their_key(caplog):
    @job(unique=True)
    async def by_name() -> None:
        pass

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(by_name)
        for _ in range(2):
            await (await sim["a"].jobs.enqueue("by_name")).result()
    assert caplog.text.count("without its unique key") == 1


@pytest.mark.parametrize("job_id", [None, "mine"])
@pytest.mark.parametrize("writes", [1, 2, 3])
async def test_a_call_that_has_failed_after_any_write_can_be_repeated(writes, job_id, monkeypatch):
    written, left = Store._written, [writes]

    def fail_once(store, key, outcome):
        left[0] -= 1
        if not left[0]:
            raise NoQuorum("the answer was lost")
        return written(store, key, outcome)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await jobs.enqueue(plain)
        monkeypatch.setattr(Store, "_written", fail_once)
        with pytest.raises(NoQuorum):
            await jobs.enqueue(render, 7, "text", id=job_id)
        handle = await jobs.enqueue(render, 7, "text", id=job_id)
        assert (handle.is_duplicate, await states(jobs)) == (writes > 1, ["waiting"] * 2)
        jobs.work(render, plain)
        assert await handle.result() == "text"
        await jobs.purge()
        await asyncio.sleep(310)
        assert await keys_of(sim["a"]) == []


async def test_an_id_takes_precedence_over_the_key():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await (await jobs.enqueue(render, 7, id="first")).cancel()
        waiting = await jobs.enqueue(render, 7, "kept")
        again = await jobs.submit(render, [7, "lost"], id="first", replace=True)
        assert (again.id, again.is_duplicate, (await waiting.info()).args) == ("first", True, [7, "kept"])
        with pytest.raises(Conflict):
            await jobs.submit(plain, id="first", unique=True)
        assert await again.retry()
        await asyncio.sleep(310)
        assert (await jobs.enqueue(render, 7)).id == waiting.id
        assert sum(key.startswith(POINTERS) for key in await keys_of(sim["a"])) == 1


async def test_a_duplicate_whose_id_was_handed_out_is_stored_as_cancelled():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        first = await jobs.enqueue(render, 7)
        record = (await jobs._table.read(first.id)).record
        await add_prepared(jobs._table, "later", record)
        await first.cancel()
        await add_prepared(jobs._table, "later", record)
        assert await states(jobs) == ["cancelled"] * 2
        assert first.id in (await jobs.handle("later").info()).error


@pytest.mark.parametrize(
    "options",
    [{"unique": "page"}, {"unique_key": "other"}, {"unique_key": 7}, {"replace": True}, {"unique_key": asyncio.sleep}],
)
async def test_invalid_options_of_a_job_are_refused(options):
    with pytest.raises(ConfigError):
        job(**options)(lambda page: None)


async def test_invalid_options_of_a_call_are_refused():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        for options in ({"unique": "key"}, {"replace": True}, {"unique": False, "unique_key": 1}):
            with pytest.raises(ConfigError):
                await jobs.submit(plain, **options)
        with pytest.raises(TypeError, match="unique_key"):
            await jobs.submit(plain, unique_key=object())
        with pytest.raises(TypeError, match="do not fit"):
            await jobs.enqueue(plain, unique=True)
        assert await states(jobs) == []


# -- the order of a key's jobs


@pytest.mark.parametrize("options", [{}, {"concurrency_key": "page"}, {"cluster_concurrency": 1}])
@pytest.mark.parametrize("older", ["is slow", "fails", "fails after a step", "loses its worker"])
async def test_the_newest_job_of_a_key_writes_last(older, options):
    written = []

    @job(unique_key="page", replace=True, backoff=20, **options)
    async def index(page: int, text: str) -> None:
        run = current_job()
        if text == "old":
            if older == "fails after a step":
                await run.step("read", int)
            await asyncio.sleep(5)
            if older.startswith("fails") and run.attempt == 1:
                raise OSError
        written.append(text)

    async with SimCluster(3) as sim:
        jobs = sim["a"].jobs
        sim["c"].jobs.work(index, concurrency=2)
        first = await jobs.enqueue(index, 7, "old")
        await asyncio.sleep(3)
        if older == "loses its worker":
            sim.crash("c", reset=False)
        sim["b"].jobs.work(index)
        await (await jobs.enqueue(index, 7, "cancelled", delay=1)).cancel()
        second = await jobs.enqueue(index, 7, "new")
        await asyncio.gather(first.result(200), second.result(200))
        assert (written, (await second.info()).attempts) == (["old", "new"], 1)


@pytest.mark.parametrize("older", ["sleeps", "waits", "has failed", "is cancelled", "has another key"])
async def test_an_older_job_does_not_hold_back_a_newer_one_if_it(older):
    @job(unique_key="page", retries=0)
    async def review(page: int, is_old: bool) -> None:
        run = current_job()
        if is_old and older == "has failed":
            raise OSError
        if is_old:
            await {"sleeps": run.sleep, "waits": run.wait}.get(older, run.step)(*arguments)

    arguments = {"sleeps": ("day", 86_400), "waits": ("approval",)}.get(older, ("slow", asyncio.sleep, 1_000))
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(review)
        first = await jobs.enqueue(review, 8 if older == "has another key" else 7, True)
        await asyncio.sleep(3)
        second = await jobs.enqueue(review, 7, False)
        await asyncio.sleep(3)
        if older == "is cancelled":
            await first.cancel()
        await second.result(10)


@pytest.mark.parametrize("older", ["hangs", "polls for ever"])
async def test_a_job_that_never_ends_holds_back_the_next_one_for_five_minutes(older):
    @job(unique_key="page")
    async def index(page: int, is_old: bool) -> None:
        if is_old and older == "hangs":
            await asyncio.Event().wait()
        elif is_old:
            await current_job().step("begin", int)
            raise RetryJob(30, use_attempt=False)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(index)
        await jobs.enqueue(index, 7, True)
        await asyncio.sleep(3)
        second = await jobs.enqueue(index, 7, False)
        with pytest.raises(TimeoutError):
            await second.result(290)
        await second.result(20)


async def test_a_retry_after_a_long_outage_does_not_overwrite_newer_work():
    written = []

    @job(unique_key="page")
    async def index(page: int, text: str) -> None:
        await asyncio.sleep(5)
        if text == "old" and current_job().attempt == 1:
            raise RetryJob(900)
        written.append(text)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(index)
        await jobs.enqueue(index, 7, "old")
        await asyncio.sleep(3)
        await (await jobs.enqueue(index, 7, "new")).result(1_000)
    assert written == ["old", "new"]


async def test_a_job_whose_child_waits_for_a_value_does_not_block_its_key():
    @job
    async def approve() -> None:
        await current_job().wait("approval")

    @job(unique_key="page")
    async def publish(page: int, is_abandoned: bool) -> None:
        if is_abandoned:
            await current_job().call("approve", approve)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(publish, approve)
        await jobs.enqueue(publish, 7, True)
        await asyncio.sleep(3)
        await (await jobs.enqueue(publish, 7, False)).result(10)


async def test_a_job_can_await_its_successor():
    @job(unique_key="page")
    async def count(page: int, left: int) -> int:
        return left and 1 + await (await current_job().node.jobs.enqueue(count, page, left - 1)).result()

    async with SimCluster(1) as sim:
        sim["a"].jobs.work(count)
        assert await (await sim["a"].jobs.enqueue(count, 7, 3)).result(10) == 3


@pytest.mark.parametrize(("older", "order"), [(20, [20, 0]), (100, [0, 100])])
async def test_a_job_waits_for_its_turn_but_does_not_expire_for_it(older, order):
    ended = []

    @job(unique_key="user", expires=60)
    async def send_code(user: int, seconds: int) -> None:
        await asyncio.sleep(seconds)
        ended.append(seconds)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(send_code)
        first = await jobs.enqueue(send_code, 7, older)
        await asyncio.sleep(3)
        await asyncio.gather(first.result(200), (await jobs.enqueue(send_code, 7, 0)).result(200))
        assert ended == order


async def test_a_postponed_job_gives_up_its_place_and_only_the_turns_of_ended_jobs_are_deleted():
    started = []

    @job(unique_key="page")
    async def index(page: int, seconds: int) -> None:
        started.append(page)
        await asyncio.sleep(seconds)

    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(index, concurrency=2)
        await jobs.enqueue(index, 7, 1_000)
        await asyncio.sleep(3)
        await jobs.enqueue(index, 7, 0)
        await asyncio.sleep(0.5)
        await jobs.enqueue_many(index, [(8, 1_100), (9, 1_100)])
        await asyncio.sleep(1_200)
        assert started == [7, 8, 9, 7]

        await jobs.enqueue(index, 6, 1_000)
        await asyncio.sleep(700)
        assert [key for key in await keys_of(sim["a"]) if key.startswith(POINTERS + "\t")] == [
            "unique/\tindex\t6",
            "unique/\tindex\t9",
        ]
        await asyncio.sleep(1_000)
        assert not [key for key in await keys_of(sim["a"]) if key.startswith(POINTERS)]


# -- deadlines and headers


@pytest.mark.parametrize(("second", "lasts"), [(60, 68), (1, 10), (None, None)])
async def test_a_duplicate_gives_the_waiting_job_the_later_deadline(second, lasts):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(plain)  # its dispatcher drops overdue jobs
        first = await jobs.submit(render, [7], expires=10)
        await asyncio.sleep(8)
        assert (await jobs.submit(render, [7], expires=second)).id == first.id
        await asyncio.sleep((lasts or 100) - 9)
        assert (await first.info()).state == "waiting"
        await asyncio.sleep(2)
        stored = await JobTable(sim["a"].store("clusterkit.jobs")).read(first.id)  # a handle would drop it itself
        assert stored.record.state == ("cancelled" if lasts else "waiting")


async def test_concurrent_duplicates_share_the_write_that_extends_a_deadline(monkeypatch):
    async with SimCluster(1) as sim:
        await sim["a"].jobs.submit(render, [7], expires=10)
        writes, write = [], JobTable.write
        monkeypatch.setattr(JobTable, "write", lambda *args: writes.append(args) or write(*args))
        await asyncio.gather(*(sim["a"].jobs.submit(render, [7], expires=20 + n) for n in range(50)))
        assert len(writes) <= 100


@pytest.mark.parametrize("replace", [False, True])
async def test_each_tenant_has_its_own_unique_job(replace):
    async with SimCluster(2) as sim:
        calls = [({"tenant": "ada"}, "a"), ({"tenant": "bob"}, "b"), ({}, "c"), ({"tenant": "ada"}, "d")]
        ada, bob, nobody, again = [
            await sim[name].jobs.submit(render, [7, text], headers=headers, replace=replace)
            for name, (headers, text) in zip("abab", calls, strict=True)
        ]
        assert (again.id, (await bob.info()).unique_key) == (ada.id, "7")
        sim["a"].jobs.work(render)
        assert [await handle.result() for handle in (ada, bob, nobody)] == ["d" if replace else "a", "b", "c"]


@pytest.mark.parametrize(
    ("first", "second", "is_duplicate"),
    [
        ({}, {"traceparent": "1", "tracestate": "2", "sentry-trace": "3", "baggage": "sentry-trace_id=4"}, True),
        ({"tenant": "ada", "request-id": "1"}, {"Request-ID": "2", "tenant": "ada"}, True),
        ({"a": "1", "b": "2"}, {"b": "2", "a": "1"}, True),
        ({"a": "1", "b": "2"}, {"a": "2", "b": "1"}, False),
        ({"baggage": "session.id=1"}, {"baggage": "session.id=2"}, True),
    ],
)
async def test_only_headers_of_tracing_are_left_out_of_the_key(first, second, is_duplicate, monkeypatch):
    monkeypatch.setattr(hooks, "_TRACING", set(hooks._TRACING))
    hooks.mark_tracing("Request-Id")
    async with SimCluster(1) as sim:
        await sim["a"].jobs.submit(render, [7], headers=first)
        assert (await sim["a"].jobs.submit(render, [7], headers=second)).is_duplicate == is_duplicate
