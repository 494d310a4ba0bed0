"""Work that must not grow with the size of the ring, and members that wait for their turn to be dialled."""

import asyncio
from collections import Counter

import pytest

from clusterkit import GenServer, Node, call, job
from clusterkit.core.gossip.members import REPLICA_KEY
from clusterkit.core.gossip.protocol.sync import PullSchedule
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.replication.presence import ViewRefresh
from clusterkit.testing import Conditions, SimCluster
from tests.support.carts import Cart, actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seeds=1)
LAN = Conditions(0.001, 0.001)
LARGE = 24  # more than 16, up to which a ring counts as small


class Echo(GenServer):
    @call
    async def where(self):
        return self.node.id.name


@job
async def nap(seconds):
    await asyncio.sleep(seconds)
    return seconds


@pytest.fixture
def calls(monkeypatch):
    """Count the calls that all nodes make, by handler."""
    counts, original = Counter(), Kernel.call

    def counted(kernel, address, handler, *rest, **options):
        counts[handler] += 1
        return original(kernel, address, handler, *rest, **options)

    monkeypatch.setattr(Kernel, "call", counted)
    return counts


async def start_together(sim, count):
    await asyncio.gather(*(sim.start(f"m{number}", seeds=[sim.names[0]]) for number in range(count - 1)))


async def test_a_new_member_can_call_all_others_before_it_has_dialled_them():
    async def app(node: Node):
        await node.start(Echo(), name="echo")

    async with SimCluster(10, app=app, conditions=Conditions(0.05, 0.05)) as sim:
        node = await sim.start("new", seeds=[sim.names[0]])
        assert any(node.kernel.links.get(name) is None for name in sim.names)
        assert len(node.ring.alive) == 11
        answers = await asyncio.gather(*(node.ref(Echo, "echo", on=name).proxy.where() for name in sim.names))
        assert answers == list(sim.names)


async def test_members_that_connect_later_get_all_changes_of_a_new_member_without_a_pull(monkeypatch):
    monkeypatch.setattr(PullSchedule, "spend", lambda *_: False)  # as in a large ring that has used up its budget
    async with SimCluster(10, conditions=Conditions(0.05, 0.05)) as sim:
        node = await sim.start("new", seeds=[sim.names[0]])
        for number in range(3):
            node.ring.announce("number", number)
        await asyncio.sleep(5)
        seen = [member for other in sim.running for member in other.ring.members if member.name == "new"]
        assert [member.meta.get("number") for member in seen] == [2] * 11


@pytest.mark.slow
async def test_topics_and_actors_by_key_leave_the_first_dials_to_the_ring(monkeypatch):
    monkeypatch.setattr(
        "clusterkit.services.topics.topics._LEARN", 0.001
    )  # or the join would wait until the dials are done

    async def app(node: Node):
        node.actors(Cart)
        node.topic("news")

    async with SimCluster(10, app=app, conditions=Conditions(0.05, 0.05)) as sim:
        async with sim[sim.names[-1]].topic("news").subscribe() as messages:
            node = await sim.start("new", seeds=[sim.names[0]])
            await asyncio.sleep(0.01)
            assert any(node.kernel.links.get(name) is None for name in sim.names)
            await node.topic("news").publish("hello")
            assert (await anext(messages)).value == "hello"
        assert await node.actors(Cart)[key_owned_by(node.actors(Cart), "new")].add("pear") == 1


@pytest.mark.slow
async def test_a_restart_costs_each_holder_a_few_requests(calls):
    names = "abcdefghijkl"
    async with actor_ring(Cart, names) as sim:
        await asyncio.sleep(5)
        calls.clear()
        await sim.restart("c")
        await asyncio.sleep(5)
        assert len(names) <= calls["weights"] <= 6 * len(names)
        assert not calls["is_settled"]


@pytest.mark.slow
async def test_a_large_ring_starts_without_work_for_every_triple_of_members(calls, caplog):
    async def app(node: Node):
        if node.id.name != "a":  # the seed, which would create the store before the others start
            node.jobs.work(nap)
        node.actors(Cart)

    async with SimCluster(1, app=app, conditions=Conditions(0.02, 0.06)) as sim:
        await start_together(sim, LARGE)
        await asyncio.gather(*(node.store("names").put(node.id.name, 1) for node in sim.running))
        await asyncio.gather(*(node.actors(Cart)[node.id.name].add("pear") for node in sim.running))
        await asyncio.sleep(30)
        assert calls["weights"] < 3 * LARGE**2
        assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "is_watched"), [(0.02, False), (20, True)])
