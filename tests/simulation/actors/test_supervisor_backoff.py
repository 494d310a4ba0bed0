"""A child with a backoff is restarted after growing delays, for as long as it takes."""

import asyncio
from datetime import timedelta
from functools import partial
from itertools import pairwise

import pytest

from clusterkit import ActorStopped, Child, ConfigError, GenServer, NoSuchServer, Supervisor, call, cast
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


class Database:
    def __init__(self):
        self.is_up, self.attempts = True, []


class Pool(GenServer):
    def __init__(self, database, lives=None):
        self.database, self.lives = database, lives

    async def init(self):
        self.database.attempts.append(now())
        if not self.database.is_up:
            raise ConnectionRefusedError("the database is down")
        if self.lives is not None:
            self.send_after(self.lives, "crash")

    async def handle_info(self, info):
        raise ConnectionResetError

    @cast
    async def crash(self):
        raise ConnectionResetError

    @call
    async def query(self) -> int:
        return 1


class App(Supervisor):
    def __init__(self, *listed, strategy="one_for_one"):
        self.listed, self.strategy = listed, strategy

    def children(self):
        return self.listed


def pool(database, name="pool", backoff=(0.1, 30), **options):
    return Child(partial(Pool, database, **options), name=name, backoff=backoff)


async def states(app):
    return [child.state for child in await app.call(App.which_children)]


async def outage(node, database, seconds):
    database.is_up = False
    await node.ref(Pool, "pool").cast(Pool.crash)
    await asyncio.sleep(seconds)


async def test_a_child_comes_back_after_its_database_was_down_for_minutes(caplog):
    database, stops = Database(), []
    async with SimCluster(2) as sim:
        sim["a"].on(ActorStopped, stops.append)
        app = await sim["a"].start(App(pool(database)), name="app")
        async with sim["b"].monitor(sim["b"].ref(Pool, "pool", on="a")) as down:
            await asyncio.sleep(3)
            await outage(sim["a"], database, 0.05)
            assert "ConnectionResetError" in (await asyncio.wait_for(down, 0.04)).reason
        await asyncio.sleep(180)
        for node in sim.running:
            with pytest.raises(NoSuchServer) as caught:
                await node.ref(Pool, "pool", on="a").call(Pool.query)
            assert caught.value.executed == "no"
        (child,) = await sim["b"].ref(App, "app", on="a").call(App.which_children)
        assert (child.state, child.ref) == ("restarting", None)
        database.is_up = True
        await asyncio.sleep(child.restart_in - 0.1)
        assert await states(app) == ["restarting"]
        await asyncio.sleep(0.2)
        assert await sim["b"].ref(Pool, "pool", on="a").call(Pool.query) == 1
        assert (await app.call(App.which_children))[0].restart_in is None
        assert all(stop.restarted for stop in stops)
        assert sim["a"].stats()["crashes"] == 0
    delays = [later - earlier for earlier, later in pairwise(database.attempts[1:])]
    for number, delay in enumerate(delays, 1):
        longest = min(30, 0.1 * 2**number)
        assert longest / 2 <= delay <= longest + 0.001
    assert len({round(delay, 3) for delay in delays[-4:]}) == 4  # jitter
    assert "supervisor app restarts pool in 0.1 s" in caplog.text


@pytest.mark.parametrize(("lives", "is_reset"), [(3.9, False), (4.1, True)])
async def test_the_delay_begins_again_only_after_a_run_as_long_as_the_longest(lives, is_reset):
    database = Database()
    async with SimCluster(1) as sim:
        await sim["a"].start(App(pool(database, backoff=(timedelta(seconds=0.5), 4), lives=lives)))
        await asyncio.sleep(60)
    delay = database.attempts[-1] - database.attempts[-2] - lives
    assert delay == pytest.approx(0.5, abs=0.01) if is_reset else delay >= 2


@pytest.mark.parametrize(
    ("strategy", "waiting"),
    [("one_for_one", [False, True, False]), ("rest_for_one", [False, True, True]), ("one_for_all", [True] * 3)],
)
async def test_the_siblings_that_restart_with_a_child_wait_too(strategy, waiting):
    database = Database()
    async with SimCluster(1) as sim:
        children = pool(Database(), "first", None), pool(database), pool(Database(), "last", None)
        app = await sim["a"].start(App(*children, strategy=strategy))
        await outage(sim["a"], database, 60)
        assert [state == "restarting" for state in await states(app)] == waiting
        assert [sim["a"].whereis(name) is None for name in ("first", "pool", "last")] == waiting
        database.is_up = True
        await asyncio.sleep(31)
        assert await states(app) == ["running"] * 3


async def test_a_waiting_supervisor_answers_restarts_others_and_stops_at_once():
    database = Database()
    async with SimCluster(1) as sim:
        node = sim["a"]
        app = await node.start(App(pool(database, backoff=(20, 30)), pool(Database(), "other", None)))
        await outage(node, database, 1)
        await node.ref(Pool, "other").cast(Pool.crash)
        await app.call(App.start_child, pool(Database(), "new"))
        await asyncio.sleep(1)
        assert await states(app) == ["restarting", "running", "running"]
        began = now()
        await node.stop(app)
        assert now() - began < 0.1
        await asyncio.sleep(60)
    assert len(database.attempts) == 1


async def test_a_child_that_is_stopped_while_it_waits_stays_stopped_and_its_siblings_return():
    database = Database()
    async with SimCluster(1) as sim:
        children = pool(database, backoff=(5, 5)), pool(Database(), "web", None)
        app = await sim["a"].start(App(*children, strategy="rest_for_one"))
        await outage(sim["a"], database, 1)
        await app.call(App.stop_child, "pool")
        await asyncio.sleep(60)
        assert (await states(app), len(database.attempts)) == (["stopped", "running"], 1)
        database.is_up = True
        await app.call(App.restart_child, "pool")
        assert await states(app) == ["running", "running"]


async def test_a_child_waits_on_through_a_split_and_a_kill_and_does_not_delay_a_deploy():
    database = Database()
    async with SimCluster(3) as sim:
        app = await sim["a"].start(App(pool(database)))
        await outage(sim["a"], database, 1)
        sim.partition("a", "bc")
        sim.crash("c")
        await asyncio.sleep(60)
        sim.heal()
        await asyncio.sleep(30)
        assert await states(app) == ["restarting"]
        began = now()
        await sim.stop("a")
        assert now() - began < 3


async def test_a_failed_first_start_raises():
    database = Database()
    database.is_up = False
    async with SimCluster(1) as sim:
        with pytest.raises(ConnectionRefusedError):
            await sim["a"].start(App(pool(database)))


@pytest.mark.parametrize("backoff", [5, (1,), (0, 1), (2, 1), (1, float("inf")), ("1", 2), "12", (True, 2), (1, 2, 3)])
async def test_an_invalid_backoff_is_refused(backoff):
    with pytest.raises(ConfigError, match="backoff of child 'pool'"):
        pool(Database(), backoff=backoff)
