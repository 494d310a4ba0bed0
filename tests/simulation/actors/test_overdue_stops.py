"""A node, a supervisor and ``node.stop`` treat an actor that runs out of time in the same way."""

import asyncio
from functools import partial

import pytest

from clusterkit import Child, Config, GenServer, ServerDown, Supervisor, call, cast
from clusterkit.runtime import now
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation


class Worker(GenServer):
    def __init__(self, log, label="w", saving=0.05):
        self.log, self.label, self.saving = log, label, saving

    @call(concurrent=True, timeout=600)
    async def poll(self):
        await asyncio.Event().wait()

    @call(timeout=600)
    async def defer_for_ever(self):
        return self.defer(self.caller, asyncio.Event().wait())

    @call(timeout=600)
    async def hang(self):
        await asyncio.Event().wait()

    @cast
    async def work(self, seconds, sink=""):
        await asyncio.sleep(seconds)
        if sink:
            await self.node.ref(Worker, sink).call(Worker.note, "result")
        self.log.append("done")

    @call
    async def note(self, text):
        self.log.append(text)

    async def terminate(self, reason):
        await asyncio.sleep(self.saving)
        self.log.append(f"{self.label} {reason}")


class Sequential(GenServer):
    """Has no concurrent handler, and so runs in a single task."""

    __init__, work, hang, terminate = Worker.__init__, Worker.work, Worker.hang, Worker.terminate


class Tree(Supervisor):
    def __init__(self, *listed):
        self.listed = listed

    def children(self):
        return self.listed


WAYS = ["node.stop", "stop_child", "supervisor", "nested", "close", "supervised close"]


async def start(way, sim, make):
    """Start an actor named "w" on node b. Return a function that stops it, and the seconds that it has."""
    node = sim["b"]
    if way in ("node.stop", "close"):
        await node.start(make(), name="w")
        return (partial(sim.stop, "b"), 10) if way == "close" else (partial(node.stop, "w", "shutdown"), 5)
    child = Child(make, name="w")
    tree = await node.start(Tree(Child(partial(Tree, child)) if way == "nested" else child))
    if way == "stop_child":
        return partial(tree.with_(timeout=60).call, Tree.stop_child, "w"), 5
    return (partial(sim.stop, "b"), 6) if way == "supervised close" else (partial(node.stop, tree), 5)


async def timed(work):
    began = now()
    await work
    return now() - began


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("method", ["poll", "defer_for_ever"])
async def test_a_waiting_caller_gets_an_error_and_terminate_runs(way, method, caplog):
    log = []
    async with SimCluster(2) as sim:
        stop, seconds = await start(way, sim, partial(Worker, log, saving=1.0))
        waiting = asyncio.create_task(sim["a"].ref(Worker, "w", on="b").call(getattr(Worker, method)))
        await asyncio.sleep(0.1)
        assert seconds <= await timed(stop()) <= seconds + 2
        with pytest.raises(ServerDown) as caught:
            await waiting
    assert (log, caught.value.executed) == (["w shutdown"], "maybe")
    assert "actor w (Worker) of b" in caplog.text
    assert "Handlers still running: 1" in caplog.text


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("cls", [Worker, Sequential])
@pytest.mark.parametrize(("each", "cancelled"), [(0.07, 0), (3.0, 1)])
async def test_a_backlog_is_counted_in_the_log_and_terminate_runs(way, cls, each, cancelled, caplog):
    log = []
    async with SimCluster(2) as sim:
        stop, seconds = await start(way, sim, partial(cls, log))
        seconds = 10 if "close" in way else seconds  # a closing node handles a backlog before it stops supervisors
        for _ in range(400):
            await sim["b"].ref(cls, "w").cast(cls.work, each)
        assert await timed(stop()) <= seconds + 2
    assert log[-1] == "w shutdown"
    assert log.count("done") >= seconds // each
    assert caplog.text.count(f"Messages dropped: {400 - log.count('done') - cancelled}.") == 1


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("cls", [Worker, Sequential])
async def test_terminate_follows_a_turn_that_outlasts_the_whole_stop_only_on_a_closing_node(way, cls, caplog):
    log = []
    async with SimCluster(2) as sim:
        stop, _ = await start(way, sim, partial(cls, log))
        waiting = asyncio.create_task(sim["a"].ref(cls, "w", on="b").call(cls.hang))
        await asyncio.sleep(0.1)
        await stop()
        with pytest.raises(ServerDown):
            await waiting
    assert log == (["w shutdown"] if "close" in way else [])
    assert ("without running terminate" in caplog.text) == ("close" not in way)


@pytest.mark.parametrize("way", WAYS)
async def test_a_terminate_that_begins_just_before_the_deadline_finishes(way, caplog):
    log = []
    async with SimCluster(2) as sim:
        stop, seconds = await start(way, sim, partial(Worker, log, saving=1.0))
        await sim["b"].ref(Worker, "w").cast(Worker.work, seconds - 0.1)
        await stop()
    assert (log, caplog.text) == (["done", "w shutdown"], "")


