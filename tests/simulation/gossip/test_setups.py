"""Members that are in their setups: who chooses them for keys, for actors by key and as a client's member."""

import asyncio
from functools import partial

import pytest

from clusterkit import EmptyRing, GenServer, MemberUpdated, call, connect
from clusterkit.core.gossip.setup import begin_setup, end_setup
from clusterkit.node.admin.status.health import judge
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE

pytestmark = [pytest.mark.simulation]
KEYS = [f"key {number}" for number in range(60)]


class Place(GenServer):
    @call
    async def where(self) -> str:
        return self.node.id.name


def cluster(names, *, starting):
    async def app(node):
        if node.id.name in starting:
            node.ring.set_ready(False)
            begin_setup(node.ring)

    return SimCluster(names, app=app)


def owners(node):
    found = {node.ring.find(key, alive=True).name for key in KEYS}
    assert found == set(node.ring.snapshot(alive=True).weights)
    assert found == {one.name for one in node.ring.range("key", 9, alive=True)}
    return "".join(sorted(found))


async def places(node):
    return "".join(sorted({await node.actors(Place)[key].where() for key in KEYS}))


def client_of(sim, seeds):
    return connect([sim.address(name) for name in seeds], cookie=COOKIE, network=sim.world.network("script"))


async def member_of(client):
    await client.store._connector.request("members")
    return client.store._connector.connection.member.name


async def test_only_a_setup_counts_the_live_members_that_are_in_their_setups():
    async with cluster("abcd", starting="bcd") as sim:
        assert [owners(sim[name]) for name in "abc"] == ["a", "abcd", "abcd"]
        sim.crash("d", reset=True)
        await asyncio.sleep(20)
        assert owners(sim["b"]) == "abc"


async def test_status_warns_of_a_running_setup_and_fails_only_if_the_node_is_not_ready_afterwards():
    async def members_row():
        members = await sim["a"].ref(GenServer, "clusterkit.command").call("members")
        report = {"version": "1.0", "unreached": {}, "rows": []}
        row = judge("ring", "a", [member | report for member in members])["rows"][0]
        return row["state"], [problem["why"] for problem in row["problems"]]

    async with cluster("ab", starting="b") as sim:
        assert await members_row() == ("warn", ["its setup is still running"])
        sim["b"].ring.set_ready(False)
        await asyncio.sleep(1)
        assert await members_row() == ("fail", ["its health check fails"])


async def test_setups_share_the_keys_beside_a_member_that_only_calls():
    async with cluster("abc", starting="bc") as sim:
        sim["a"].ring.set_ready(False)
        await asyncio.sleep(1)
        assert owners(sim["b"]) == owners(sim["c"]) == "bc"
        with pytest.raises(EmptyRing):
            owners(sim["a"])


async def test_a_node_gets_an_event_when_the_end_of_its_setup_changes_its_view():
    async with cluster("abc", starting="bc") as sim:
        seen = []
        sim["b"].ring.on(MemberUpdated, lambda _: seen.append(owners(sim["b"])))
        events = sim["b"].ring.events()
        end_setup(sim["b"].ring)
        assert seen[-1] == "ab"
        assert (await anext(events)).member.name == "b"


@pytest.mark.parametrize(("names", "starting", "expected"), [("ab", "b", "b"), ("abc", "b", "c"), ("ab", "ab", "b")])
@pytest.mark.parametrize("way", ["stop", "leave"])
async def test_a_node_that_leaves_falls_back_on_a_member_in_its_setup(names, starting, expected, way):
    async with cluster(names, starting=starting) as sim:
        node, seen = sim["a"], []
        node.ring.before_leave(lambda: seen.extend([owners(node), "a" in owners(sim["b"])]))
        await (sim.stop("a") if way == "stop" else sim.run("a", node.ring.leave()))
        assert seen == [expected, False]


async def test_a_node_that_leaves_keeps_its_successor_while_the_setup_there_ends():
    async with cluster("ab", starting="b") as sim:
        a, b, seen = sim["a"], sim["b"], set()
        b.ring.on(MemberUpdated, lambda _: seen.add(owners(b)))

        async def hand_over():
            seen.clear()
            remove = a.ring.on(MemberUpdated, lambda _: seen.add(owners(a)))
            end_setup(b.ring)
            await asyncio.sleep(1)
            remove()

        a.ring.before_leave(hand_over)
        await sim.stop("a")
        assert seen == {"b"}


async def test_nodes_that_stop_together_in_their_setups_do_not_choose_each_other():
    async with cluster("ab", starting="ab") as sim:
        both, seen = asyncio.Barrier(2), {}

        async def hand_over(node):
            await asyncio.sleep(1)
            seen[node.id.name] = owners(node)
            await both.wait()

        for node in sim.running:
            node.ring.before_leave(partial(hand_over, node))
        await asyncio.gather(sim.stop("a"), sim.stop("b"))
        assert seen == {"a": "a", "b": "b"}


@pytest.mark.parametrize("then", ["end", "stop", "crash"])
async def test_a_setup_runs_actors_by_key_only_when_it_ends_or_no_other_member_does(then):
    async with cluster("abcd", starting="b") as sim:
        sim["a"].actors(Place)
        await asyncio.sleep(1)
        sim["b"].actors(Place)
        await asyncio.sleep(1)
        assert await places(sim["a"]) == await places(sim["b"]) == "a"
        if then == "end":
            end_setup(sim["b"].ring)
        elif then == "stop":
            await sim.stop("a")
        else:
            sim.crash("a", reset=True)
        await asyncio.sleep(20)
        assert await places(sim["b"]) == ("ab" if then == "end" else "b")


async def test_setups_that_begin_together_can_call_their_actors_by_key():
    async with cluster("abc", starting="abc") as sim:
        for node in sim.running:
            node.actors(Place)
        await asyncio.sleep(1)
        assert [await places(node) for node in sim.running] == ["abc"] * 3


@pytest.mark.parametrize("seeds", ["a", "abc"])
async def test_a_client_moves_to_a_member_that_has_finished_its_setup(seeds):
    async with cluster("abc", starting="b") as sim, client_of(sim, seeds) as client:
        listed = client.store._connector.hello.members  # clients of the previous release dial in this order
        assert [member[0] for member in listed] == ["a", "c", "b"]
        await sim.stop("a")
        assert await member_of(client) == "c"


async def test_a_client_uses_a_member_in_its_setup_if_it_reaches_no_other():
    async with cluster("abc", starting="bc") as sim:
        sim.cut("script", "a")
        async with client_of(sim, "bca") as client:
            assert await member_of(client) == "b"
        sim.heal()
        async with client_of(sim, "a") as client:
            await sim.stop("a")
            assert await member_of(client) == "b"
