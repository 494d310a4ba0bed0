"""What membership may cost while a ring grows. Each test counts messages or work at two sizes."""

import asyncio

import pytest

from clusterkit.core.gossip.members import Member
from clusterkit.core.gossip.protocol.events import Effects
from clusterkit.core.gossip.protocol.messages import HelloAck, News
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.seeds import SeedDialer
from clusterkit.testing import Conditions, SimCluster
from tests.support.counting import Work

pytestmark = [pytest.mark.simulation(seeds=1), pytest.mark.parametrize("size", [8, 16])]
NETWORK = Conditions(0.01, 0.05, fragmentation=0)


async def join_together(sim, size):
    await asyncio.gather(*(sim.start(f"m{number}", seeds=["seed"]) for number in range(size)))
    await asyncio.sleep(5)
    assert {len(node.ring.alive) for node in sim.running} == {size + 1}


async def test_the_seed_sends_no_news_to_a_node_that_it_has_not_accepted(monkeypatch, size):
    accepted, early, send = set(), [], Effects.send

    def recorded(effects, name, message):
        if isinstance(message, HelloAck):
            accepted.add(name)
        elif isinstance(message, News) and name not in accepted:
            early.append(name)
        send(effects, name, message)

    monkeypatch.setattr(Effects, "send", recorded)
    async with SimCluster(["seed"], conditions=NETWORK) as sim:
        await asyncio.sleep(120)  # until then, its greeting repeats its own first changes
        await join_together(sim, size)
        assert len(accepted) == size + 1
        assert early == []


async def test_sending_news_does_not_examine_every_member(monkeypatch, size):
    work, is_out, reachable = Work(), Member.is_out.fget, MemberView.reachable

    def counted_is_out(member):
        work["examined"] += 1
        return is_out(member)

    def checked_reachable(view):
        before = work["examined"]
        names = reachable(view)
        work.update({"lists": 1, "examined for lists": work["examined"] - before})
        work["wrong lists"] += names != [name for name, member in view.members.items() if not is_out(member)]
        return names

    monkeypatch.setattr(Member, "is_out", property(counted_is_out))
    monkeypatch.setattr(MemberView, "reachable", checked_reachable)
    async with SimCluster(["seed"], conditions=NETWORK) as sim:
        await join_together(sim, size)
        sim.crash("m1")
        await sim["seed"].ring.remove("m2")
        await asyncio.sleep(5)
    assert work["lists"] > size
    assert (work["examined for lists"], work["wrong lists"]) == (0, 0)


async def test_members_that_are_linked_to_their_seed_seldom_look_for_it(monkeypatch, size):
    async with SimCluster(["seed"], conditions=NETWORK) as sim:
        await join_together(sim, size)
        work = Work()
        work.count(monkeypatch, SeedDialer, "_missing", lambda *_: ["searches"])
        await asyncio.sleep(10)
        assert work["searches"] <= 2 * size
