"""`monitor_nodes` reports each member that goes exactly once, however it goes."""

import asyncio

import pytest

from clusterkit import GenServer, MemberDown, MemberUp
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Beacon(GenServer):
    async def init(self) -> None:
        self.events: list[str] = []
        self.monitor_nodes()

    async def handle_info(self, info: object) -> None:
        assert isinstance(info, MemberUp | MemberDown)
        assert info.member.is_out == isinstance(info, MemberDown)
        self.events.append(f"{info.member.name} {info.member.why or 'up'}")


async def test_a_member_that_leaves_or_is_removed_is_down() -> None:
    async with SimCluster(4) as sim:
        await sim.run("a", sim["a"].start(beacon := Beacon()))
        for step in (
            lambda: sim.stop("b"),
            lambda: sim.run("c", sim["c"].ring.leave()),
            lambda: sim.run("a", sim["a"].ring.remove("d")),
            lambda: sim.start("b", seeds=["a"]),
            lambda: sim.stop("b"),
        ):
            await step()
            await asyncio.sleep(10)
        assert beacon.events == ["b left", "c left", "d removed", "b up", "b left"]


@pytest.mark.parametrize("is_early", [True, False])
async def test_removing_a_member_that_is_down_or_has_never_run_is_no_news(is_early: bool) -> None:
    async with SimCluster(3) as sim:
        a, beacon = sim["a"], Beacon()
        if is_early:
            await sim.run("a", a.start(beacon))
        sim.crash("c")
        await asyncio.sleep(20)
        if not is_early:
            await sim.run("a", a.start(beacon))
        await sim.run("a", a.ring.insert("z@10.9.9.9:7000"))
        await sim.run("a", a.ring.remove("c", "z"))
        await asyncio.sleep(10)
        assert [event[0] for event in beacon.events] == (["c"] if is_early else [])
