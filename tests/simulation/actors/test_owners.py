"""An actor that is started with ``owner=`` is drained and stopped after its owner's ``terminate``."""

import asyncio
import gc
import weakref
from functools import partial

import pytest

from clusterkit import Child, Config, GenServer, ServerDown, Stop, Supervisor, UsageError, call, cast
from clusterkit.testing import SimCluster
from tests.simulation.actors.test_overdue_stops import WAYS, Tree, start

pytestmark = pytest.mark.simulation


class Part(GenServer):
    """Owns an actor from each of its factories, and flushes to them in ``terminate``."""

    def __init__(self, log, label, *factories, starting=0.0, ending=0.01, error=None):
        self.log, self.label, self.factories = log, label, factories
        self.starting, self.ending, self.error = starting, ending, error

    async def init(self):
        actors = [make() for make in self.factories]
        self.parts = await asyncio.gather(*(self.node.start(actor, name=actor.label, owner=self) for actor in actors))
        await asyncio.sleep(self.starting)
        if self.error:
            raise self.error

    @cast
    async def work(self, seconds, text=""):
        await asyncio.sleep(seconds)
        if text:
            self.log.append(f"{self.label} {text}")

    @cast
    async def end(self, reason):
        raise ValueError(reason) if reason == "crash" else Stop(reason)

    @call(timeout=600)
    async def ask(self, name=None):
        if name is not None:
            await self.node.ref(Part, name).call(Part.ask)

    def handle_info(self, info):
        self.log.append((info.ref, info.reason))

    async def terminate(self, reason):
        await asyncio.sleep(self.ending)
        for part in self.parts:
            await part.try_cast(Part.work, 0.05, "flushed")
        self.log.append(f"{self.label} ended")


def chain(log, **options):
    """Return an actor w that owns x, which owns y."""
    return Part(log, "w", partial(Part, log, "x", partial(Part, log, "y")), **options)


BELOW = ["x ended", "y flushed", "y ended"]
WHOLE = ["w ended", "x flushed", *BELOW]


@pytest.mark.parametrize("way", WAYS)
async def test_nested_owners_stop_from_the_top_in_silence(way, caplog):
    async with SimCluster(2) as sim:
        stop, _ = await start(way, sim, partial(chain, log := []))
        await stop()
        assert log == WHOLE
        assert not caplog.records


@pytest.mark.parametrize("way", WAYS)
async def test_an_overdue_owner_can_still_flush(way):
    async with SimCluster(2) as sim:
        stop, _ = await start(way, sim, partial(chain, log := [], ending=1.35))
        for _ in range(900):
            await sim["b"].ref(Part, "w").cast(Part.work, 0.03)
        await stop()
        assert log == WHOLE


@pytest.mark.parametrize("way", WAYS)
async def test_owned_actors_terminate_although_the_terminate_of_their_owner_hangs(way, caplog):
    async with SimCluster(2) as sim:
        stop, _ = await start(way, sim, partial(chain, log := [], ending=600))
        await stop()
        assert log == BELOW
        assert "ignores cancellation" not in caplog.text


@pytest.mark.parametrize("way", WAYS)
async def test_an_overdue_owned_actor_is_logged_and_terminates(way, caplog):
    async with SimCluster(2) as sim:
        stop, _ = await start(way, sim, partial(chain, log := []))
        for _ in range(900):
            await sim["b"].ref(Part, "x").cast(Part.work, 0.03)
        await stop()
        assert log == ["w ended", *BELOW]
        assert [(record.actor, "dropped" in record.message) for record in caplog.records] == [("x", True)]


@pytest.mark.parametrize("way", ["node.stop", "supervisor", "close"])
async def test_a_longer_timeout_also_applies_to_owned_actors(way):
    async with SimCluster(1, config=Config(drain_timeout=60)) as sim:
        node, make = sim["a"], partial(chain, log := [])
        top = await node.start(Tree(Child(make, shutdown=60)) if way == "supervisor" else make())
        await node.ref(Part, "y").cast(Part.work, 40)
        await (sim.stop("a") if way == "close" else node.stop(top, timeout=60))
        assert log == WHOLE


@pytest.mark.parametrize("timeout", [0, 5])
async def test_owned_actors_terminate_after_a_stuck_owner_is_killed(timeout):
    async with SimCluster(1) as sim:
        owner = await sim["a"].start(chain(log := []))
        await owner.cast(Part.work, 600)
        await asyncio.sleep(1)
        await sim["a"].stop(owner, timeout=timeout)
        assert log == BELOW


@pytest.mark.parametrize("is_stuck", [False, True])
@pytest.mark.parametrize("reason", ["crash", "normal"])
async def test_a_restart_waits_for_the_owned_actors(reason, is_stuck):
    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.start(Tree(Child(partial(chain, log := []), name="w")))
        former = node.whereis("y")
        await node.ref(Part, "y").cast(Part.work, 600 if is_stuck else 0)
        await node.ref(Part, "w").cast(Part.end, reason)
        await asyncio.sleep(30)
        assert log == (WHOLE[:3] if is_stuck else WHOLE)
        assert node.whereis("y") not in (None, former)


