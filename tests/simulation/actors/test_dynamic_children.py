"""Children that come and go at run time, and starts and stops that take too long."""

import asyncio
import gc
import inspect
import pydoc
import weakref
from functools import partial

import pytest

from clusterkit import CallTimeout, Child, GenServer, NameInUse, Stop, Supervisor, call, deadline
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

simulation = pytest.mark.simulation


class Session(GenServer):
    def __init__(self, events=None, start=0.0, clean_up=0.0):
        self.events = [] if events is None else events
        self.start, self.clean_up = start, clean_up

    async def init(self):
        self.events.append("open")
        try:
            await asyncio.sleep(self.start)
        except asyncio.CancelledError:
            await asyncio.sleep(self.clean_up)
            self.events.append("closed")
            raise

    @call
    async def close(self) -> None:
        raise Stop(reply=None)


async def time_out(start):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(start, 1)


@simulation
@pytest.mark.parametrize("restart", ["transient", "temporary"])
@pytest.mark.parametrize("ends_itself", [True, False])
async def test_a_supervisor_frees_the_actor_of_a_finished_child(restart, ends_itself):
    actors = weakref.WeakSet()

    def make():
        actors.add(actor := Session())
        return actor

    async with SimCluster(1) as sim:
        supervisor = (await sim["a"].start(Supervisor())).proxy
        child = await supervisor.start_child(Child(make, restart=restart))
        await (child.proxy.close() if ends_itself else supervisor.stop_child(child))
        await asyncio.sleep(60)
        gc.collect()
        assert not actors
        if restart == "transient":
            child = await supervisor.restart_child(child)
            await supervisor.stop_child(child)
            await supervisor.delete_child(child)
        assert await supervisor.which_children() == ()


@simulation
@pytest.mark.parametrize("clean_up", [0, 2])
async def test_a_start_waits_for_the_cancelled_one_that_has_its_name(clean_up):
    async with SimCluster(1) as sim:
        node, events = sim["a"], []
        await time_out(node.start(Session(events, 60, clean_up), name="db"))
        await node.start(Session(events), name="db")
        assert events == ["open", "closed", "open"]
        began = now()
        with pytest.raises(NameInUse):
            await node.start(Session(), name="db")
        assert now() == began


@simulation
async def test_a_cancelled_start_that_does_not_end_keeps_its_name():
    async with SimCluster(1) as sim:
        await time_out(sim["a"].start(Session(start=60, clean_up=20), name="db"))
        with pytest.raises(NameInUse):
            await sim["a"].start(Session(), name="db")


@simulation
@pytest.mark.parametrize("name", ["app", None])
@pytest.mark.parametrize("clean_up", [0, 2])
async def test_a_supervisor_starts_again_after_a_timeout(name, clean_up):
    class App(Supervisor):
        def __init__(self, start):
            self.start = start

        def children(self):
            return [Child(Session, name="first"), Child(partial(Session, events, self.start, clean_up), name="db")]

    async with SimCluster(1) as sim:
        events = []
        await time_out(sim["a"].start(App(60), name=name))
        await sim["a"].start(App(0), name=name)
        assert events == ["open", "closed", "open"]


@simulation
async def test_stopping_a_slow_supervisor_logs_no_internal_error(caplog):
    class Slow(GenServer):
        async def terminate(self, reason):
            await asyncio.sleep(60)

    class App(Supervisor):
        def children(self):
            return [Child(Slow), Child(Slow)]

    async with SimCluster(1) as sim:
        await sim["a"].stop(await sim["a"].start(App()))
        await asyncio.sleep(60)
    assert "InvalidStateError" not in caplog.text


def test_help_explains_every_option():
    options = {Child: inspect.signature(Child).parameters, Supervisor: inspect.get_annotations(Supervisor)}
    for cls, names in options.items():
        text = pydoc.render_doc(cls)
        assert [name for name in names if not name.startswith("_") and f"``{name}``" not in text] == []


@simulation
async def test_the_default_timeout_of_a_request_includes_the_limits_of_the_child():
    class Slow(Session):
        async def terminate(self, reason):
            self.events.append(await asyncio.sleep(100, "saved"))

    async with SimCluster(1) as sim:
        supervisor = (await sim["a"].start(Supervisor())).proxy
        await supervisor.start_child(Child(partial(Slow, events := [], start=50), name="slow", shutdown=120))
        await supervisor.stop_child("slow")
        await supervisor.restart_child("slow")
        await supervisor.stop_child("slow")
        assert events == ["open", "saved"] * 2


@simulation
@pytest.mark.parametrize("limit", ["with_", "deadline", "suspended"])
async def test_a_request_keeps_a_timeout_that_was_set_and_does_not_wait_for_a_suspended_supervisor(limit):
    async with SimCluster(1) as sim:
        supervisor = await sim["a"].start(Supervisor())
        if limit == "suspended":
            await sim["a"].suspend(supervisor)
        ref = supervisor.with_(timeout=5) if limit == "with_" else supervisor
        async with asyncio.timeout(6), deadline(5 if limit == "deadline" else 600):
            with pytest.raises(CallTimeout):
                await ref.proxy.start_child(Child(partial(Session, start=8)))
