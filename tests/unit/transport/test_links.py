"""All links of a node: the link table, how long disconnected sessions are kept, and shutdown."""

import asyncio
from contextlib import suppress
from itertools import cycle

import pytest

from clusterkit import Config
from clusterkit.base.identity import NodeId
from clusterkit.core.transport.base import Stream
from clusterkit.core.wire.channel import Reason
from clusterkit.core.wire.proof import Role
from clusterkit.core.wire.record import Kind
from clusterkit.errors import CrossedDials, ProtocolError, WrongNode
from clusterkit.runtime import Tasks, now
from tests.conftest import eventually
from tests.unit.transport.linked_transports import (
    LATENCY,
    SOON,
    Stage,
    broken,
    goodbye,
    is_kept,
    opened,
    put,
    read_to_end,
    stranger,
)

pytestmark = pytest.mark.simulation


# -- the table


async def test_the_greatest_incarnation_that_was_announced_or_proven_is_known() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        for incarnation in (5, 7, 6):
            a.links.learn_incarnation("x", incarnation)
        await a.open_to(b)
        assert [a.links.known_incarnation(name) for name in ("x", "b", "y")] == [7, 10, 0]
        assert b.links.known_incarnation("a") == 10


async def test_link_takes_the_latest_address_until_it_is_open() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = a.links.link_to(NodeId("b", "10.9.9.9", 1))
        assert a.links.link_to(NodeId("b", "", 0)) is link
        assert (link.peer.host, link.peer.port) == ("10.9.9.9", 1)
        assert a.links.link_to(b.id) is link
        await eventually(lambda: link.open)
        a.links.link_to(NodeId("b", "10.9.9.9", 1))
        assert link.peer == b.id
        assert [each.peer.name for each in a.links] == ["b"]


async def test_session_numbers_are_unique_and_increasing() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        numbers = [a.links.new_session().own for _ in range(5)]
        assert sorted(set(numbers)) == numbers
        assert numbers[0] > 0


async def test_unwanted_caller_is_forgotten_unless_its_session_can_be_resumed() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        await (await stage.caller(a, "x")).aclose()
        theirs = await broken(stage, a, "y")
        assert [each.peer.name for each in a.links] == ["y"]
        again = await stage.caller(a, "y")
        again.resume(peer=theirs.own)
        await asyncio.sleep(SOON)
        assert a.to("y").open
        again.send(goodbye(Reason.STOP))
        await asyncio.sleep(SOON)
        assert list(a.links) == []


async def test_a_peer_that_is_wanted_is_kept_though_its_session_ended() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        link = a.links.link_to(NodeId("x", "10.9.9.9", 1))
        await (await stage.caller(a, "x")).aclose()
        await asyncio.sleep(SOON)
        assert list(a.links) == [link]


async def test_unwanted_seed_link_is_forgotten_after_a_goodbye() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.links.dial_seed(b.network.host, b.port)
        await eventually(lambda: link.open)
        assert link.peer == b.id
        await b.links.part_all(Reason.LEAVE, now())
        await asyncio.sleep(SOON)
        assert list(a.links) == list(b.links) == []


# -- sessions that wait for their peers


async def test_session_is_kept_if_the_peer_may_have_received_its_resume() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.links.dial_seed(b.network.host, b.port)
        session = link.session
        await asyncio.sleep(1.5 * LATENCY)  # b has opened, and its answer is on the way
        assert b.of("opened")
        stage.world.reset("a", "b")
        await asyncio.sleep(SOON)
        assert (a.links.get("b"), link.open, link.session is session) == (link, False, True)
        await b.open_to(a)
        assert link.session is session


async def test_session_limit_applies_after_failed_replacement_connections() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(session_limit=2, link_limit=5))
        for number in range(8):
            first = await stage.caller(a, f"x{number}")
            await first.resumed(own=5)
            second = await stage.caller(a, f"x{number}")
            second.resume(own=4)  # a session that has ended
            await second.listen()
            assert second.ended
        assert sorted(link.peer.name for link in a.links) == ["x6", "x7"]


async def test_session_limit_evicts_the_oldest_client_before_any_node() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(session_limit=3))
        node = await broken(stage, a, "n")
        clients = [await broken(stage, a, f"c{number}", role=Role.CLIENT) for number in range(2)]
        assert a.links.counters["sessions_evicted"] == 0
        await broken(stage, a, "m")
        assert a.links.counters["sessions_evicted"] == 1
        assert sorted(each.peer.name for each in a.links) == ["c1", "m", "n"]
        await broken(stage, a, "o")
        assert sorted(each.peer.name for each in a.links) == ["m", "n", "o"]
        assert await is_kept(stage, a, "n", node)
        assert not await is_kept(stage, a, "c1", clients[1], role=Role.CLIENT)


