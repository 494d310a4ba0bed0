"""The number of senders does not overflow an actor that keeps up, and an actor that does not keep up still refuses."""

import asyncio
from collections import Counter

import pytest

from clusterkit import Config, GenServer, Mailbox, MailboxFull, ServerDown, call, cast, connect
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation(seed=1)
SMALL = Config(mailbox=20)


class Log(GenServer):
    def __init__(self):
        self._rows = []

    async def work(self):
        pass

    @cast
    async def add(self, row):
        self._rows.append(row)
        await self.work()

    @call
    async def put(self, row):
        await self.add(row)

    @call
    async def rows(self):
        return self._rows


class Yielding(Log):
    async def work(self):
        await asyncio.sleep(0)


class Concurrent(Log):
    @call(concurrent=True)
    async def put(self, row):
        await self.add(row)


class Slow(Log):
    async def work(self):
        await asyncio.sleep(0.1)


def sender(ref, way):
    return lambda row: getattr(ref, way)("put" if way == "call" else "add", row)


@pytest.mark.parametrize("way", ["cast", "try_cast", "call"])
@pytest.mark.parametrize("kind", [Log, Yielding, Concurrent])
@pytest.mark.parametrize("count", [1_500, pytest.param(50_000, marks=pytest.mark.slow)])
async def test_a_burst_of_local_senders_arrives_whole_and_in_order(kind, way, count):
    async with SimCluster(1) as sim:
        ref = await sim["a"].start(kind())
        await asyncio.gather(*map(sender(ref, way), range(count)))
        assert await ref.call("rows") == list(range(count))


@pytest.mark.parametrize("kind", [Log, Yielding, Concurrent])
async def test_senders_in_loops_keep_their_order_and_the_limit(kind):
    async def feed(name):
        for number in range(30):
            await sender(ref, "call" if number % 7 == 3 else "cast")([name, number])
            assert sim["a"].kernel.find("log").messages <= 20

    async with SimCluster(1, config=SMALL) as sim:
        ref = await sim["a"].start(kind(), name="log")
        await asyncio.gather(*map(feed, range(50)))
        rows = await ref.call("rows")
    assert sorted(rows, key=lambda row: row[0]) == [[name, number] for name in range(50) for number in range(30)]


@pytest.mark.parametrize("way", ["cast", "call"])
async def test_a_slow_actor_refuses_a_burst_without_delay(way):
    async def send(row):
        try:
            await sender(ref, way)(row)
        except MailboxFull as error:
            return error.executed, clock() - began
        return None

    async with SimCluster(1, config=SMALL) as sim:
        ref, clock = await sim["a"].start(Slow()), asyncio.get_running_loop().time
        began = clock()
        assert Counter(await asyncio.gather(*map(send, range(500)))) == {None: 21, ("no", 0): 479}
        await asyncio.sleep(3)
        assert await ref.call("rows") == list(range(21))


@pytest.mark.parametrize("kind", [Log, Yielding])
async def test_a_line_that_an_actor_serves_too_slowly_stops_growing(kind, monkeypatch):
    monkeypatch.setattr(
        "clusterkit.core.kernel.mailbox._LONG_WAIT", -1
    )  # virtual time stands still while the loop is busy
    async with SimCluster(1, config=Config(mailbox=5)) as sim:  # a `Log` empties it in every iteration
        ref, casts = await sim["a"].start(kind(), name="log"), []
        for _ in range(200):
            casts += [asyncio.ensure_future(ref.cast(Log.add, 0)) for _ in range(30)]
            await asyncio.sleep(0)
            assert sim["a"].kernel.find("log").lined_up < 100
        results = await asyncio.gather(*casts, return_exceptions=True)
        assert len(await ref.call("rows")) == results.count(None) > 150


@pytest.mark.parametrize("kind", [Log, Yielding])
async def test_senders_in_loops_return_to_a_line_that_has_stopped_growing(kind, monkeypatch):
    async def feed(name):
        for _ in range(3):
            await ref.cast(Log.add, name)

    monkeypatch.setattr("clusterkit.core.kernel.mailbox._LONG_WAIT", -1)
    async with SimCluster(1, config=SMALL) as sim:
        ref = await sim["a"].start(kind())
        await asyncio.gather(*map(feed, range(200)))
        assert len(await ref.call("rows")) == 600


@pytest.mark.parametrize("iterations", range(1, 8))
async def test_a_cast_that_is_cancelled_in_line_is_not_sent_and_holds_nobody_up(iterations):
    async with SimCluster(1, config=SMALL) as sim:
        ref = await sim["a"].start(Log())
        casts = [asyncio.ensure_future(ref.cast(Log.add, row)) for row in range(200)]
        for _ in range(iterations):
            await asyncio.sleep(0)
        for task in casts[:150]:
            task.cancel()
        await asyncio.wait(casts)
        assert await ref.call("rows") == [row for row, task in enumerate(casts) if not task.cancelled()]


async def test_the_casts_of_a_handler_to_its_own_actor_pass_the_line():
    class Echoing(Log):
        async def work(self):
            if self._rows[-1] == 30:
                for _ in range(5):
                    await self.ref.cast(Log.add, "echo")

    async with SimCluster(1, config=SMALL) as sim:
        ref = await sim["a"].start(Echoing())
        await asyncio.gather(*map(sender(ref, "cast"), range(200)))
        assert len(await ref.call("rows")) == 205


async def test_the_line_is_told_when_the_actor_stops():
    async with SimCluster(1, config=SMALL) as sim:
        ref = await sim["a"].start(log := Log())
        casts = asyncio.gather(*map(sender(ref, "cast"), range(200)), return_exceptions=True)
        await asyncio.sleep(0)
        await sim["a"].stop(ref)
        results = await casts
    assert log._rows == [row for row, result in enumerate(results) if not isinstance(result, ServerDown)]


@pytest.mark.parametrize("origin", ["member", "client"])
async def test_a_burst_of_calls_from_elsewhere_fits_an_actor_that_keeps_up(origin):
    class Tiny(Log):
        mailbox = Mailbox(5)

    async with SimCluster(2) as sim:
        await sim.run("a", sim["a"].start(Tiny(), name="log"))
        async with connect([sim.address("a")], cookie=COOKIE, network=sim.world.network("script")) as client:
            ref = (client if origin == "client" else sim["b"]).ref(Log, "log", on="a")
            await asyncio.gather(*map(sender(ref, "call"), range(300)))
            assert await ref.call("rows") == list(range(300))


@pytest.mark.parametrize("way", ["add", "put"])
@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("count", [1_500, pytest.param(12_000, marks=pytest.mark.slow)])
async def test_a_burst_for_a_key_that_is_not_loaded_arrives_whole_and_in_order(way, is_local, count):
    async def app(node):
        node.actors(Log)

    async with SimCluster(3, app=app) as sim:
        owner = sim["a"].actors(Log).owner("all").name
        log = sim[next(name for name in sim.names if (name == owner) == is_local)].actors(Log)["all"]
        await asyncio.gather(*map(getattr(log, way), range(count)))
        assert await log.rows() == list(range(count))


async def test_casts_to_a_slow_key_are_refused_and_leave_their_places_free():
    async with SimCluster(1) as sim:
        log = sim["a"].actors(Slow)["all"]
        for _ in range(2):
            results = await asyncio.gather(*map(log.add, range(400)), return_exceptions=True)
            assert {type(result) for result in results} == {type(None), MailboxFull}
            assert 140 < results.count(None) < 160
            await asyncio.sleep(15)
