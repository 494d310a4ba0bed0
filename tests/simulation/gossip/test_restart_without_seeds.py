"""A member that restarts without seeds is found by the running members before it creates a second store."""

import asyncio

import pytest

from clusterkit import Config, GenServer, Node, call
from clusterkit.core.gossip.driver import REDIAL, REDIALLED, MembershipDriver
from clusterkit.core.transport.link import Link
from clusterkit.testing import SimCluster, simulate
from tests.simulation.gossip.test_formation import run
from tests.support.nodes import COOKIE


def read_after_restart(name, seconds, seed, *, was_down_before=False):
    """Return what a member of a ring of two reads right after a restart. Only "a" is a seed of the other member."""

    async def main():
        async with SimCluster(2) as sim:
            if was_down_before:
                sim.crash(name, reset=True)
                await asyncio.sleep(10)
                await sim.start(name)
            await sim["a"].store("stock").put("pears", 7)
            await asyncio.sleep(3)
            sim.crash(name, reset=True)
            await asyncio.sleep(seconds + seed / 3)
            store = (await sim.start(name, seeds=[])).store("stock")
            return await store.get("pears", default=None)

    return simulate(main, seed=seed)


@pytest.mark.parametrize("seconds", [0, 3, 100])
@pytest.mark.parametrize("name", "ab")
def test_a_member_that_restarts_without_seeds_reads_the_store_of_its_ring(name, seconds):
    assert [read_after_restart(name, seconds, seed) for seed in range(4)] == [7] * 4


def test_a_member_is_also_found_after_its_second_outage():
    assert [read_after_restart("b", 100, seed, was_down_before=True) for seed in range(4)] == [7] * 4


def test_the_backoff_of_a_link_is_too_slow_for_a_member_that_is_no_seed(monkeypatch):
    monkeypatch.setattr(MembershipDriver, "_redial", lambda _: asyncio.sleep(0))
    assert None in [read_after_restart("b", 100, seed) for seed in range(4)]


class Counter(GenServer):
    def __init__(self) -> None:
        self.count = 0

    @call
    async def add(self) -> int:
        self.count += 1
        return self.count


def test_a_first_member_that_has_left_is_found_however_late_it_joins_again():
    async def story(machines):
        first = await machines.start("a", "")
        for name in "bc":
            (await machines.start(name, "a")).actors(Counter)
        assert await first.actors(Counter)["visits"].add() == 1
        await first.aclose()

        again = await machines.open("a")
        await asyncio.sleep(100)
        await again.ring.join("shop")
        assert await again.actors(Counter)["visits"].add() == 2

    run(story)


def test_a_node_that_is_really_alone_creates_its_store_within_the_default_timeout():
    async def story(machines):
        node = await machines.start("a", "")
        assert node.ring.awaits_callers
        await node.store("stock").put("pears", 7)

    run(story)


@pytest.mark.simulation
async def test_the_wait_does_not_count_against_a_short_default_timeout():
    async with SimCluster(1, config=Config(call_timeout=0.5)) as sim:
        sim.crash("a", reset=True)
        node = await sim.start("a", seeds=[])
        assert node.ring.awaits_callers
        assert await node.store("stock").increment("pears") == 1


def test_a_node_that_no_ring_can_find_does_not_wait():
    async def story(machines):
        assert not (await machines.open("a")).ring.awaits_callers

        network = machines.world.network("b")
        async with Node(f"b@{network.host}:0", cookie=COOKIE, network=network, environ={}) as node:
            await node.ring.join("shop")
            assert not node.ring.awaits_callers

    run(story)


@pytest.mark.simulation
async def test_a_simulated_node_waits_only_after_a_restart():
    async with SimCluster(1) as sim:
        assert not sim["a"].ring.awaits_callers
        assert not (await sim.start("b", seeds=[])).ring.awaits_callers
        await sim.stop("b")
        assert (await sim.start("b", seeds=[])).ring.awaits_callers


def test_the_extra_dials_are_limited_however_many_members_are_down(monkeypatch):
    async def story(machines):
        node = await machines.start("a", "")
        await node.ring.insert(*(f"{name}@{machines.address(name)}" for name in "bcdefghijk"))
        await asyncio.sleep(10)
        hurried = []
        monkeypatch.setattr(Link, "hurry", lambda link: hurried.append(link.peer.name))
        await asyncio.sleep(50 * REDIAL)
        assert len(set(hurried)) == 10
        assert len(hurried) <= 51 * REDIALLED

    run(story)
