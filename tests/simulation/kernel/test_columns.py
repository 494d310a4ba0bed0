"""Lists of objects travel in columns between peers that name their release, and as rows to all others."""

import asyncio
from dataclasses import dataclass

import pytest

from clusterkit import Config, GenServer, call, cast, connect
from clusterkit.core.transport import links
from clusterkit.core.values import payload
from clusterkit.testing import SimCluster, sim_cluster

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


async def test_a_multicall_packs_once_for_each_kind_of_peer(in_columns, monkeypatch):
    async with SimCluster(4) as sim:
        monkeypatch.setattr(links, "RELEASE", "")
        await sim.start("old")
        await sim.settle()
        for node in sim.running:
            await sim.run(node.id.name, node.start(Desk(), name="desk"))
        packings, packing = [], payload.Packing
        monkeypatch.setattr(payload, "Packing", lambda *args, **named: packings.append(args) or packing(*args, **named))

        replies = await sim["a"].abcast(["b", "old", "c", "d"], "desk", Desk.keep, lines=LINES)
        assert not replies.failed
        counts = await sim["a"].multicall(["b", "old", "c", "d"], "desk", Desk.count)
        assert [*counts.ok.values()] == [1] * 4
        assert (len(packings), len(in_columns)) == (2, 3)


async def test_few_columns_wait_for_a_peer_and_a_successor_of_this_release_gets_them_as_they_are(in_columns):
    lines = LINES * 30
    async with SimCluster(2) as sim:
        desk = sim["a"].ref(Desk, "desk", on="b").proxy
        sim.crash("b", reset=True)
        await asyncio.sleep(0.01)
        for _ in range(60):
            await desk.keep(lines)
        await desk.keep(LINES)

        b = await sim.start("b")
        await sim.run("b", b.start(Desk(), name="desk"))
        assert await desk.count() == 1
        assert 0 < len(in_columns) < 60
        assert sum(map(len, in_columns[:-1])) < 1 << 20


@pytest.mark.parametrize("is_waiting", [False, True])
async def test_a_cast_that_is_queued_or_waits_for_room_reaches_an_older_successor_as_rows(
    is_waiting, in_columns, monkeypatch
):
    async with SimCluster(2, config=Config(outbox_messages=8, call_timeout=60)) as sim:
        await sim.run("b", sim["b"].start(Desk(), name="desk"))
        desk = sim["a"].ref(Desk, "desk", on="b").proxy
        assert await desk.echo(LINES) == LINES
        await asyncio.sleep(0.1)

        # Without a reset, the first casts are written to the dead process, and fill the outbox.
        sim.crash("b", reset=not is_waiting)
        await asyncio.sleep(0.01)
        for _ in range(8 if is_waiting else 0):
            await desk.keep([])
        sending = asyncio.create_task(desk.keep(LINES))
        await asyncio.sleep(0.01)
        assert (sending.done(), sim["a"].kernel.links.get("b").is_current) == (not is_waiting, True)

        in_columns.clear()
        monkeypatch.setattr(links, "RELEASE", "")
        b = await sim.start("b")
        await sim.run("b", b.start(Desk(), name="desk"))
        await sending
        assert (await desk.count(), in_columns) == (1, [])
