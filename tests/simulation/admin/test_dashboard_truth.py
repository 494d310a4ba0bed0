"""What the dashboard and the status say when members die, handlers hang, and the subject of a change moves on."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial
from unittest.mock import AsyncMock

import pytest

import clusterkit
from clusterkit import Config, GenServer, LockLost, call
from clusterkit.base.previous_release import OLDEST
from clusterkit.dashboard.connection import NodeConnection
from clusterkit.testing import SimCluster
from tests.simulation.admin.test_dashboard import Counting, anyone, tab_of, tab_on
from tests.support.dashboard_app import Cart, main

pytestmark = pytest.mark.simulation(seed=1)
VOTERS = Config(voters=["a", "b", "c"])


def operator(node):
    return tab_of(clusterkit.dashboard.app(node, authorize=anyone, allow_changes=True))


class Holder:
    """A task that holds a lock until it is released, and notes a loss."""

    def __init__(self, lock):
        self.released = asyncio.Event()
        self.is_lost = False
        self.task = asyncio.create_task(self._hold(lock))

    async def _hold(self, lock):
        try:
            async with lock:
                await self.released.wait()
        except LockLost:
            self.is_lost = True

    async def release(self):
        self.released.set()
        await self.task


async def token_of(tab, name):
    await asyncio.sleep(2)
    return next(row["token"] for row in (await tab.view("locks"))["rows"] if row["name"] == name)


# -- locks


@pytest.mark.parametrize("successor", ["a", "b", "c"])
async def test_free_spares_a_holder_that_the_page_has_not_shown(successor):
    async with SimCluster(3, config=VOTERS) as sim, operator(sim["a"]) as tab:
        first = Holder(sim["b"].lock("invoice"))
        await asyncio.sleep(1)
        second = Holder(sim[successor].lock("invoice"))
        token = await token_of(tab, "invoice")
        await first.release()
        await asyncio.sleep(1)

        status, text = await tab.change("free", "invoice", token=token)
        assert (status, "another holder" in text) == (409, True)
        assert (await tab.change("free", "invoice"))[0] == 409
        await asyncio.sleep(1)
        assert not second.task.done()
        assert (await tab.change("free", "invoice", token=await token_of(tab, "invoice")))[0] == 200
        await second.task
        assert second.is_lost


@pytest.mark.parametrize("has_previous_member", [False, True])
async def test_free_takes_a_semaphore_only_from_the_holders_that_the_page_has_shown(has_previous_member):
    async with SimCluster(3, config=VOTERS) as sim, operator(sim["a"]) as tab:
        shown = Holder(sim["b"].semaphore("gpu", 2))
        token = await token_of(tab, "gpu")
        if has_previous_member:
            sim["a"].kernel.links.learn_release(sim["c"].id, OLDEST)
        later = Holder(sim["b"].semaphore("gpu", 2))
        await asyncio.sleep(1)
        assert (await tab.change("free", "gpu", token=token))[0] == 200
        await asyncio.sleep(1)
        await later.release()
        assert (shown.is_lost, later.is_lost) == (True, False)


async def test_free_does_not_forget_a_job_that_has_finished_meanwhile():
    async with SimCluster(3, config=VOTERS) as sim, operator(sim["a"]) as tab:
        finish = asyncio.Event()
        running = asyncio.create_task(sim["b"].once("migrate", finish.wait))
        token = await token_of(tab, "migrate")
        finish.set()
        assert await running
        assert (await tab.change("free", "migrate", token=token))[0] == 409
        assert await sim["a"].locks.state("migrate") == "done"


async def test_free_reports_a_holder_that_it_cannot_reach_and_the_holder_goes_with_its_lease():
    async with SimCluster(4, config=VOTERS) as sim, operator(sim["a"]) as tab:
        holder = Holder(sim["d"].lock("invoice"))
        token = await token_of(tab, "invoice")
        sim.crash("d", reset=True)
        status, text = await tab.change("free", "invoice", token=token)
        assert (status, "not freed: d " in text) == (409, True)
        await tab.until(lambda answer: answer["view"]["data"]["rows"] == [], "locks")
        holder.task.cancel()
        await asyncio.wait([holder.task])


async def test_the_first_listing_after_a_lease_lacks_a_dead_holder_and_keeps_the_others():
    async with SimCluster(5, config=VOTERS) as sim:
        dead, alive = Holder(sim["d"].lock("dead")), Holder(sim["e"].lock("alive"))
        await asyncio.sleep(2)
        sim.crash("d", reset=True)
        await asyncio.sleep(1.5 * VOTERS.lock_lease)
        assert [lock["name"] for lock in await sim["a"].locks.list()] == ["alive"]
        assert await sim["b"].locks.state("dead") == "free"
        await alive.release()
        assert not alive.is_lost
        dead.task.cancel()
        await asyncio.wait([dead.task])


async def test_a_holder_that_some_members_see_as_down_keeps_its_lock():
    async with SimCluster(5, config=VOTERS) as sim:
        holder = Holder(sim["e"].lock("invoice"))
        await asyncio.sleep(2)
        for _ in range(10):
            sim["d"].locks.observe_soon("e")
            assert [lock["name"] for lock in await sim["d"].locks.list()] == ["invoice"]
            await asyncio.sleep(7)
        await holder.release()
        assert not holder.is_lost


async def test_a_listing_checks_each_session_once(monkeypatch):
    async with SimCluster(3, config=VOTERS) as sim, AsyncExitStack() as stack:
        for number in range(20):
            await stack.enter_async_context(sim["b"].lock(f"invoice:{number}"))
        registers = (await sim["a"].locks.client()).registers
        monkeypatch.setattr(registers, "read", read := AsyncMock(wraps=registers.read))
        assert len(await sim["a"].locks.list()) == 20
        assert sum(one.args[0].startswith("session/") for one in read.call_args_list) == 1


# -- jobs and schedules


async def test_a_repeated_retry_or_a_late_cancel_leaves_the_next_run_alone():
    async with SimCluster(1, app=main) as sim, operator(sim["a"]) as tab:
        job = await sim["a"].jobs.enqueue("unknown", id="order")
        [shown] = (await tab.view("jobs"))["jobs"]
        expected = {"enqueued_at": shown["enqueued_at"]}
        assert (await tab.change("cancel", "order", **expected))[0] == 200
        await asyncio.sleep(1)
        assert (await tab.change("retry", "order", **expected))[0] == 200
        assert (await tab.change("cancel", "order", **expected))[0] == 409
        assert await job.cancel()
        assert (await tab.change("retry", "order", **expected))[0] == 409
        assert (await job.info()).state == "cancelled"

        await tab.view("job", id="order")
        assert await job.purge()
        assert await tab.view("job", lambda data: "state" not in data, id="order") == {"is_missing": True}


@pytest.mark.parametrize("change", ["pause-schedule", "resume-schedule", "remove-schedule"])
async def test_a_change_spares_a_schedule_that_was_saved_again(change):
    async with SimCluster(1, app=main) as sim, operator(sim["a"]) as tab:
        await sim["a"].jobs.save_schedule("nightly", job="unknown", expression="0 4 * * *")
        before = await sim["a"].jobs.schedule("nightly")
        assert (await tab.change(change, "nightly", job="unknown", expression="0 3 * * *"))[0] == 409
        assert await sim["a"].jobs.schedule("nightly") == before
        assert (await tab.change(change, "nightly", job="unknown", expression="0 4 * * *"))[0] == 200


# -- members


def lost_in(answer):
    rows = (answer.get("health", {}).get("data") or {"rows": []})["rows"]
    return [problem["node"] for row in rows if row["name"] == "lost members" for problem in row["problems"]]


@pytest.mark.parametrize("end", ["time", "return", "remove"])
async def test_a_member_that_was_removed_automatically_is_reported_as_lost(end):
    async with SimCluster(4, config=Config(auto_remove_after=5)) as sim, tab_on(NodeConnection(sim["a"])) as tab:
        sim.crash("d", reset=True)
        answer = await tab.until(lost_in)
        assert lost_in(answer) == ["d"]
        assert (answer["health"]["data"]["well"], answer["health"]["data"]["attention"]) == (True, ["lost members"])

        if end == "time":
            await asyncio.sleep(500)
            assert lost_in(await tab.until(lambda answer: answer["health"]["data"])) == ["d"]
            await asyncio.sleep(100)
        elif end == "return":
            await sim.restart("d")
        else:
            await sim["b"].ring.remove("d")
        await tab.until(lambda answer: answer["health"]["data"] and not answer["health"]["data"]["attention"])


async def test_a_member_that_left_stopped_or_was_removed_by_hand_is_not_lost():
    async with SimCluster(7, config=Config(auto_remove_after=20)) as sim, tab_on(NodeConnection(sim["a"])) as tab:
        await asyncio.sleep(5)  # only a member with a link hears the goodbye
        await sim["e"].aclose()
        await sim["f"].aclose(leave=False)
        sim.crash("g", reset=True)
        await asyncio.sleep(5)
        await sim["a"].ring.remove("g")
        await asyncio.sleep(90)
        answer = await tab.until(lambda answer: answer.get("health", {}).get("data"))
        assert (len(answer["cluster"]["data"]["members"]), lost_in(answer)) == (4, [])


@pytest.mark.parametrize("started", ["f", "abcd"])
async def test_a_member_that_stopped_during_a_deploy_is_not_lost(started):
    config = Config(auto_remove_after=60, leave_on_close=False)
    async with SimCluster(5, config=config) as sim:
        await asyncio.sleep(5)
        await sim.stop("e")
        for name in started:  # these nodes never hear the goodbye
            if name != "f":
                await sim.stop(name)
            await sim.start(name)
            await asyncio.sleep(5)
        await asyncio.sleep(120)

        async with tab_on(NodeConnection(sim["a"])) as tab:
            answer = await tab.until(lambda answer: answer.get("health", {}).get("data"))
        assert (sim["a"].ring.may_return("e"), lost_in(answer)) == (True, [])


# -- actors


class Worker(GenServer):
    @call
    async def ping(self) -> None:
        pass

    @call(concurrent=True, timeout=60)
    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_concurrent_handler_that_hangs_is_shown_as_stuck(has_key):
    async with SimCluster(2) as sim, tab_on(NodeConnection(sim["a"])) as tab:
        if has_key:
            wait = sim["b"].actors(Worker)["ada"].wait
        else:
            wait = partial((await sim["b"].start(Worker(), name="ada")).call, Worker.wait)
        hanging = asyncio.ensure_future(wait(4.0))
        await asyncio.sleep(2)
        await wait(0.0)
        later = asyncio.ensure_future(wait(1.0))
        stuck = (await tab.view("actors"))["stuck"]
        assert [(row.get("key", row.get("name")), row["handler"]) for row in stuck["rows"]] == [("ada", "wait")]
        assert stuck["rows"][0]["busy_for"] > 1.5
        await tab.view("actors", lambda data: not data["stuck"]["count"])
        await asyncio.gather(hanging, later)


async def test_the_busiest_actors_are_those_with_recent_messages():
    async def keep_busy(worker):
        while True:
            await worker.call(Worker.ping)
            await asyncio.sleep(0.5)

    async with SimCluster(1, app=main) as sim, tab_on(NodeConnection(sim["a"])) as tab:
        node = sim["a"]
        idle = [await node.start(Worker(), name=f"old-{number}") for number in range(110)]
        new = await node.start(Worker(), name="new")
        for _ in range(30):
            await asyncio.gather(*(worker.call(Worker.ping) for worker in idle))
        await asyncio.gather(*(node.actors(Cart)[str(key)].add("tea") for key in range(110)))
        await asyncio.sleep(20)

        busy = asyncio.create_task(keep_busy(new))
        found = await tab.view("actors", lambda data: data["busiest"]["rows"][0].get("name") == "new")
        assert found["busiest"]["rows"][0]["handled"] < 30
        assert (len(found["busiest"]["rows"]), found["busiest"]["count"]) == (25, 221)
        busy.cancel()
        with suppress(asyncio.CancelledError):
            await busy


async def test_lists_of_actors_count_all_and_name_the_members_that_are_missing():
    async with SimCluster(2, app=main) as sim, tab_on(Counting(sim["a"], old="b")) as tab:
        for key in range(120):
            await sim["a"].actors(Cart)[str(key)].hang()
        await asyncio.sleep(2)
        found = await tab.view("actors")
        assert len(found["stuck"]["rows"]) < found["stuck"]["count"] == 120
        assert found["silent"] == ["b"]
        await asyncio.sleep(8)


# -- topics


async def test_topics_are_found_by_a_part_of_their_name_and_count_all_subscribers():
    async with SimCluster(1) as sim, tab_on(NodeConnection(sim["a"])) as tab, AsyncExitStack() as stack:
        for name in [*(f"room:{number}" for number in range(1_001)), "hall:*", *["News"] * 120]:
            await stack.enter_async_context(sim["a"].topic(name).subscribe())

        async def find(text):
            return [row["topic"] for row in (await tab.view("topics", find=text))["rows"]]

        assert await find("OM:99") == ["room:99", *(f"room:99{digit}" for digit in range(10))]
        assert (await find("room:1000"), await find("hall:east"), await find("x")) == (["room:1000"], ["hall:*"], [])
        found = await tab.view("topics", topic="News")
        assert (len(found["subscribers"]["rows"]), found["subscribers"]["count"]) == (100, 120)
        assert (found["rows"][0]["counted"], found["rows"][0]["count"]) == (100, 120)
