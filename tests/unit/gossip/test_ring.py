"""The public interface and events of `node.ring`, on an in-memory network."""

import asyncio

import pytest

from clusterkit import MemberDown, MemberJoined, MemberRemoved, MemberUp, Node, RingChanged
from clusterkit.errors import AlreadyInRing, JoinTimeout, NameConflict, UsageError
from tests.conftest import eventually
from tests.unit.gossip.kernels import Floors

pytestmark = pytest.mark.simulation


async def two(floors: Floors) -> tuple[Node, Node]:
    """Nodes a and b in one ring."""
    a, b = await floors.node("a"), await floors.node("b", ring=None)
    await b.ring.join("test", [floors.address("a")])
    await a.ring.converged()
    return a, b


async def test_outside_a_ring_a_node_owns_all_keys() -> None:
    async with Floors() as floors:
        a = await floors.node("a", ring=None)
        assert a.ring.find("key") == a.id
        assert a.ring.nodes == [a.id]
        assert a.ring.id == ""


async def test_alive_lists_this_node_and_the_members_it_can_reach() -> None:
    async with Floors() as floors:
        a, b = await two(floors)
        c = await floors.node("c", ring=None)
        assert c.ring.alive == [c.id]
        await c.ring.join("test", [floors.address("a")])
        c.ring.set_ready(False)  # it is still reachable
        await a.ring.converged()
        assert a.ring.alive == b.ring.alive == [a.id, b.id, c.id]
        await a.ring.insert(f"x@{floors.address('x')}")
        assert a.ring.alive == [a.id, b.id, c.id]  # nobody has met it
        floors.world.partition("a", "b", reset=True)  # both still reach c, and are alive for all
        await asyncio.sleep(20)
        assert not any(member.is_out for member in a.ring.members if member.name != "x")
        assert (a.ring.alive, b.ring.alive, c.ring.alive) == ([a.id, c.id], [b.id, c.id], [a.id, b.id, c.id])
        floors.world.heal()
        await eventually(lambda: a.ring.alive == [a.id, b.id, c.id], timeout=20)
        floors.world.crash("c", reset=True)
        await eventually(lambda: a.ring.alive == [a.id, b.id])
        assert len(a.ring.nodes) == 4


async def test_meeting_an_existing_member_returns_at_once() -> None:
    async with Floors() as floors:
        a, b = await two(floors)
        for _ in range(3):
            async with asyncio.timeout(1):
                await a.ring.meet(b.id.address)
        assert len(a.ring) == 2


async def test_meet_merges_two_separate_rings() -> None:
    async with Floors() as floors:
        a, b = await floors.node("a"), await floors.node("b")
        await a.ring.meet(str(b.id))
        await a.ring.converged()
        assert a.ring.nodes == b.ring.nodes


async def test_meeting_a_removed_node_times_out_until_it_rejoins() -> None:
    async with Floors() as floors:
        a, b = await two(floors)
        removed = list[MemberRemoved]()
        b.ring.on(MemberRemoved, removed.append)
        await a.ring.remove("b")
        await eventually(lambda: removed)
        assert removed[0].member.node == b.id
        assert (b.ring.id, b.ring.nodes) == ("", [b.id])
        with pytest.raises(JoinTimeout):
            await a.ring.meet(b.id.address, timeout=2)
        await b.ring.join("test", [floors.address("a")])
        assert len(a.ring) == 2


async def test_leave_may_be_called_twice_at_once() -> None:
    async with Floors() as floors:
        a, b = await two(floors)
        async with asyncio.timeout(10):
            await asyncio.gather(a.ring.leave(), a.ring.leave())
        await eventually(lambda: len(b.ring) == 1)
        assert a.ring.id == ""
        await a.ring.join("test", [floors.address("b")])
        assert len(b.ring) == 2


async def test_a_node_may_be_closed_while_it_leaves() -> None:
    async with Floors() as floors:
        a, b = await two(floors)
        floors.world.partition("a", "b")
        leaving = asyncio.create_task(a.ring.leave())
        await asyncio.sleep(0.1)
        async with asyncio.timeout(20):
            await a.aclose()
            await leaving
        assert b.ring.has("a")


async def test_ring_changed_is_emitted_once_per_batch_and_not_for_failures() -> None:
    async with Floors() as floors:
        a, _ = await two(floors)
        moved, order = list[float](), list[str]()
        a.ring.on(RingChanged, lambda event: moved.append(event.moved))
        for kind in (MemberJoined, MemberUp, MemberDown, RingChanged):
            a.ring.on(kind, lambda event: order.append(type(event).__name__))
        floors.world.crash("b", reset=True)
        await eventually(lambda: "MemberDown" in order)
        assert moved == []
        order.clear()
        await a.ring.insert(f"x@{floors.address('x')}", f"y@{floors.address('y')}")
        await eventually(lambda: moved)
        assert order[:3] == ["MemberJoined", "MemberJoined", "RingChanged"]
        assert len(moved) == 1
        assert 0.3 < moved[0] < 0.7
        await a.ring.update("x", weight=3)
        await eventually(lambda: len(moved) == 2)


async def test_join_waits_again_after_its_timeout_and_no_other_ring_is_joined_meanwhile() -> None:
    async with Floors() as floors:
        a = await floors.node("a", ring=None)
        with pytest.raises(JoinTimeout, match="still dialling"):
            await a.ring.join("test", [floors.address("b")], timeout=1)
        with pytest.raises(AlreadyInRing):
            await a.ring.join("other")
        joining = asyncio.create_task(a.ring.join("test", [floors.address("c")], timeout=30))
        b = await floors.node("b")
        await joining
        assert b.ring.has("a")
        with pytest.raises(AlreadyInRing):
            await a.ring.join("test")


async def test_the_traceback_of_a_join_without_seeds_says_how_to_start_the_ring() -> None:
    async with Floors() as floors:
        a = await floors.node("a", ring=None)
        floors.world.crash("b", reset=True)  # its machine refuses dials
        with pytest.raises(JoinTimeout) as caught:
            await a.ring.join("test", [floors.address("b")])
        assert "alone=True" in "".join(caught.value.__notes__)


async def test_leave_during_a_join_makes_the_join_fail() -> None:
    async with Floors() as floors:
        a = await floors.node("a", ring=None)
        joining = asyncio.create_task(a.ring.join("test", [floors.address("b")], timeout=30))
        await asyncio.sleep(1)
        await a.ring.leave()
        with pytest.raises(UsageError, match="left ring"):
            await joining
        assert a.ring.id == ""


async def test_join_fails_if_the_name_has_used_the_largest_incarnation() -> None:
    async with Floors() as floors:
        b = await floors.kernel("b")
        b.links.learn_incarnation("a", (1 << 64) - 1)
        a = await floors.node("a", ring=None)
        with pytest.raises(NameConflict, match="largest possible"):
            await a.ring.join("test", [floors.address("b")])
        assert a.ring.id == ""
        await a.ring.join("another")
