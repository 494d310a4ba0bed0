"""Lists of objects travel in columns between peers that name their release, and as rows to all others."""

import asyncio
from dataclasses import dataclass

import pytest

from clusterkit import Config, GenServer, call, cast, connect
from clusterkit.testing import SimCluster, sim_cluster
from clusterkit.transport import links
from clusterkit.values import payload

pytestmark = pytest.mark.simulation(seed=1)


@dataclass
class Line:
    sku: str
    cents: int


LINES = [Line(f"sku {number}", number) for number in range(100)]


class Desk(GenServer):
    def __init__(self):
        self._kept = []

    @call
    async def echo(self, lines: list[Line]) -> list[Line]:
        return lines

    @cast
    async def keep(self, lines: list[Line]) -> None:
        self._kept.append(lines)

    @call
    async def count(self) -> int:
        return self._kept.count(LINES)


@pytest.fixture
def in_columns(monkeypatch):
    """The payloads that were read from columns."""
    found, unpack_columns = [], payload.unpack_columns

    def note(data, unpack):
        found.append(data)
        return unpack_columns(data, unpack)

    monkeypatch.setattr(payload, "unpack_columns", note)
    return found


async def test_arguments_and_results_travel_in_columns_through_members_and_clients(in_columns):
    async with SimCluster(2) as sim:
        for name in "ab":
            await sim.run(name, sim[name].start(Desk(), name="desk"))
        async with connect(
            [sim.address("a")], cookie=sim_cluster.COOKIE, network=sim.world.network("script")
        ) as client:
            for user, on in (sim["a"], "b"), (client, "a"), (client, "b"):
                in_columns.clear()
                assert await user.ref(Desk, "desk", on=on).proxy.echo(lines=LINES) == LINES
                assert len(in_columns) == 2


async def test_messages_that_are_queued_or_wait_for_room_reach_an_older_successor_as_rows(in_columns, monkeypatch):
    async with SimCluster(2, config=Config(outbox_messages=8, call_timeout=60)) as sim:
        await sim.run("b", sim["b"].start(Desk(), name="desk"))
        desk = sim["a"].ref(Desk, "desk", on="b").proxy
        assert await desk.echo(LINES) == LINES
        assert len(in_columns) == 2

        sim.crash("b", reset=True)
        await asyncio.sleep(0.01)
        await desk.keep(LINES)
        calls = asyncio.gather(*(desk.echo(LINES) for _ in range(20)), return_exceptions=True)
        await asyncio.sleep(0.01)
        assert sim["a"].kernel.links.get("b").is_current

        monkeypatch.setattr(links, "RELEASE", "")
        b = await sim.start("b")
        await sim.run("b", b.start(Desk(), name="desk"))
        assert (await calls)[-1] == LINES  # the first ones arrive before the actor has started
        assert await desk.count() == 1
        assert len(in_columns) == 2