async def test_session_limit_evicts_the_longest_disconnected_node() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(session_limit=2))
        for name in "lmno":
            await broken(stage, a, name)
        assert sorted(each.peer.name for each in a.links) == ["n", "o"]
        assert a.links.counters["sessions_evicted"] == 2


async def test_resumed_or_forgotten_session_does_not_count_against_the_limit() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(session_limit=2))
        first = await broken(stage, a, "l")
        await broken(stage, a, "m")
        assert await is_kept(stage, a, "l", first)
        await broken(stage, a, "n")
        assert a.links.counters["sessions_evicted"] == 0
        await a.links.forget("m", "removed")
        await broken(stage, a, "o")
        assert a.links.counters["sessions_evicted"] == 0


# -- clients


async def test_client_session_is_kept_for_client_linger_seconds() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(client_linger=10.0))
        theirs = await broken(stage, a, "cli", role=Role.CLIENT)
        for _ in range(3):  # the breaks add up to more than client_linger
            await asyncio.sleep(7)
            caller = await stage.caller(a, "cli", role=Role.CLIENT)
            assert (await caller.resumed(peer=theirs.own)).own == theirs.own
            await caller.aclose()
        await asyncio.sleep(9.9)
        assert len(list(a.links)) == 1
        await asyncio.sleep(0.2)
        assert list(a.links) == []


async def test_connected_client_is_never_forgotten() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(client_linger=10.0))
        theirs = await broken(stage, a, "cli", role=Role.CLIENT)
        caller = await stage.caller(a, "cli", role=Role.CLIENT)
        await caller.resumed(peer=theirs.own)
        await asyncio.sleep(100)
        [link] = a.links
        assert link.open


async def test_client_that_reconnects_as_its_linger_expires_is_kept() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        await opened(stage, a, "cli", role=Role.CLIENT)
        a.links._client_gone(("cli", 10))
        await asyncio.sleep(SOON)
        [link] = a.links
        assert link.open


async def test_a_client_whose_session_ended_is_forgotten_at_once() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        await (await stage.caller(a, "cli", role=Role.CLIENT)).aclose()
        caller = await stage.caller(a, "cli", role=Role.CLIENT)
        await caller.resumed()
        caller.send(goodbye(Reason.STOP))
        await asyncio.sleep(SOON)
        assert list(a.links) == []


async def test_clients_and_a_node_with_the_same_name_get_separate_sessions() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        answers = [
            await opened(stage, a, "x", incarnation=99, role=Role.CLIENT),
            await opened(stage, a, "x", incarnation=10, role=Role.CLIENT),
            await opened(stage, a, "x", incarnation=10),
        ]
        assert len({answer.own for answer in answers}) == 3
        assert all(link.open for link in a.links)
        assert a.links.known_incarnation("x") == 10


# -- dialling


async def test_unanswered_dial_times_out() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(connect_timeout=2.0))
        with pytest.raises(TimeoutError, match="no answer within 2 s"):
            async with asyncio.timeout(3):
                await a.links.dial("10.9.9.9", 1, None)


async def test_handshake_with_a_silent_listener_times_out() -> None:
    async with Stage() as stage:
        a = await stage.floor("a", config=Config(handshake_timeout=6.0))
        silent = stage.world.network("silent")
        taken: list[Stream] = []
        listener = await silent.listen(silent.host, 0, taken.append)
        with pytest.raises(ProtocolError, match="took too long"):
            async with asyncio.timeout(7):
                await a.links.dial(silent.host, listener.port, None)
        taken[0].abort()
        await listener.aclose()


async def test_a_dial_that_is_cancelled_leaves_no_connection() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        for turns in range(7):
            dialling = asyncio.create_task(a.links.dial(b.network.host, b.port, "b"))
            await asyncio.sleep((turns + 0.5) * LATENCY)
            if not dialling.done():
                dialling.cancel()
                await asyncio.wait([dialling])
            else:
                (await dialling)[0].abort()
        await asyncio.sleep(SOON)
        assert len(b.links.acceptor.unproven) == 0
        assert list(b.links) == []


async def test_dial_seed_checks_the_peer_name_only_if_given() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        with pytest.raises(WrongNode):
            await a.links.dial_seed(b.network.host, b.port, "c")
        link = await a.links.dial_seed(b.network.host, b.port)
        assert (link.peer, a.links.get("b")) == (b.id, link)


# -- the end


