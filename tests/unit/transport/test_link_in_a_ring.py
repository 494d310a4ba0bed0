"""Links within a ring: the ring decides which peers are down, and links to former members end."""

import asyncio

import pytest

from clusterkit import Config
from clusterkit.base.identity import NodeId
from clusterkit.core.wire.channel import Reason
from clusterkit.runtime import now
from tests.conftest import eventually
from tests.unit.transport.linked_transports import SOON, Stage, put

pytestmark = pytest.mark.simulation

SLOW = Config(redial_first=50.0, redial_most=100.0)


async def test_down_verdict_is_reported_once_and_can_be_withdrawn() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        link.judge("does not answer")
        link.judge("does not answer at all")
        assert (link.down, link.why) == (True, "does not answer at all")
        assert a.of("down") == [("b", "does not answer")]
        link.judge(None)
        assert not link.down
        assert not link.why


async def test_down_verdict_causes_a_reconnect() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        link.judge("does not answer")
        await eventually(lambda: len(a.of("opened")) == 2 and link.open)
        assert link.down  # until the ring says otherwise


async def test_ring_managed_link_reports_failed_dials_without_marking_the_peer_down() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        link.judge(None)
        stage.kill(b)
        await eventually(lambda: len(a.of("unreached")) > 3)
        assert not link.down
        assert a.of("down") == []
        assert set(a.of("unreached")) == {("b", b.port, ConnectionRefusedError)}


async def test_ring_managed_link_keeps_dialling_a_peer_in_another_ring() -> None:
    async with Stage() as stage:
        a = await stage.floor("a")
        b = await stage.floor("b", ring="other")
        link = a.links.link_to(b.id)
        link.judge(None)
        await eventually(lambda: len(a.of("unreached")) > 2, timeout=30)
        assert a.of("refused") == []


async def test_hurry_dials_without_waiting_for_the_backoff() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b", config=SLOW)
        stage.world.crash("b", reset=True)
        link = a.links.link_to(NodeId("b", b.network.host, b.port))
        link.judge(None)
        await eventually(lambda: a.of("unreached"), timeout=10)
        stage.world.revive("b")
        c = await stage.next(b)
        began = now()
        link.hurry()
        await eventually(lambda: link.open)
        assert now() - began < 5
        assert c.to(a).open


async def test_ring_managed_link_reports_a_goodbye_without_marking_the_peer_down() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        link.judge(None)
        await b.to(a).part(Reason.STOP, now() + 1)
        await eventually(lambda: a.of("parted"))
        assert a.of("parted") == [("b", Reason.STOP)]
        assert a.of("down") == []
        assert not link.down


# -- former members


async def test_dropped_peer_gets_the_pending_messages_and_a_goodbye() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        put(link, *range(500))
        await a.links.drop("b", now() + 5)
        assert b.got == [*range(500)]
        assert [name for name, _ in b.of("parted")] == ["a"]
        assert list(a.links) == []
        await a.links.drop("b", now() + 5)


async def test_unresponsive_dropped_peer_is_forgotten_at_the_deadline() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        stage.world.partition("a", "b")
        put(link, 1)
        dropping = asyncio.create_task(a.links.drop("b", now() + 2))
        await asyncio.sleep(SOON)
        await a.links.drop("b", now() + 2)  # it parts already
        began = now()
        await dropping
        assert now() - began < 4
        assert list(a.links) == []


async def test_released_peer_can_finish_sending_before_it_is_forgotten() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        await a.open_to(b)
        put(b.to(a), *range(500))
        releasing = asyncio.create_task(a.links.release("b", now() + 30))
        await b.to(a).part(Reason.LEAVE, now() + 5)
        async with asyncio.timeout(10):
            await releasing
        assert a.got == [*range(500)]
        assert list(a.links) == []


async def test_silent_released_peer_is_forgotten_at_the_deadline() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        await a.open_to(b)
        began = now()
        await a.links.release("b", began + 3)
        assert now() - began < 4
        assert list(a.links) == []
        await a.links.release("b", now() + 3)


async def test_released_link_is_kept_if_it_is_requested_again() -> None:
    async with Stage() as stage:
        a, b = await stage.floors("a", "b")
        link = await a.open_to(b)
        releasing = asyncio.create_task(a.links.release("b", now() + 3))
        await asyncio.sleep(SOON)
        assert a.links.link_to(b.id) is link
        await releasing
        assert list(a.links) == [link]