async def test_an_owner_that_fails_to_start_leaves_nothing_behind():
    async with SimCluster(1) as sim:
        with pytest.raises(OSError):
            await sim["a"].start(chain(log := [], error=OSError()))
        assert log == BELOW


async def test_an_owner_can_start_again_after_its_start_was_cancelled():
    async with SimCluster(1) as sim:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sim["a"].start(chain(log := [], starting=600)), 1)
        await sim["a"].start(chain([]))
        assert log == BELOW


@pytest.mark.parametrize("traps", [False, True])
@pytest.mark.parametrize("reason", ["crash", "normal"])
async def test_an_exit_reaches_the_owner_as_through_a_link(reason, traps, caplog):
    async with SimCluster(1) as sim:
        await sim["a"].start(owner := Part(log := [], "w", partial(Part, [], "x")))
        owner.trap_exit = traps
        await owner.parts[0].cast(Part.end, reason)
        await asyncio.sleep(1)
        if traps:
            assert log == [(owner.parts[0], reason.replace("crash", "ValueError: crash"))]
        else:
            assert log == ["w ended"] * (reason == "crash")
        assert "its supervisor" not in caplog.text


async def test_a_start_that_fails_or_is_cancelled_at_any_moment_only_raises():
    async with SimCluster(1) as sim:
        await sim["a"].start(owner := Part(log := [], "w"))
        with pytest.raises(OSError):
            await sim["a"].start(Part([], "x", error=OSError()), owner=owner)
        for iterations in range(8):
            starting = asyncio.create_task(sim["a"].start(Part([], "x"), name=f"x{iterations}", owner=owner))
            for _ in range(iterations):
                await asyncio.sleep(0)
            starting.cancel()
            await asyncio.sleep(1)
            assert (sim["a"].whereis(f"x{iterations}") is None) == starting.cancelled()
        assert log == []


async def test_an_owned_actor_that_waits_for_its_crashed_owner_is_refused_and_then_drained():
    async with SimCluster(1) as sim:
        owner = await sim["a"].start(chain(log := []), name="w")
        await owner.cast(Part.work, 1)
        await owner.cast(Part.end, "crash")
        with pytest.raises(ServerDown):
            await sim["a"].ref(Part, "x").call(Part.ask, "w")
        await asyncio.sleep(30)
        assert log == WHOLE


async def test_a_supervisor_stops_its_children_before_the_actors_that_it_owns():
    log = []

    class App(Supervisor):
        async def init(self):
            await self.node.start(Part(log, "older"), owner=self)
            await self.node.start(Tree(Child(partial(Part, log, "newer"))), owner=self)

        def children(self):
            return [Child(partial(Part, log, "child"))]

        async def terminate(self, reason):
            await self.node.start(Part(log, "late"), owner=self)

    async with SimCluster(1) as sim:
        await sim["a"].start(App())
    assert log == ["child ended", "late ended", "newer ended", "older ended"]


async def test_a_large_pool_that_needs_more_than_its_time_terminates_in_the_overtime():
    async with SimCluster(1) as sim:
        log = []
        owner = await sim["a"].start(Part([], "w", *(partial(Part, log, f"x{n}", ending=0.3) for n in range(60))))
        await sim["a"].stop(owner)
        assert sum("ended" in line for line in log) == 60


async def test_an_owner_does_not_keep_exited_actors_in_memory():
    async with SimCluster(1) as sim:
        await sim["a"].start(owner := GenServer())
        await sim["a"].stop(await sim["a"].start(part := Part([], "x"), owner=owner))
        part = weakref.ref(part)
        await asyncio.sleep(60)
        gc.collect()
        assert part() is None


async def test_unlink_spares_the_owner_and_keeps_the_ownership():
    async with SimCluster(1) as sim:
        ref = await sim["a"].start(owner := Part(log := [], "w", partial(Part, [], "x"), partial(Part, log, "y")))
        for part in owner.parts:
            owner.unlink(part)
        await sim["a"].stop("x", timeout=0)
        await ref.call(Part.ask)
        await sim["a"].stop(ref)
        assert log == ["w ended", "y flushed", "y ended"]


async def test_a_failed_start_in_gather_cancels_the_starts_that_are_unfinished():
    log = []
    parts = (
        partial(Part, log, "x"),
        partial(Part, log, "y", starting=1, error=OSError()),
        partial(Part, log, "z", starting=3),
    )
    async with SimCluster(1) as sim:
        with pytest.raises(OSError):
            await sim["a"].start(Part(log, "w", *parts))
        assert log == ["x ended"]
        assert sim["a"].whereis("z") is None


