"""A removed member owns nothing, a successor outlasts the removal of its predecessor, and silence makes no quorum."""

import asyncio

import pytest

from clusterkit import (
    Config,
    ConfigError,
    EmptyRing,
    GenServer,
    MemberDown,
    MemberJoined,
    MemberRemoved,
    MemberSuspect,
    MemberUp,
    Node,
    NoOffer,
    NoSuchServer,
    RingChanged,
    call,
)
from clusterkit.node.admin.ring import Shares, describe_owner
from clusterkit.services.cache.peers import CachePeers
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)
KEYS = [f"key {number}" for number in range(40)]


class Counter(GenServer):
    count: int = 0

    @call
    async def add(self) -> int:
        self.count += 1
        return self.count


async def remove_c(sim):
    await sim["a"].ring.remove("c")
    await asyncio.sleep(5)


async def insert_c(sim):
    await sim["a"].ring.insert(sim["c"].id)
    await asyncio.sleep(10)


@pytest.mark.parametrize("alive", [False, True])
async def test_a_removed_member_knows_no_owner_until_it_returns(alive):
    async with SimCluster(3) as sim:
        ring = sim["c"].ring
        await remove_c(sim)
        with pytest.raises(EmptyRing, match=r"node c was removed.*ring\.insert"):
            ring.find("key", alive=alive)
        with pytest.raises(EmptyRing, match="node c was removed"):
            describe_owner(ring, "key", 3)
        assert (ring.range("key", alive=alive), len(ring.snapshot(alive=alive)), Shares(ring).get()) == ((), 0, {})
        await insert_c(sim)
        assert [ring.find(key, alive=alive) for key in KEYS] == [sim["a"].ring.find(key) for key in KEYS]


@pytest.mark.parametrize("way_back", ["insert", "leave"])
async def test_the_keys_of_a_removed_member_move_to_nobody_and_back(way_back):
    async with SimCluster(3) as sim:
        sim["c"].ring.on(RingChanged, (moves := []).append)
        await remove_c(sim)
        await (insert_c(sim) if way_back == "insert" else sim.run("c", sim["c"].ring.leave()))
        await asyncio.sleep(1)
        sizes = [(move.moved, len(move.before), len(move.after)) for move in moves]
        assert sizes == [(1.0, 3, 0), (1.0, 0, 3 if way_back == "insert" else 1)]


async def test_nothing_is_routed_by_key_to_a_removed_member():
    async def app(node):
        node.actors(Counter)
        await node.start(Counter(), name="counter")
        await node.services.register("counter", "counting")

    async with SimCluster(3, app=app) as sim:
        node = sim["c"]
        counters, peers = node.actors(Counter), CachePeers(node.ring, "c", "pages", 1)
        peers.follow(lambda _: None)
        peers.announce(True)
        await remove_c(sim)
        assert ({counters.owner(key) for key in KEYS}, len(peers.owners)) == ({None}, 0)
        assert not node.actors.routes_to("Counter").owners.holders
        with pytest.raises(NoSuchServer, match="node c was removed"):
            await sim.run("c", counters["key"].add())
        with pytest.raises(NoOffer, match="node c was removed"):
            node.services.resolve("counting", pick="ring", key="key")
        await insert_c(sim)
        assert ({counters.owner(key).name for key in KEYS}, len(peers.owners)) == ({"a", "b", "c"}, 1)


@pytest.mark.parametrize("fault", ["split", "pause"])
async def test_a_member_keeps_its_owners_from_an_automatic_removal_until_it_is_back(fault):
    async with SimCluster(4, config=Config(auto_remove_after=10)) as sim:
        node, seen, moves = sim["c"], [], []
        await node.ring.update("c", weight=3)
        await sim.settle()
        before = [node.ring.find(key).name for key in KEYS]

        def look(_):
            if node.ring.removal:
                owners = [node.ring.find(key) for key in KEYS]
                is_own_id = all(owner == node.id for owner in owners if owner.name == "c")
                seen.append(([owner.name for owner in owners], is_own_id, node.ring.quorum()))

        for kind in (MemberRemoved, MemberJoined):
            node.ring.on(kind, look)
        node.ring.on(RingChanged, moves.append)
        sim.partition(["a", "b", "d"], ["c"]) if fault == "split" else sim.pause("c")
        await asyncio.sleep(40)
        await sim["a"].ring.update("d", weight=5)
        sim.heal() if fault == "split" else sim.resume("c")
        await asyncio.sleep(30)

        assert len(seen) > 1
        after = [sim["a"].ring.find(key).name for key in KEYS]
        assert seen[0] == (before, True, False)
        assert all(entry in ((before, True, False), (after, True, False)) for entry in seen)
        assert [node.ring.find(key) for key in KEYS] == [sim["a"].ring.find(key) for key in KEYS]
        assert (len(moves[0].before), moves[-1].after.weights) == (4, sim["a"].ring.weights)


async def test_a_task_that_follows_the_events_sees_the_owners_that_the_return_brings():
    async with SimCluster(3, config=Config(auto_remove_after=10)) as sim:
        ring, owners = sim["c"].ring, []

        def look(event):
            owners.append(event.member.node in ring.snapshot(alive=True).nodes)

        sim.partition(["a", "b"], ["c"])
        await asyncio.sleep(30)
        ring.on(MemberUp, look)
        sim.heal()
        await asyncio.sleep(15)
        assert (len(owners) >= 2, all(owners)) == (True, True)


