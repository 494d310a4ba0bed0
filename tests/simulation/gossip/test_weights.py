"""A member's weight: from its settings or from an operator, over restarts, and from its first moment in the ring."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from clusterkit import (
    Config,
    ConfigError,
    MemberJoined,
    MemberLeft,
    MemberRemoved,
    MemberUp,
    MemberUpdated,
    Node,
    UnknownNode,
)
from clusterkit.core.gossip.members import PARENT_KEY
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = pytest.mark.simulation(seed=1)


def weights_seen(sim, name, *watchers):
    """Return a set that collects each weight that the events on some members show for the member ``name``."""
    seen = set()
    for watcher in watchers:
        for kind in (MemberJoined, MemberUp, MemberUpdated):
            sim[watcher].ring.on(kind, lambda event: event.member.name == name and seen.add(event.member.weight))
    return seen


@asynccontextmanager
async def large_machine(sim, meta=None, **options):
    network = sim.world.network("large")
    async with Node(f"x@{network.host}:7000", cookie=COOKIE, network=network, **options) as node:
        for key, value in (meta or {}).items():
            node.ring.own_metadata.put(key, value)
        await node.ring.join("simulation", [sim.address("a")])
        await asyncio.sleep(3)
        yield node


@pytest.mark.parametrize("options", [{"config": Config(weight=5)}, {"environ": {"CLUSTERKIT_WEIGHT": "5"}}])
async def test_a_member_has_the_weight_of_its_settings_from_its_first_moment(options):
    async with SimCluster(3) as sim:
        seen = weights_seen(sim, "x", *"abc")
        async with large_machine(sim, **options) as node:
            assert (seen, node.ring.weight("x")) == ({5}, 5)


async def test_the_setting_wins_over_an_insertion():
    async with SimCluster(2) as sim:
        await sim["a"].ring.insert(f"x@{sim.world.network('large').host}:7000", weight=2)
        await asyncio.sleep(1)
        async with large_machine(sim, config=Config(weight=5)):
            assert sim["b"].ring.weight("x") == 5


async def test_a_child_ignores_the_weight_in_its_parents_settings():
    async with SimCluster(2) as sim, large_machine(sim, {PARENT_KEY: str(sim["a"].id)}, config=Config(weight=5)):
        assert sim["b"].ring.weight("x") == 1


@pytest.mark.parametrize("has_directory", [False, True])
@pytest.mark.parametrize("end", ["crash", "stop", "automatic removal"])
@pytest.mark.parametrize("setting", [None, 2])
async def test_an_operators_weight_outlasts_a_restart_unless_the_node_has_a_setting(
    setting, end, has_directory, tmp_path
):
    config = Config(weight=setting, auto_remove_after=10, leave_on_close=True)
    async with SimCluster(3, config=config, state_dir=tmp_path if has_directory else None) as sim:
        await sim["a"].ring.update("c", weight=7)
        await asyncio.sleep(2)
        sim["c"].ring.announce("role", "large")
        await asyncio.sleep(2)
        assert sim["b"].ring.weight("c") == 7
        if end == "stop":
            await sim.stop("c")
        else:
            sim.crash("c")
        await asyncio.sleep(60 if end == "automatic removal" else 1)
        assert ("c" in sim["a"].ring) == (end == "crash")

        seen = weights_seen(sim, "c", *"ab")
        await sim.start("c")
        assert sim["c"].ring.weight("c") == (setting or 7)
        await sim.settle(strict=True)
        assert seen == {setting or 7}


async def test_a_state_directory_keeps_the_weight_while_all_members_are_stopped(tmp_path):
    async with SimCluster(2, config=Config(leave_on_close=True), state_dir=tmp_path) as sim:
        for weight in (7, 1):
            await sim["a"].ring.update("b", weight=weight)
            await asyncio.sleep(1)
            await sim.stop("b")
            await sim.stop("a")
            await sim.start("a", seeds=[])
            await sim.start("b", seeds=["a"])
            await sim.settle(strict=True)
            assert sim["a"].ring.weights == {"a": 1, "b": weight}


async def test_a_weight_that_was_given_during_a_stop_wins_over_the_former_one(tmp_path):
    async with SimCluster(2, config=Config(leave_on_close=True), state_dir=tmp_path) as sim:
        await sim["a"].ring.update("b", weight=7)
        await asyncio.sleep(1)
        address = f"b@{sim.address('b')}"
        await sim.stop("b")
        await sim["a"].ring.insert(address, weight=1)
        await sim.start("b")
        await sim.settle(strict=True)
        assert sim["a"].ring.weight("b") == 1


async def test_an_operators_removal_ends_the_weight():
    async with SimCluster(3) as sim:
        await sim["a"].ring.update("c", weight=7)
        await asyncio.sleep(1)
        await sim["a"].ring.remove("c")
        await asyncio.sleep(1)
        await sim.run("c", sim["c"].ring.join("simulation", [sim.address("a")]))
        await sim.settle(strict=True)
        assert sim["a"].ring.weight("c") == 1


async def test_a_member_that_left_and_was_inserted_again_is_removed_with_its_weight():
    async with SimCluster(3) as sim:
        address, ends = f"c@{sim.address('c')}", []
        await sim.run("c", sim["c"].ring.leave())
        await asyncio.sleep(1)
        for name in "ab":
            for kind in (MemberLeft, MemberRemoved):
                sim[name].ring.on(kind, lambda event: ends.append(type(event)))
        await sim["a"].ring.insert(address, weight=7)
        await sim["a"].ring.remove("c")  # before anybody has found c down
        await asyncio.sleep(1)
        await sim.run("c", sim["c"].ring.join("simulation", [sim.address("a")]))
        await sim.settle(strict=True)
        assert (sim["a"].ring.weight("c"), ends) == (1, [MemberRemoved] * 2)


async def test_update_without_a_weight_keeps_it():
    async with SimCluster(2) as sim:
        ring = sim["a"].ring
        await ring.update("b", weight=3)
        await ring.update("b")
        assert ring.weight("b") == 3
        with pytest.raises(UnknownNode):
            await ring.update("nobody")


async def test_a_weight_above_the_limit_is_refused():
    assert Config(weight=1_000).weight == 1_000
    with pytest.raises(ConfigError, match="weight is 1001"):
        Config(weight=1_001)
