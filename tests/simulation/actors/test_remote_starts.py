"""`Node.start_on`: its mistakes, its stops, and what operators see. `test_remote_law.py` adds faults."""

import asyncio
from functools import partial

import pytest

from clusterkit import (
    Child,
    ConfigError,
    Exit,
    GenServer,
    NameInUse,
    NoSuchServer,
    Supervisor,
    UnsupportedPayload,
    UsageError,
    call,
    cast,
    hooks,
)
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation
log = []


class Helper(GenServer):
    def __init__(self, ending: float = 0.0) -> None:
        self.ending = ending

    @call
    async def where(self) -> str:
        return self.node.id.name

    @cast
    async def crash(self) -> None:
        raise ValueError("on purpose")

    async def terminate(self, reason):
        await asyncio.sleep(self.ending)
        log.append(f"helper: {reason}")


class Forbidden(Helper):
    pass


class Owner(GenServer):
    trap_exit = True

    def __init__(self, factory=Helper):
        self.factory = factory

    async def init(self):
        self.helper = await self.node.start_on("b", self.factory, owner=self)

    async def handle_info(self, info):
        log.append(info)


async def app(node):
    log.clear()
    node.allow_start(Helper)


def leftovers(sim):
    return [info.kind for node in sim.running for info in node.inspect() if info.kind in ("Helper", "Tether")]


@pytest.mark.parametrize("host", "ab")
async def test_an_actor_runs_on_its_host_until_any_member_stops_it(host):
    async with SimCluster(3, app=app) as sim:
        ref = await sim["a"].start_on(host, partial(Helper, ending=1))
        assert await ref.call(Helper.where) == host
        await sim["c"].stop(ref, "enough")
        assert log == ["helper: enough"]
        with pytest.raises(NoSuchServer):
            await sim["c"].stop(ref)
        await asyncio.sleep(1)
        assert leftovers(sim) == []


async def test_only_a_detached_actor_outlives_the_node_that_has_started_it():
    async with SimCluster(2, app=app) as sim:
        await sim["a"].start_on("b", Helper, name="tied")
        await sim["a"].start_on("b", Helper, name="free", detached=True)
        await sim.stop("a")
        assert (sim["b"].whereis("tied"), log) == (None, ["helper: shutdown"])
        assert sim["b"].whereis("free")


async def test_a_slow_terminate_gets_the_time_of_its_owners_stop():
    async with SimCluster(2, app=app) as sim:
        owner = await sim["a"].start(Owner(partial(Helper, 20)))
        await sim["a"].stop(owner, timeout=30)
        assert (log, leftovers(sim)) == (["helper: shutdown"], [])


async def test_each_mistake_is_named_and_leaves_nothing_running():
    async with SimCluster(2, app=app) as sim:
        a, b = sim["a"], sim["b"]
        await b.start(Supervisor(), name="taken")
        for mistake, kind, text in [
            (lambda: a.start_on("b", Helper()), ConfigError, "partial"),
            (lambda: a.start_on("b", lambda: Helper(1)), ConfigError, "partial"),
            (lambda: a.start_on("b", Helper, detached=True), ConfigError, "needs a name"),
            (lambda: a.start_on("b", Helper, name="clusterkit.x"), ConfigError, "reserved"),
            (lambda: a.start_on("b", Helper, timeout=-1), ConfigError, "timeout"),
            (lambda: a.start_on("b", Helper, owner=Owner()), UsageError, "not started"),
            (lambda: a.start_on("b", Helper, name="taken"), NameInUse, "taken"),
            (lambda: a.start_on("b", partial(Helper, object())), UnsupportedPayload, "args"),
            (lambda: a.start_on("b", partial(Helper, size=3)), TypeError, "size"),
            (lambda: a.start_on("b", Forbidden), NoSuchServer, r"allow_start there.* It allows .*Helper"),
            (lambda: a.start(Helper(), on="b"), TypeError, "start_on"),
            (
                lambda: a.ref(Supervisor, "taken", on="b").proxy.start_child(Child(Helper)),
                UnsupportedPayload,
                "start_on",
            ),
            (lambda: a.stop(a.ref(Supervisor, "taken", on="b")), UsageError, "only its own node"),
        ]:
            with pytest.raises(kind, match=text):
                await mistake()
        with pytest.raises(ConfigError, match="subclasses of GenServer"):
            a.allow_start(Helper())
        await asyncio.sleep(1)
        assert leftovers(sim) == []


async def test_only_the_host_reports_a_crash_and_the_stand_in_counts_as_internal():
    async with SimCluster(2, app=app) as sim:
        await sim["a"].start(owner := Owner(), name="owner")
        assert [info.kind for info in sim["a"].inspect() if not info.name.startswith("clusterkit.")] == ["Owner"]
        await owner.helper.cast(Helper.crash)
        await asyncio.sleep(1)
        assert log[1:] == [Exit(owner.helper, "ValueError: on purpose")]
        assert [sim[name].stats()["crashes"] for name in "ab"] == [0, 1]
        status = await sim["a"].ref(GenServer, "clusterkit.command").call("status", 600.0)
        assert [row["problems"] for row in status["rows"] if row["name"] in ("actors", "dead letters")] == [[], []]


async def test_hooks_see_the_calls_to_the_actor_and_not_the_start():
    seen = []

    def note(work):
        seen.append(work.name)

    async with SimCluster(2, app=app) as sim:
        hooks.on_send(note)
        try:
            ref = await sim["a"].start_on("b", Helper)
            await ref.call(Helper.where)
            await sim["a"].stop(ref)
        finally:
            hooks.remove(note)
        assert seen == ["where"]