async def test_an_owner_gets_the_reason_of_an_actor_that_exits_before_its_start_returns():
    class Brief(GenServer):
        async def init(self):
            self.continue_with(None)

        async def handle_continue(self, arg):
            raise Stop("done")

    async with SimCluster(1) as sim:
        await sim["a"].start(owner := Part(log := [], "w"))
        owner.trap_exit = True
        ref = await sim["a"].start(Brief(), owner=owner)
        await asyncio.sleep(1)
        assert log == [(ref, "done")]


async def test_an_unfit_owner_is_refused_and_nothing_starts():
    class Device(GenServer):
        @call
        async def connect(self) -> str:
            with pytest.raises(UsageError) as caught:
                await self.node.start(GenServer(), name="x", owner=self)
            return str(caught.value)

    async with SimCluster(2) as sim:
        node = sim["a"]
        ref = await node.start(running := GenServer())
        await sim["b"].start(remote := GenServer())
        await node.stop(await node.start(stopped := GenServer()))
        await (await node.start(ending := Part([], "w", partial(Part, [], "y", ending=3)))).cast(Part.end, "normal")
        await asyncio.sleep(1)
        for owner, cause in [(ref, "self"), (remote, "runs on b"), (stopped, "has stopped"), (ending, "has stopped")]:
            with pytest.raises(UsageError, match=cause):
                await node.start(GenServer(), name="x", owner=owner)
        with pytest.raises(UsageError, match="link=True"):
            await node.start(GenServer(), name="x", owner=running, link=True)
        assert "actor by key" in await node.actors(Device)["one"].connect()
        assert node.whereis("x") is None


class Foreman(Part):
    @call(timeout=60)
    async def dismiss(self, ref, reason="normal"):
        await asyncio.gather(self.node.stop(ref, reason))


@pytest.mark.parametrize("how", ["ref", "name", "remote"])
async def test_an_owner_survives_its_own_stop_of_an_actor_that_runs_out_of_time(how):
    async with SimCluster(2) as sim:
        sim["b"].allow_start(Part)
        foreman = await sim["a"].start(owner := Foreman(log := [], "w"))
        if how == "remote":
            part = await sim["a"].start_on("b", partial(Part, [], "x"), owner=owner)
        else:
            part = await sim["a"].start(Part([], "x"), name="x", owner=owner)
        await part.cast(Part.work, 600)
        await foreman.call(Foreman.dismiss, "x" if how == "name" else part)
        await asyncio.sleep(1)
        assert log == []


@pytest.mark.parametrize("traps", [False, True])
async def test_an_owner_that_traps_exits_or_gives_a_reason_is_still_told_of_its_own_stop(traps):
    async with SimCluster(1) as sim:
        foreman = await sim["a"].start(owner := Foreman(log := [], "w", partial(Part, [], "x")))
        owner.trap_exit = traps
        await foreman.call(Foreman.dismiss, "x", "normal" if traps else "broken")
        await asyncio.sleep(1)
        assert log == [(owner.parts[0], "normal") if traps else "w ended"]


@pytest.mark.parametrize("how", ["cast", "call", "task", "caught"])
async def test_a_report_to_a_stopping_owner_costs_neither_actor_its_queue(how, caplog):
    class Worker(Part):
        @cast
        async def do(self, number):
            await self.work(0.1, str(number + 1))
            report = foreman.call(Part.ask) if how == "call" else foreman.cast(Part.work, 0)
            try:
                await (self.create_task(report) if how == "task" else report)
            except ServerDown:
                if how != "caught":
                    raise
                kept.append(number)

    kept = []
    async with SimCluster(1) as sim:
        foreman = await sim["a"].start(owner := Part(above := [], "w", partial(Worker, below := [], "x")))
        for number in range(5):
            await owner.parts[0].cast(Worker.do, number)
            await foreman.cast(Part.work, 0.1, "worked")
        await sim["a"].stop(foreman)
    assert above == [*["w worked"] * 5, "w ended"]
    assert below == ["x 1", "x 2", "x 3", "x 4", "x 5", "x flushed", "x ended"]
    assert len(kept) == 5 * (how == "caught")
    assert ("not delivered" in caplog.text) == (how != "caught")


async def test_the_refusal_of_another_actor_still_crashes_an_owned_actor():
    class Worker(Part):
        @cast
        async def do(self):
            await asyncio.sleep(0.1)
            raise ServerDown("other is stopping", target="other.work")

    async with SimCluster(1) as sim:
        foreman = await sim["a"].start(owner := Part([], "w", partial(Worker, [], "x")))
        async with sim["a"].monitor(owner.parts[0]) as down:
            await owner.parts[0].cast(Worker.do)
            await sim["a"].stop(foreman)
            assert (await down).reason.startswith("ServerDown")