@pytest.mark.parametrize("way", WAYS)
async def test_a_terminate_that_hangs_is_cancelled_and_logged(way, caplog):
    async with SimCluster(2) as sim:
        stop, seconds = await start(way, sim, partial(Worker, [], saving=3_600))
        assert await timed(stop()) <= seconds + 2
    assert caplog.text.count("is cancelled before its terminate has finished") == 1


@pytest.mark.parametrize("way", ["close", "supervised close", "supervisor"])
async def test_a_thousand_actors_terminate_and_keep_their_order_while_there_is_time(way, caplog):
    log = []
    async with SimCluster(2) as sim:
        tree = None if way == "close" else await sim["b"].start(Tree())
        for number in range(1_000):
            make = partial(Worker, log, str(number))
            await (sim["b"].start(make()) if tree is None else tree.call(Tree.start_child, Child(make)))
        assert await timed(sim["b"].stop(tree) if way == "supervisor" else sim.stop("b")) <= 12
    expected = [f"{number} shutdown" for number in reversed(range(1_000))]
    in_order = 95 if way == "supervisor" else 195
    assert (log[:in_order], sorted(log), caplog.text) == (expected[:in_order], sorted(expected), "")


async def test_a_child_without_a_shutdown_time_is_cancelled_in_the_overtime_too():
    log = []
    async with SimCluster(2) as sim:
        slow = Child(partial(Worker, log, "slow", saving=11), shutdown=60)
        await sim["b"].start(Tree(Child(partial(Worker, log, "last")), Child(partial(Worker, log), shutdown=0), slow))
        await sim["b"].start(Worker(log, "first", saving=0.5))
        await sim.stop("b")
    assert "w shutdown" not in log
    assert "last shutdown" in log


async def test_an_earlier_actor_serves_a_later_one_for_all_of_its_time():
    log = []
    async with SimCluster(2) as sim:
        await sim["b"].start(Worker(log, "sink"), name="sink")
        parser = await sim["b"].start(Worker(log, "parser"))
        await parser.cast(Worker.work, 9.5, "sink")
        await sim.stop("b")
    assert log == ["result", "done", "parser shutdown", "sink shutdown"]


async def test_a_later_actor_serves_a_short_handler_of_an_earlier_one():
    log = []
    async with SimCluster(2) as sim:
        parser = await sim["b"].start(Worker(log, "parser"))
        await sim["b"].start(Worker(log, "sink"), name="sink")
        await parser.cast(Worker.work, 1.0, "sink")
        await sim.stop("b")
    assert log == ["result", "done", "sink shutdown", "parser shutdown"]


async def test_an_overdue_actor_can_still_save_through_an_earlier_one_and_another_node():
    log = []

    class Saving(Worker):
        async def terminate(self, reason):
            await self.node.ref(Worker, "sink").call(Worker.note, "saved here")
            await self.node.ref(Worker, "sink", on="a").cast(Worker.work, 0)

    async with SimCluster(2) as sim:
        for name in "ab":
            await sim[name].start(Worker(log, name), name="sink")
        waiting = asyncio.create_task((await sim["b"].start(Saving(log))).call(Worker.poll))
        await asyncio.sleep(0.1)
        await sim.stop("b")
        await asyncio.gather(waiting, asyncio.sleep(1), return_exceptions=True)
        assert sorted(log) == ["b shutdown", "done", "saved here"]


class Archive(Worker):
    @call
    async def write(self, seconds):
        await asyncio.sleep(seconds)
        self.log.append("written")


class Session(Worker):
    async def terminate(self, reason):
        await asyncio.sleep(self.saving)
        archive = self.node.ref(Archive, "archive")
        await (archive.call(Archive.write, 0.001) if self.label == "call" else archive.cast(Worker.work, 0.001))


@pytest.mark.parametrize("is_supervised", [False, True])
@pytest.mark.parametrize(("how", "result"), [("call", "written"), ("cast", "done")])
@pytest.mark.parametrize("saving", [0.02, 0.3])
@pytest.mark.half_long
async def test_a_thousand_overdue_actors_save_through_an_earlier_one(is_supervised, how, result, saving, caplog):
    log = []
    async with SimCluster(1) as sim:
        children = [Child(partial(Archive, log, "archive"), name="archive")]
        children += [Child(partial(Session, log, how, saving))] * 900
        if is_supervised:
            await sim["a"].start(Tree(*children))
        else:
            for child in children:
                await sim["a"].start(child.factory(), name=child.name)
        assert await timed(sim.stop("a")) <= 12
    assert (log, caplog.text) == ([result] * 900 + ["archive shutdown"], "")


async def test_casts_that_a_crash_drops_are_counted_in_the_log(caplog):
    async with SimCluster(1) as sim:
        worker = await sim["a"].start(Worker([]), name="w")
        for sink in ("nobody", "", "", ""):
            await worker.cast(Worker.work, 0.1, sink)
        await asyncio.sleep(1)
    assert "3 messages for w.work on a were not delivered" in caplog.text