async def test_closing_node_says_goodbye_to_all_peers_and_stops_listening() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        await b.open_to(a)
        client = await stage.caller(a, "cli", role=Role.CLIENT)
        await client.resumed()
        lingering = await broken(stage, a, "gone", role=Role.CLIENT)
        assert lingering.own
        idle = await stranger(stage, a)
        await a.links.aclose(Reason.LEAVE, now() + 5)
        await client.listen()
        assert (Kind.GOODBYE, bytes([Reason.LEAVE])) in client.parts
        assert b.of("parted") == [("a", Reason.LEAVE)]
        assert await read_to_end(idle, 0.1) == b""
        with pytest.raises(ConnectionRefusedError):
            await stranger(stage, a)
        assert list(a.links) == []


async def test_accepted_messages_are_delivered_before_the_goodbye() -> None:
    async with Stage() as stage:
        a, b, c = await stage.floors("a", "b", "c")
        for peer in (b, c):
            put(await a.open_to(peer), *range(500))
        await a.links.aclose(Reason.STOP, now() + 5)
        assert b.got == c.got == [*range(500)]


@pytest.mark.parametrize("reset", [False, True])
async def test_no_goodbye_is_sent_until_all_peers_have_their_messages(reset: bool) -> None:
    async with Stage() as stage:
        a, b, c = await stage.floors("a", "b", "c")
        await a.open_to(b)
        put(await a.open_to(c), "held up")
        stage.world.partition("a", "c", reset=reset)
        parting = asyncio.create_task(a.links.part_all(Reason.LEAVE, now() + 5))
        await asyncio.sleep(2)
        assert b.of("parted") == []
        stage.world.heal()
        await parting
        assert b.of("parted") == c.of("parted") == [("a", Reason.LEAVE)]
        assert c.got == ["held up"]


async def test_peer_that_connects_during_parting_also_gets_a_goodbye() -> None:
    async with Stage() as stage:
        a, b, c = await stage.floors("a", "b", "c")
        put(await a.open_to(b), "held up")
        stage.world.partition("a", "b")
        parting = asyncio.create_task(a.links.part_all(Reason.LEAVE, now() + 2))
        await asyncio.sleep(1)
        await c.open_to(a)
        await parting
        assert c.of("parted") == [("a", Reason.LEAVE)]
        assert list(a.links) == []


@pytest.mark.parametrize("is_dialling", [True, False])
async def test_a_new_incarnation_begins_although_connections_keep_opening(is_dialling):
    async def dial(dialler, listener):
        with suppress(CrossedDials):
            await dialler.links.dial_seed(listener.network.host, listener.port)

    async def keep_dialling():
        for other in cycle(others):
            dials.spawn(dial(a, other) if is_dialling else dial(other, a), "dial")
            await asyncio.sleep(LATENCY / 2)

    async with Stage() as stage:
        a, *others = await stage.floors(*"abcdefghijklmnopq")
        dials = Tasks("dials")
        dials.spawn(keep_dialling(), "keep dialling")
        await eventually(lambda: any(link.open for link in a.links))
        async with asyncio.timeout(1):
            await a.links.renew(a.incarnation + 1, now() + SOON)
        await asyncio.sleep(SOON)
        await dials.aclose()
        assert {(other.to(a).open, other.to(a).peer.incarnation) for other in others} == {(True, a.incarnation + 1)}


@pytest.mark.parametrize("is_dialling", [True, False])
@pytest.mark.parametrize("steps", range(1, 7))
async def test_a_handshake_of_the_former_incarnation_opens_no_link(is_dialling, steps):
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        dialler, listener = (a, b) if is_dialling else (b, a)
        dial = asyncio.create_task(dialler.links.dial_seed(listener.network.host, listener.port))
        await asyncio.sleep((steps + 0.5) * LATENCY)
        await a.links.renew(a.incarnation + 1, now() + 2)
        await asyncio.gather(dial, return_exceptions=True)
        await asyncio.sleep(SOON)
        assert not [link for link in b.links if link.open and link.peer.incarnation == a.incarnation]


async def test_a_caller_gets_no_link_until_the_new_incarnation_has_begun():
    async with Stage() as stage:
        a, b, c = await stage.floors("a", "b", "c")
        put(await a.open_to(b), "held up")
        stage.world.partition("a", "b")
        renewing = asyncio.create_task(a.links.renew(a.incarnation + 1, now() + 2))
        link = c.links.link_to(a.id)
        await asyncio.sleep(1)
        assert (renewing.done(), c.of("opened")) == (False, [])
        await renewing
        await eventually(lambda: link.open)
        assert link.peer.incarnation == a.incarnation + 1


async def test_stats_report_the_connection_counters() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        await a.open_to(b)
        stats = b.links.stats()
        assert (stats["accepted"], stats["refused"], stats["accept_pauses"]) == (1, 0, 0)