async def test_members_that_return_together_do_not_share_the_keys_among_themselves():
    async with SimCluster(5, config=Config(auto_remove_after=10)) as sim:
        rings = [sim["d"].ring, sim["e"].ring]
        for name in "de":  # each learns of its removal, and is cut off again before it can return
            others = [other for other in "abcde" if other != name]
            sim[name].ring.on(MemberRemoved, lambda _, name=name, others=others: sim.partition([name], others))
        sim.partition(["a", "b", "c"], ["d", "e"])
        await asyncio.sleep(40)
        sim.heal()
        while not all(ring.removal for ring in rings):
            await asyncio.sleep(0.1)

        sim.heal()
        sim.partition(["a", "b", "c"], ["d", "e"])
        async with asyncio.timeout(60):
            while not all(len(ring) == 2 for ring in rings):
                await asyncio.sleep(0.1)
        assert [(len(ring.snapshot()), ring.quorum()) for ring in rings] == [(5, False)] * 2
        sim.heal()
        await asyncio.sleep(30)
        assert [len(ring.snapshot()) for ring in rings] == [5, 5]


@pytest.mark.parametrize("given", ["name", "id", "earlier id"])
async def test_an_operator_can_keep_out_a_member_that_was_removed_automatically(given):
    async with SimCluster(3, config=Config(auto_remove_after=10)) as sim:
        earlier = sim["c"].id
        sim.crash("c")
        await sim.start("c")
        await sim.settle()
        sim.pause("c")
        await asyncio.sleep(60)
        assert "c" not in sim["b"].ring
        await sim["b"].ring.remove({"name": "c", "id": sim["c"].id, "earlier id": earlier}[given])
        await asyncio.sleep(1)
        sim.resume("c")
        await asyncio.sleep(60)
        assert ("c" in sim["a"].ring) == (given == "earlier id")


async def test_the_setting_rejoin_is_refused(tmp_path):
    (file := tmp_path / "node.toml").write_text("rejoin = false")
    for environ in ({"CLUSTERKIT_REJOIN": "false"}, {"CLUSTERKIT_CONFIG": str(file)}):
        with pytest.raises(ConfigError, match="no longer a setting"):
            Node("a@127.0.0.1:0", environ=environ)


@pytest.mark.parametrize("has_directory", [False, True])
@pytest.mark.parametrize("is_known", [False, True])
async def test_removing_a_dead_process_spares_its_successor(is_known, has_directory, tmp_path):
    async with SimCluster(3, state_dir=tmp_path if has_directory else None) as sim:
        await asyncio.sleep(2)
        dead = sim["c"].id
        if not is_known:
            sim.partition(["a"], ["b", "c"])
        sim.crash("c")
        await sim.start("c", seeds=["b"])
        await asyncio.sleep(1)
        assert (sim["a"].ring.get("c") == sim["c"].id) == is_known
        await sim["a"].ring.remove(dead)
        sim.heal()
        await asyncio.sleep(30)
        assert sim["a"].ring.alive == sim["b"].ring.alive == [sim[name].id for name in "abc"]

        await sim["a"].ring.remove(sim["c"].id)
        assert "c" not in sim["a"].ring


async def test_an_inserted_node_is_down_until_it_answers():
    async with SimCluster(2) as sim:
        ring, address, events = sim["a"].ring, f"b@{sim.address('b')}", []
        await sim.stop("b")
        sim.partition(["a"], ["b"])
        for kind in (MemberJoined, MemberSuspect, MemberDown, MemberUp):
            ring.on(kind, lambda event: events.append((type(event), event.member.state)))
        await ring.insert(address)
        assert events == [(MemberJoined, "down")]  # a program may remove a member at its `MemberDown`
        for _ in range(300):
            assert (ring.member("b").state, ring.quorum(), ring.quorum(2), len(ring.alive)) == ("down", False, False, 1)
            await asyncio.sleep(0.1)
        sim.heal()
        await sim.start("b", seeds=[])
        await asyncio.sleep(15)
        assert (events[1:], ring.quorum(2)) == ([(MemberDown, "down"), (MemberUp, "alive")], True)


async def test_a_call_to_a_running_node_that_was_just_inserted_waits_for_its_link():
    async with SimCluster(["a"], app=lambda node: node.start(Counter(), name="counter")) as sim:
        await sim.start("b", seeds=[])
        await sim["a"].ring.insert(f"b@{sim.address('b')}")
        assert await sim.run("a", sim["a"].ref(Counter, "counter", on="b").proxy.add()) == 1


@pytest.mark.parametrize("is_running", [False, True])
async def test_converged_waits_for_an_inserted_node_only_if_it_runs(is_running):
    async with SimCluster(["a"]) as sim:
        ring = sim["a"].ring
        await sim.start("b", seeds=[])
        address = f"b@{sim.address('b')}"
        if not is_running:
            await sim.stop("b")
        await ring.insert(address)
        await sim.run("a", ring.converged())
        assert [node.name for node in ring.alive] == (["a", "b"] if is_running else ["a"])


async def test_members_from_the_state_directory_are_not_alive_and_make_no_quorum(tmp_path):
    async with SimCluster(3, state_dir=tmp_path) as sim:
        await asyncio.sleep(2)
        sim.partition(["a", "b"], ["c"])
        sim.crash("c")
        await sim.start("c", seeds=[])
        assert (len(sim["c"].ring), sim["c"].ring.quorum(), sim["c"].ring.alive) == (3, False, [sim["c"].id])
        sim.heal()
        await asyncio.sleep(15)
        assert (sim["c"].ring.quorum(3), len(sim["c"].ring.alive)) == (True, 3)
