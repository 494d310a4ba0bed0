"""What `test_verb_law` cannot draw or check: messages, stored data, and exact moments."""

import asyncio
import logging
import shutil

import pytest

from clusterkit import CacheGroup, Config, GenServer, MemberDown, MemberLeft, MemberRemoved, NoQuorum, UnknownNode, call
from clusterkit.core.gossip.join import JoinedRing
from clusterkit.node.admin.status.store_health import judge_copies
from clusterkit.node.admin.stores import StoreCommands
from clusterkit.testing import Conditions, SimCluster

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_node_that_has_left_advises_what_brings_its_store_back(is_durable, tmp_path):
    async def advice():
        with pytest.raises(NoQuorum) as raised:
            await node.store("carts").get("ada")
        state, status = judge_copies(await StoreCommands(node.store, 1 << 20).run("status", "", {}, 5.0))
        assert state == "fail"
        for text in (str(raised.value), status):
            assert "this node is no longer in the ring of" in text
            assert "recover" not in text
        return str(raised.value)

    async with SimCluster(3, state_dir=tmp_path if is_durable else None, config=Config(call_timeout=2)) as sim:
        node = sim["c"]
        for member in sim.running:
            await member.store("carts").put("ada", 1)
        await node.ring.leave()
        assert "ring.join" in await advice()
        await node.ring.join("simulation")
        assert "ring.meet" in await advice()
        await node.ring.meet(sim.address("a"))
        assert await node.store("carts").get("ada") == 1


@pytest.mark.parametrize("timeout", [0.01, 0.15, 0.25, 0.35])
async def test_a_cancelled_leave_loses_no_only_copy(timeout):
    async with SimCluster(2, conditions=Conditions(latency=0.02)) as sim:
        stores, keys = [node.store("rows", copies=1) for node in sim.running], "tuvwxyz"
        await asyncio.gather(*(store.put(key, 1) for key in keys for store in stores))
        await asyncio.sleep(2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sim["b"].ring.leave(30), timeout)
        has_left = not sim["b"].ring.id
        await asyncio.sleep(1)
        assert [member.available for member in sim["a"].ring.members] == [True] * (2 - has_left)
        assert [await stores[0].get(key) for key in keys] == [1] * len(keys)


class Cart(GenServer):
    @call
    async def where(self) -> str:
        return self.node.id.name


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_leave_that_is_cancelled_during_a_split_keeps_the_node_and_its_share(is_durable, tmp_path):
    async def shares(prefix):
        carts = {await sim["b"].actors(Cart)[key].where() for key in keys}
        loaders = {await caches[1].get(prefix + key) for key in keys}
        return carts, loaders

    async with SimCluster(3, state_dir=tmp_path if is_durable else None) as sim:
        keys = [str(number) for number in range(20)]
        caches = [CacheGroup(node, "names", lambda _, name=node.id.name: name) for node in sim.running]
        for node in sim.running:
            node.actors(Cart)
            await node.store("rows", copies=1).put_many(dict.fromkeys(keys, 1))
        await asyncio.sleep(10)
        assert await shares("before") == (set("abc"), set("abc"))
        sim.partition("a", ["b", "c"])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sim["a"].ring.leave(60), 2)
        assert sim["a"].ring.id
        sim.heal()
        await asyncio.sleep(20)
        assert await shares("after") == (set("abc"), set("abc"))
        for name in "bc":
            await sim[name].ring.leave(30)
        assert await sim["a"].store("rows", copies=1).get_many(keys) == dict.fromkeys(keys, 1)


async def test_a_cancelled_leave_does_not_wait_for_a_member_that_hangs():
    async with SimCluster(3) as sim:
        sim.pause("b")
        leaving = asyncio.create_task(sim["c"].ring.leave(600))
        await asyncio.sleep(1)
        leaving.cancel()
        await asyncio.wait([leaving], timeout=2)
        assert leaving.cancelled()
        assert (list(sim["c"].ring.weights), list(sim["a"].ring.weights)) == (["c"], ["a", "b"])


async def test_an_invitation_counts_although_its_link_is_gone(monkeypatch):
    async def lose_link(ring, name, contacts, join_again=JoinedRing._join_again):
        await sim["b"].kernel.links.forget(name, "gone")
        await join_again(ring, name, contacts)

    monkeypatch.setattr(JoinedRing, "_join_again", lose_link)
    async with SimCluster(2) as sim:
        await sim["a"].ring.remove("b")
        await sim["a"].ring.insert(sim["b"].id)
        await asyncio.sleep(5)
        assert [len(node.ring.alive) for node in sim.running] == [2, 2]


@pytest.mark.parametrize("ring_id", ["simulation", "other"])
async def test_a_returning_node_reports_no_present_member_as_gone(ring_id):
    async with SimCluster(5) as sim:
        ring, ends = sim["a"].ring, []
        for kind in (MemberDown, MemberLeft, MemberRemoved):
            ring.on(kind, lambda event: ends.append((event.member.name, type(event), event.member.why)))
        await ring.leave()
        await sim.stop("e")
        await sim.restart("d")
        for name in "bcd" if ring_id == "other" else "bc":
            await sim[name].ring.leave()
            await sim[name].ring.join(ring_id, [sim.address("b" if ring_id == "other" else "d")], alone=True)
        await asyncio.sleep(1)
        ends.clear()
        await ring.join(ring_id, [sim.address("b"), sim.address("d")])
        gone = MemberLeft if ring_id == "other" else MemberRemoved
        assert sorted(ends) == [*((name, MemberDown, "restarted") for name in "bcd"), ("e", gone, "")]
        assert len(ring) == 4


async def test_remove_skips_a_member_that_a_move_has_reported_as_having_left():
    async with SimCluster(2) as sim:
        ring = sim["b"].ring
        await ring.leave()
        await ring.join("other")
        await ring.remove("a")
        with pytest.raises(UnknownNode):
            await ring.remove("x")


async def test_state_directories_outlast_crashes_and_the_cluster(tmp_path, caplog):
    async with SimCluster(3, state_dir=tmp_path) as sim:
        for number in range(2):
            await sim["a"].store("carts").put("ada", number)
            for name in "abc":
                sim.crash(name)
            await asyncio.gather(*map(sim.start, "abc"))
            assert await sim["b"].store("carts").get("ada") == number
        await sim["b"].store("carts").put("ada", "last")
        await asyncio.sleep(1)
        for name in "abc":
            sim.crash(name)
        shutil.rmtree(tmp_path / "c")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b", "c"]
    async with SimCluster(3, state_dir=tmp_path) as sim:
        assert await sim["c"].store("carts").get("ada") == "last"
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