async def test_two_slow_terminates_overlap_unless_one_uses_the_other():
    log = []

    class Flushing(Worker):
        async def terminate(self, reason):
            for _ in range(8):
                await asyncio.sleep(1)
                await self.node.ref(Worker, "sink").call(Worker.note, "row")

    async with SimCluster(2) as sim:
        await sim["a"].start(Worker(log, "second", saving=4.5))
        await sim["a"].start(Worker(log, "first", saving=9))
        await sim.stop("a")
        assert log == ["first shutdown", "second shutdown"]
        await sim["b"].start(Worker(log, "sink"), name="sink")
        await sim["b"].start(Flushing(log))
        await sim.stop("b")
    assert log[2:] == ["row"] * 8 + ["sink shutdown"]


@pytest.mark.parametrize("sink", ["", "archive"])
async def test_a_long_backlog_overlaps_with_a_slow_terminate_unless_it_uses_that_actor(sink, caplog):
    log = []

    class Mailer(GenServer):
        __init__, work = Worker.__init__, Worker.work

    async with SimCluster(1) as sim:
        await sim["a"].start(Worker(log, "archive", saving=1 if sink else 4.5), name="archive")
        mailer = await sim["a"].start(Mailer(log))
        for _ in range(90):
            await mailer.cast(Mailer.work, 0.1, sink)
        await sim.stop("a")
    assert (log.count("done"), log[-1], caplog.text) == (90, "archive shutdown", "")


async def test_an_actor_that_a_draining_handler_starts_stops_before_the_earlier_ones():
    log = []

    class Starter(Worker):
        @call(concurrent=True, timeout=60)  # so the node waits for it only briefly
        async def begin(self):
            await asyncio.sleep(4)
            (late,) = await asyncio.gather(self.node.start(Worker(log, "late")))
            await late.cast(Worker.work, 1, "sink")

    async with SimCluster(2) as sim:
        await sim["b"].start(Worker(log, "sink"), name="sink")
        starter = await sim["b"].start(Starter(log, "starter"))
        await asyncio.gather(starter.call(Starter.begin), sim.stop("b"))
    assert log == ["starter shutdown", "result", "done", "late shutdown", "sink shutdown"]


async def test_a_linked_actor_drains_when_its_node_closes():
    log = []

    class Owner(Worker):
        async def init(self):
            await self.node.start(Worker(log, "linked"), link=True)

    async with SimCluster(2) as sim:
        owner = await sim["b"].start(Owner(log, "owner"))
        for _ in range(50):
            await owner.cast(Worker.work, 0.1)
        await sim.stop("b")
    assert (log.count("done"), log[-1]) == (50, "owner shutdown")


async def test_a_close_without_draining_has_no_overtime():
    log = []
    async with SimCluster(2) as sim:
        await (await sim["b"].start(Worker(log))).cast(Worker.work, 60)
        await asyncio.sleep(0.1)
        assert await timed(sim.run("b", sim["b"].aclose(drain=False))) < 0.6
    assert log == []


async def test_actors_by_key_that_a_closing_node_cancels_are_logged(caplog):
    class Cart(GenServer):
        @call
        async def touch(self) -> None:
            pass

        async def terminate(self, reason):
            await asyncio.sleep(60)

    async with SimCluster(1, config=Config(drain_timeout=2)) as sim:
        await sim["a"].actors(Cart)["ada"].touch()
        await sim.stop("a")
    assert "1 actors of Cart did not stop in time" in caplog.text
    assert "'ada'" in caplog.text


async def test_a_closing_node_starts_no_listing_of_alarms_that_would_outlive_it():
    class Cart(GenServer):
        @call
        async def touch(self) -> None:
            pass

    class Asker(GenServer):
        async def terminate(self, reason):
            holder = self.node.actors.parts_of(Cart).holder
            answers.append(await holder.ref.call("keys_with_alarms", []))

    answers = []
    async with SimCluster(1) as sim:
        await sim["a"].actors(Cart)["ada"].touch()
        await sim["a"].start(Asker())
    assert answers == [None]


async def test_a_later_request_to_stop_does_not_make_an_actor_drain_again():
    log = []
    async with SimCluster(1) as sim:
        worker = await sim["a"].start(Worker(log))
        for _ in range(3):
            await worker.cast(Worker.work, 1)
        await asyncio.sleep(0.1)
        await asyncio.gather(sim["a"].stop(worker, drain=False), sim["a"].stop(worker))
    assert log == ["done", "w normal"]


@pytest.mark.parametrize("cls", [Worker, Sequential])
async def test_what_an_overdue_terminate_casts_to_another_node_arrives_over_a_slow_link(cls, caplog):
    log = []

    class Saving(cls):
        async def terminate(self, reason):
            for _ in range(500):
                await self.node.ref(Worker, "sink", on="a").cast(Worker.work, 0)

    async with SimCluster(2, conditions=Conditions(0.05, 0.05)) as sim:
        await sim["a"].start(Worker(log), name="sink")
        await (await sim["b"].start(Saving([]))).cast(cls.work, 60)
        assert await timed(sim.stop("b")) <= 12
        await asyncio.sleep(1)
        assert log.count("done") == 500
    assert "not delivered" not in caplog.text
