"""Intervals, saved schedules and wrong clocks, on simulated clusters."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise
from random import Random

import pytest

from clusterkit import ConfigError, UnknownJob, UnknownSchedule, UsageError, cron, current_job, job
from clusterkit.jobs.model.cron import approval, propose
from clusterkit.jobs.model.records import CRON, SAVED, Declaration, ScheduleRecord, dump
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

simulation = pytest.mark.simulation(seed=1)
runs = []


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


@job
async def note(text: str = "") -> None:
    runs.append((text, now(), current_job().id))


async def work(node):
    node.jobs.work(note)


def texts():
    return [text for text, *_ in runs]


def gaps():
    return [round(later[1] - earlier[1]) for earlier, later in pairwise(runs)]


@simulation
async def test_an_interval_survives_restarts_without_shifting():
    async def app(node):
        await node.jobs.cron(note, every=timedelta(seconds=25))

    async with SimCluster(3, app=app) as sim:
        for name in "abc":
            await asyncio.sleep(28)
            await sim.stop(name)
            await sim.start(name)
        [info] = await sim["a"].jobs.schedules()
    assert (info.expression, info.saved, gaps()) == ("@every 25s", False, [25, 25])


async def proposed(jobs, *, is_decided):
    """Leave an occurrence as a dispatcher does that stops before its last write, and return its id."""
    declaration = Declaration("note", "@daily", args=b"\x91\xa1x")
    proposal = propose("left", declaration, 60.0, "token")
    record = ScheduleRecord("@daily", "UTC", "note", *((60.0, "left@1", approval(proposal)) if is_decided else (0.0,)))
    await jobs._table.store.put(CRON + "left", dump(record))
    await jobs._table.write("left@1", proposal, "")
    return "left@1"


@simulation
@pytest.mark.parametrize("use", ["info", "watch", "result", "cancel"])
async def test_the_last_id_of_a_schedule_names_a_job_before_a_dispatcher_has_finished(use):
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await proposed(jobs, is_decided=True)
        handle = jobs.handle((await jobs.schedule("left")).last_id)
        if use == "result":
            with pytest.raises(TimeoutError):
                await handle.result(1)
        elif use == "watch":
            async with aclosing(handle.watch()) as states:
                assert (await anext(states)).state == "waiting"
        elif use == "cancel":
            assert await handle.cancel()
        assert (await handle.info()).state == ("cancelled" if use == "cancel" else "waiting")
        jobs.work(note)
        await asyncio.sleep(5)
    assert texts() == ([] if use == "cancel" else ["x"])


@simulation
async def test_an_occurrence_that_its_schedule_has_not_decided_is_no_job():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        with pytest.raises(UnknownJob):
            await jobs.handle(await proposed(jobs, is_decided=False)).info()
        assert (await jobs._table.read("left@1")).record.state == "proposed"


@pytest.mark.parametrize(
    ("expression", "options", "named"),
    [
        (None, {}, "needs an expression or an interval"),
        (90, {}, "every=90"),
        ("@daily", {"every": 5}, "not both"),
        (None, {"every": 0.5}, "at least a second"),
        (None, {"every": True}, "every is True"),
        (None, {"every": float("nan")}, "every is nan"),
        (None, {"every": 5, "timezone": "Europe/Berlin"}, "no time zone"),
        ("@daily", {"queue": "a, b)"}, "invalid queue"),
        ("@daily", {"expires": -1}, "expires is -1"),
        ("*/90 * * * *", {}, "does not mean every 90 minutes"),
        ("0 3 * * * (saved)", {}, "invalid cron expression"),
    ],
)
def test_a_wrong_schedule_is_refused(expression, options, named):
    with pytest.raises(ConfigError, match=named):
        cron(expression, **options)(job(lambda: None))


@simulation
async def test_a_saved_schedule_with_a_misleading_step_still_runs_and_can_be_changed(monkeypatch):
    async with SimCluster(1, app=work) as sim:
        jobs = sim["a"].jobs
        with monkeypatch.context() as patch:
            patch.setattr("clusterkit.jobs.declaring.declarations.misleading_step", lambda _: None)
            await jobs.save_schedule("s", note, "*/90 * * * * *", args=["old"])
        assert (await jobs.change_schedule("s", args=["new"])).expression == "*/90 * * * * *"
        with pytest.raises(ConfigError, match="every="):
            await jobs.change_schedule("s", expression="*/45 * * * *")
        await asyncio.sleep(70)
    assert set(texts()) == {"new"}


@simulation
async def test_a_saved_schedule_outlives_its_author_and_is_changed_paused_and_removed():
    async with SimCluster(3) as sim:
        await sim["c"].jobs.save_schedule("s", "note", every=10, args=["first"], missed="all")
        await sim.stop("c")
        await work(sim["a"])
        jobs = sim["b"].jobs
        await asyncio.sleep(15)
        before = await jobs.schedule("s")
        assert await jobs.save_schedule("s", note, every=10, args=["first"], missed="all") == before
        await jobs.change_schedule("s", args=["second"])
        await asyncio.sleep(10)
        assert (texts(), gaps()) == (["first", "second"], [10])

        assert (await jobs.change_schedule("s", paused=True)).next_at is None
        assert (await jobs.save_schedule("s", note, every=10, args=["third"], missed="all")).paused
        await asyncio.sleep(35)
        await jobs.change_schedule("s", paused=False)
        await asyncio.sleep(15)
        assert texts()[2:] == ["third"]

        info = await jobs.change_schedule("s", expression="0 3 * * *", timezone="europe/berlin")
        assert (info.expression, info.timezone, info.args) == ("0 3 * * *", "Europe/Berlin", ["third"])
        assert (await jobs.change_schedule("s", every=2)).timezone == "UTC"
        assert await jobs.remove_schedule("s")
        await asyncio.sleep(15)
        assert (len(runs), await jobs.schedules()) == (3, [])
        with pytest.raises(UnknownSchedule):
            await jobs.change_schedule("s", paused=True)


@dataclass
class Report:
    pages: int


@job(priority=4, expires=30)
async def render(report: Report, copies: int = 1) -> None:
    runs.append((report, copies))


@simulation
async def test_a_change_keeps_typed_arguments_and_a_wrong_one_changes_nothing():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        jobs.work(render)
        await jobs.save_schedule("s", render, every=5, args=[Report(3)])
        saved = await jobs.change_schedule("s", kwargs={"copies": 2})
        for wrong, error in (
            ({"kwargs": {"colour": 1}}, TypeError),
            ({"job": note}, TypeError),
            ({"evry": 5}, TypeError),
            ({"expression": "61 * * * *"}, ConfigError),
            ({"expression": None}, ConfigError),
            ({"paused": "no"}, ConfigError),
            ({"priority": 1.5}, ConfigError),
        ):
            with pytest.raises(error):
                await jobs.change_schedule("s", **wrong)
        assert await jobs.schedule("s") == saved
        await asyncio.sleep(7)
        assert (runs, saved.priority, saved.expires) == ([(Report(3), 2)], 4, 30)
        other = await jobs.change_schedule("s", job=note, args=[], kwargs={})
        assert (other.job, other.priority, other.expires) == ("note", 0, None)


@simulation
async def test_the_code_counts_before_a_saved_schedule(caplog):
    async with SimCluster(3, app=work) as sim:
        jobs = sim["a"].jobs
        await sim["c"].jobs.cron(note, every=10, args=["code"], name="s")
        with pytest.raises(UsageError, match="declared in code"):
            await jobs.change_schedule("s", paused=True)
        assert (await jobs.save_schedule("s", note, every=10, args=["saved"])).members == ["c"]
        with pytest.raises(UsageError, match="declared in code on c"):
            await jobs.change_schedule("s", args=["refused"])
        await asyncio.sleep(15)
        await sim.stop("c")
        await asyncio.sleep(10)
    assert texts() == ["code", "saved"]
    assert "counts instead" in caplog.text


@simulation
async def test_occurrences_expire_without_a_worker_for_their_job():
    async with SimCluster(1, app=work) as sim:
        jobs = sim["a"].jobs
        await jobs.cron(render, every=50, args=[Report(1)], work=False)
        await jobs.save_schedule("s", "absent", every=50, expires=5)
        for seconds, expired in ((53, 0), (5, 1), (25, 2)):
            await asyncio.sleep(seconds)
            assert sum(jobs.count_expired().values()) == expired


@cron(every=10, args=["usual"])
@cron(every=10, args=["bulk"], name="bulk", queue="bulk")
@job(queue="mail", soft_timeout=5)
async def send(text: str) -> None:
    runs.append((text, current_job().node.id.name))


@simulation
async def test_occurrences_go_to_their_queue():
    async with SimCluster(2) as sim:
        sim["a"].jobs.work(send, queues=["mail"])
        sim["b"].jobs.work(send, queues=["bulk"])
        await asyncio.sleep(15)
        found = [(info.name, info.queue, info.members) for info in await sim["a"].jobs.schedules()]
    assert (sorted(runs), found) == (
        [("bulk", "b"), ("usual", "a")],
        [("bulk", "bulk", ["b"]), ("send", "mail", ["a"])],
    )


@simulation
async def test_a_run_in_a_mistyped_queue_does_not_hold_up_the_corrected_schedule():
    async with SimCluster(2) as sim:
        sim["a"].jobs.work(send, queues=["other"])
        await sim["a"].jobs.save_schedule("s", send, every=10, args=["saved"], queue="ohter")
        await asyncio.sleep(25)
        assert (await sim["b"].jobs.change_schedule("s", priority=1)).queue == "ohter"
        await sim["b"].jobs.change_schedule("s", queue="other")  # without the function
        await asyncio.sleep(2)
        assert runs == [("saved", "a")]
        assert "+soft" in (await sim["a"].jobs._table.store.get(SAVED + "s"))[2]


@simulation
async def test_many_schedules_all_run_and_are_listed_in_pages():
    async with SimCluster(1, app=work) as sim:
        jobs, names = sim["a"].jobs, [f"user-{number:03}" for number in range(210)]
        await asyncio.gather(*(jobs.save_schedule(name, note, every=20, args=[name]) for name in names))
        await jobs.save_schedule("other", "absent", "@yearly")
        await asyncio.sleep(30)
        assert sorted(texts()) == names
        assert [info.name for info in await jobs.schedules("user-", after="user-007", limit=2)] == names[8:10]
        assert [info.name for info in await jobs.schedules(job="absent")] == ["other"]


@simulation
async def test_a_dispatcher_completes_a_change_that_was_cut_off():
    async with SimCluster(1, app=work) as sim:
        store = sim["a"].jobs._table.store
        await store.put(SAVED + "s", dump(Declaration("note", "@every 5s (saved)", args=b"\x90")))
        await asyncio.sleep(7)
        await store.delete(CRON + "s")  # only the record is lost, and the definition stays
        await asyncio.sleep(7)
        await store.delete(SAVED + "s")
        await asyncio.sleep(7)
        assert (len(runs), await store.get(CRON + "s")) == (2, None)


@pytest.mark.simulation(seeds=3)
async def test_each_occurrence_of_a_saved_schedule_is_enqueued_once_while_members_are_killed():
    async with SimCluster(3, app=work) as sim:
        await sim["a"].jobs.save_schedule("s", note, every=3, missed="all", overlap=True, expires=600)
        began, random = now(), Random(now())
        for name in random.sample("abc", 3):
            await asyncio.sleep(3 - (now() - began) % 3 + random.random() / 50)  # during the three writes
            sim.crash(name)
            await asyncio.sleep(4)
            await sim.start(name)
            await asyncio.sleep(15)
        await asyncio.sleep(4.5 - (now() - began) % 3)
        ended = [info async for info in sim["a"].jobs.list(state="done")]
        assert len(ended) == (now() - began) // 3
        assert all(info.attempts > 1 or [run[2] for run in runs].count(info.id) == 1 for info in ended)


@simulation
@pytest.mark.parametrize("skew", [8 * 3_600, -8 * 3_600])
async def test_a_schedule_runs_after_a_wrong_clock_was_corrected(skew, caplog):
    async with SimCluster(1) as sim:
        await sim["a"].jobs.cron(note, "*/20 * * * * *", name="poll")
        await asyncio.sleep(25)
        sim.skew("a", skew)
        await asyncio.sleep(100)
        sim.skew("a", 0)
        runs.clear()
        await asyncio.sleep(130)
    assert gaps()[-2:] == [20, 20]
    assert "'poll' is" in caplog.text


@simulation
async def test_a_retry_by_the_wrong_clock_does_not_hold_up_its_schedule():
    @job(backoff=600, max_backoff=600)
    async def poll() -> None:
        runs.append(now())
        if len(runs) == 1:
            raise ConnectionError

    async with SimCluster(1) as sim:
        sim.skew("a", 8 * 3_600)
        await sim["a"].jobs.cron(poll, every=20)
        await asyncio.sleep(25)
        sim.skew("a", 0)
        await asyncio.sleep(130)
    assert len(runs) > 2


@simulation
async def test_a_delayed_occurrence_starts_when_the_previous_run_ends():
    @job
    async def slow() -> None:
        await note()
        await asyncio.sleep(12)

    async with SimCluster(1) as sim:
        await sim["a"].jobs.cron(slow, every=5)
        await asyncio.sleep(35)
    assert gaps()[:2] == [12, 12]