async def test_in_a_large_ring_only_a_long_wait_for_a_job_opens_a_watch(calls, seconds, is_watched):
    async def app(node: Node):
        if node.id.name == "m0":
            node.jobs.work(nap)

    async with SimCluster(1, app=app, conditions=LAN) as sim:
        await start_together(sim, LARGE)
        await (await sim["m0"].jobs.enqueue(nap, 0)).result()
        await asyncio.sleep(15)
        calls.clear()
        handle, began = await sim["m1"].jobs.enqueue(nap, seconds), now()
        assert await handle.result() == seconds
        assert now() - began < seconds + 0.5
        assert any(handler.startswith("page") for handler in calls) == is_watched


async def test_a_node_that_stalls_during_its_handshake_does_not_blame_the_cookie(caplog):
    async with SimCluster("a", conditions=Conditions(0.1, 0.1)) as sim:
        starting = asyncio.create_task(sim.start("b"))
        while not sim["a"].kernel.links.counters["accepted"]:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)  # the challenge is on its way
        sim.pause("b")
        await asyncio.sleep(6)
        sim.resume("b")
        node = await starting
        assert len(node.ring) == 2
        assert sim["a"].kernel.links.counters["refused"] == 1
        assert node.kernel.links.counters["cookie_mismatch"] == 0
        assert "cookie" not in caplog.text


@pytest.mark.parametrize(("size", "updates_per_change"), [(16, 1), (128, 0.025)])
async def test_a_large_ring_batches_view_updates_but_handles_a_crash_at_once(monkeypatch, size, updates_per_change):
    async with SimCluster("ab", conditions=LAN) as sim:
        node, updates = sim["a"], []
        monkeypatch.setattr(GossipRing, "__len__", lambda _: size)
        refresh = ViewRefresh(node, Tasks("test"), lambda: (refresh.cancel(), updates.append(now())))
        for number in range(400):
            sim["b"].ring.announce("number", number)
            await asyncio.sleep(0.02)
        assert len(updates) == pytest.approx(400 * updates_per_change, abs=5)
        began = now()
        sim.crash("b", reset=True)
        await asyncio.sleep(0.05)
        assert updates[-1] > began
        refresh.close()


async def test_the_status_waits_for_no_member_during_a_mere_election():
    async with SimCluster(5, conditions=Conditions(0.02, 0.02)) as sim:
        store = sim["a"].store("names")
        await store.put_many({str(number): number for number in range(40)})
        sim.crash("e", reset=True)
        statuses = []
        for _ in range(10):
            await asyncio.sleep(0.03)
            statuses.append(asyncio.create_task(store.status()))
        electing = [status for status in await asyncio.gather(*statuses) if status.unavailable]
        assert electing
        assert {status.waiting_for for status in electing} == {()}


@pytest.mark.slow
async def test_only_the_first_members_and_the_catalogs_voters_publish_a_new_store(monkeypatch):
    monkeypatch.setattr("clusterkit.services.store.replication.bookkeeper._PUBLISHERS", 2)
    async with SimCluster(8, conditions=LAN) as sim:
        await sim["a"].store("names").put("ada", 1)
        await asyncio.sleep(15)
        publishers = {member.name for member in sim["a"].ring.members if "store" in member.meta[REPLICA_KEY]}
        assert {"a", "b"} <= publishers
        assert len(publishers) <= 2 + 5
        assert await (await sim.start("new")).store("names").get("ada") == 1


@pytest.mark.slow
async def test_a_member_keeps_no_batcher_for_each_leader_that_has_left():
    async with SimCluster("ab", conditions=LAN) as sim:
        store, values = sim["a"].store("names"), {str(number): number for number in range(12)}
        for number in range(6):
            await sim.start(f"worker-{number}")
            await asyncio.sleep(6)
            await store.put_many(values)
            await sim.stop(f"worker-{number}")
            assert await store.get_many(values) == values
        assert len(sim["a"].store.backend.service.router._batchers) <= 3
