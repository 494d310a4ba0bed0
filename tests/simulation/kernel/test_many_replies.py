"""A call whose handler has run gets its reply, or an error that says so, however many replies wait for its caller."""

import asyncio
from collections import Counter

import pytest

from clusterkit import Config, GenServer, LinkFull, call, connect
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation(seed=1)
CONFIG = Config(outbox_size=2 << 20, value_limit=4 << 20)  # replies have 4 MiB in the outbox, and 8 MiB in all
FILE = bytes(100_000)
reads = []


class Files(GenServer):
    @call(timeout=60)
    async def read(self, number: int) -> bytes:
        reads.append(number)
        return FILE

    @call(timeout=60, concurrent=True)
    async def read_later(self, number: int) -> bytes:
        await asyncio.sleep(1)
        return await self.read(number)


async def app(node):
    node.actors(Files)
    await node.start(Files(), name="files")


@pytest.mark.parametrize("way", ["read", "read_later"])
@pytest.mark.parametrize("route", ["member", "key", "client", "client of another member"])
@pytest.mark.parametrize("count", [70, 200])
async def test_every_call_of_a_burst_is_answered(way, route, count):
    reads.clear()
    async with SimCluster(2, config=CONFIG, app=app) as sim:
        entry = sim.address("b" if route == "client" else "a")
        async with connect([entry], cookie=COOKIE, network=sim.world.network("script")) as client:
            if route == "key":
                keys = sim["a"].actors(Files)
                files = keys[next(key for key in map(str, range(99)) if keys.owner(key).name == "b")]
            else:
                files = (sim["a"] if route == "member" else client).ref(Files, "files", on="b").proxy
            results = await asyncio.gather(*map(getattr(files, way), range(count)), return_exceptions=True)
            assert await files.read(count) == FILE
        errors = [result for result in results if result != FILE]
        assert sim["b"].stats()["dead_letters"] == len(errors)
    assert sorted(reads) == list(range(count + 1))
    assert {(type(error), error.executed) for error in errors} <= {(LinkFull, "maybe")}
    assert bool(errors) == (count == 200 and route != "client")
    assert len(errors) <= max(0, count - 80)


async def test_answers_for_a_peer_that_confirms_nothing_are_bounded(monkeypatch):
    monkeypatch.setattr("clusterkit.core.kernel.endpoint._MAX_ANSWERS", 30)
    async with SimCluster(2, config=Config(outbox_messages=10), app=app) as sim:
        files = sim["a"].ref(Files, "files", on="b").with_(timeout=3)
        calls = asyncio.gather(*(files.call(Files.read_later, number) for number in range(80)), return_exceptions=True)
        await asyncio.sleep(0.5)
        sim.pause("a")
        await asyncio.sleep(0.8)
        held = len(sim["b"].kernel.links.get("a").session)
        sim.resume("a")
        assert Counter(map(type, await calls))[bytes] <= held <= 50
