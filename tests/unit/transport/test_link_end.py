"""A parting link says goodbye once its peer has received everything. A forgotten link ends at once."""

import asyncio
import logging

import pytest

from clusterkit import Config
from clusterkit.base.identity import NodeId
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.senders import Room
from clusterkit.core.wire.channel import Reason
from clusterkit.core.wire.outgoing import Lane
from clusterkit.core.wire.proof import Role
from clusterkit.runtime import now
from tests.conftest import eventually
from tests.unit.transport.linked_transports import LATENCY, SOON, Floor, Stage, out, put

pytestmark = pytest.mark.simulation

FEW = Config(outbox_messages=4)


# -- the end


async def test_a_link_that_parts_flushes_waits_and_says_goodbye() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        put(link, *range(1_000))
        await link.part(Reason.LEAVE, now() + 5)
        assert b.got == [*range(1_000)]
        assert b.of("parted") == [("a", Reason.LEAVE)]
        assert a.of("session ended") == []
        assert [lost for *_, lost in a.of("closed")] == [0]


async def test_parting_link_releases_blocked_senders_and_ends_at_its_deadline() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b", config=FEW)
        link = await a.open_to(b)
        stage.world.partition("a", "b")
        put(link, 1, 2, 3, 4)
        waiting = asyncio.create_task(link.send_when_room(out(5), now() + 60))
        await asyncio.sleep(0)
        parting = asyncio.create_task(link.part(Reason.STOP, now() + 5))
        await asyncio.sleep(0)
        assert link.parting
        assert await waiting is Room.CHANGED
        began = now()
        await parting
        assert 4.9 < now() - began < 6.1
        assert a.of("session ended") == [([1, 2, 3, 4], [])]
        assert a.of("closed") == [("b", "stopped", 4)]


async def test_parting_link_reconnects_to_deliver_the_remaining_messages() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        put(link, *range(100))
        parting = asyncio.create_task(link.part(Reason.STOP, now() + 5))
        await asyncio.sleep(0.5 * LATENCY)
        stage.world.reset("a", "b")
        await parting
        assert b.got == [*range(100)]
        assert b.of("parted") == [("a", Reason.STOP)]
        assert now() < 1


async def test_a_reply_that_follows_the_last_acknowledgement_does_not_delay_the_goodbye() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        put(link, "first")
        parting = asyncio.create_task(link.part(Reason.LEAVE, now() + 60))
        await asyncio.sleep(0.5 * LATENCY)
        link.connection._settling.add_done_callback(lambda _: link.send_always(out("reply", Lane.REPLY)))
        await parting
        assert (b.got, b.of("parted")) == (["first", "reply"], [("a", Reason.LEAVE)])
        assert now() < 1


async def test_a_goodbye_is_written_before_another_request_can_arrive() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        connection = (await a.open_to(b)).connection
        await asyncio.sleep(SOON)
        connection.busy = True  # an ordinary write would wait for the end of the loop's iteration
        parting = asyncio.create_task(connection.part(Reason.STOP))
        await asyncio.sleep(0)
        assert not connection.channel.wants_write
        await parting


async def test_lost_goodbye_is_resent() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        await asyncio.sleep(SOON)
        parting = asyncio.create_task(link.part(Reason.LEAVE, now() + 5))
        await asyncio.sleep(0.5 * LATENCY)
        stage.world.reset("a", "b")
        await parting
        assert b.of("parted") == [("a", Reason.LEAVE)]
        assert now() < 1


async def test_a_link_that_parts_does_not_wait_for_a_peer_that_is_down() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        stage.kill(b)
        await eventually(lambda: link.down)
        put(link, "queued")
        began = now()
        await link.part(Reason.STOP, now() + 60)
        assert now() - began < 0.1
        assert a.of("session ended") == [([], ["queued"])]


async def down_and_opening(stage: Stage, link: Link, b: Floor) -> Floor:
    """Bring a link to where its peer is marked down, and its next incarnation has proven itself."""
    stage.kill(b)
    await eventually(lambda: link.down)
    put(link, "queued", by_name=True)
    again = await stage.next(b)
    async with asyncio.timeout(10):
        while not link._opening:
            await asyncio.sleep(LATENCY / 4)
    assert (link.down, link.open) == (True, False)
    return again


async def test_a_link_that_parts_waits_for_a_connection_that_is_opening() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        again = await down_and_opening(stage, link, b)
        await link.part(Reason.STOP, now() + 5)
        assert again.got == ["queued"]
        assert again.of("parted") == [("a", Reason.STOP)]


async def test_parting_link_stops_waiting_when_the_opening_connection_times_out() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(handshake_timeout=6.0))
        b = await stage.floor("b")
        link = await a.open_to(b)
        await down_and_opening(stage, link, b)
        stage.world.partition("a", "b")
        began = now()
        await link.part(Reason.STOP, now() + 60)
        assert 5.9 < now() - began < 6.1
        assert a.of("session ended")[-1] == ([], ["queued"])


async def test_parting_link_gives_up_when_its_peer_is_marked_down() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        put(link, "written")
        stage.world.partition("a", "b", reset=True)
        await eventually(lambda: not link.open)
        began = now()
        await link.part(Reason.STOP, now() + 60)
        assert 2.5 < now() - began < 3.5


async def test_forgotten_link_ends_its_session_and_is_not_redialled() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b", config=FEW)
        link = await a.open_to(b)
        stage.world.partition("a", "b")
        put(link, 1, 2, 3, 4)
        await asyncio.sleep(0)
        waiting = asyncio.create_task(link.send_when_room(out(5), now() + 60))
        await asyncio.sleep(0)
        await a.links.forget("b", "removed")
        assert await waiting is Room.CHANGED
        assert (link.parting, link.connection, a.links.get("b")) == (True, None, None)
        assert a.of("session ended") == [([1, 2, 3, 4], [])]
        assert a.of("closed") == [("b", "removed", 4)]
        stage.world.heal()
        accepted = b.links.counters["accepted"]
        await asyncio.sleep(20)
        assert b.links.counters["accepted"] == accepted


async def test_link_forgotten_while_dialling_never_opens() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = a.links.link_to(NodeId("b", "10.9.9.9", 1))
        await asyncio.sleep(1)
        await a.links.forget("b", "removed")
        await asyncio.sleep(20)
        assert (a.of("down"), a.of("closed"), link.open) == ([], [], False)
        await a.links.dial_seed(b.network.host, b.port)
        await a.links.forget("b", "removed")
        await asyncio.sleep(1)
        assert b.of("opened") == []


async def test_forgetting_a_parting_link_completes_the_part() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        stage.world.partition("a", "b", reset=True)
        await eventually(lambda: not link.open)
        put(link, "queued")
        parting = asyncio.create_task(link.part(Reason.STOP, now() + 60))
        await asyncio.sleep(0.1)
        assert not parting.done()
        await a.links.forget("b", "removed")
        await asyncio.wait([parting], timeout=0.1)
        assert parting.done()


async def test_control_messages_are_not_counted_as_lost() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        stage.world.partition("a", "b")
        put(link, "of the ring", lane=Lane.CONTROL)
        put(link, "a reply", lane=Lane.REPLY)
        await asyncio.sleep(0)
        await a.links.forget("b", "removed")
        assert a.of("closed") == [("b", "removed", 1)]


async def test_moved_accepts_only_an_address_of_the_same_incarnation() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        link.moved(NodeId("b", "10.8.8.8", 8, 9))
        link.moved(NodeId("c", "10.8.8.8", 8, 10))
        assert link.peer == b.id
        link.moved(NodeId("b", "10.8.8.8", 8, 10))
        assert link.peer == NodeId("b", "10.8.8.8", 8, 10)


async def test_lost_client_is_not_logged_as_a_down_node(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with Stage() as stage:
        a = await stage.floor("a")
        caller = await stage.caller(a, "cli", role=Role.CLIENT)
        await caller.resumed()
        caller.stream.abort()
        await eventually(lambda: a.of("down"))
    assert "is down" not in caplog.text
