"""Large messages between two kernels: limits, peers without support for pieces, and lost or invalid pieces."""

import asyncio
from typing import Any

import pytest

from clusterkit.config import Config
from clusterkit.core.kernel import inbound
from clusterkit.core.kernel.large.receiver import PIECES, UNNUMBERED
from clusterkit.core.kernel.mailbox import Mailbox, Overflow
from clusterkit.core.values.payload import encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import LinkFull, MailboxFull, MessageTooLarge, NodeDown, ProtocolError
from tests.unit.kernel.pairs import SOON, Pair, linked, open_inbox

pytestmark = pytest.mark.simulation(seed=5)
LARGE = 3 << 19


async def calls_and_casts_are_refused(pair: Pair, most: int) -> None:
    inbox, _ = open_inbox(pair.b, "srv")
    session = pair.link.session
    for send in (pair.a.call, pair.a.cast):
        with pytest.raises(
            MessageTooLarge, match=rf"^a message of 157\d+ bytes to srv on b: the maximum is {most}$"
        ) as caught:
            await send(pair.at_b("srv"), "put", (bytes(LARGE),), {}, 5.0)
        assert caught.value.executed == "no"
    assert (len(inbox), pair.link.session, pair.link.open) == (0, session, True)


@pytest.mark.parametrize("side", ["of_a", "of_b"])
@pytest.mark.parametrize(
    ("config", "most"), [(Config(message_limit=1 << 20), (1 << 20) - 128), (Config(value_limit=LARGE), LARGE)]
)
async def test_the_limit_of_either_node_counts(side: str, config: Config, most: int) -> None:
    async with linked(**{side: config}) as pair:
        await calls_and_casts_are_refused(pair, most)


async def test_peer_without_support_for_pieces_keeps_its_limit_and_its_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbound, "_KERNEL_SERVICES", ())
    async with linked() as pair:
        await calls_and_casts_are_refused(pair, (1 << 20) - 128)
        inbox, _ = open_inbox(pair.b, "files")
        calling = asyncio.create_task(pair.a.call(pair.at_b("files"), "get", (), {}, 5.0))
        await asyncio.sleep(SOON)
        request = inbox.take()
        assert request is not None
        request.result = UNTYPED.result
        pair.b.reply(request, bytes(LARGE))
        with pytest.raises(MessageTooLarge, match=r"a reply of 157\d+ bytes: the maximum is 1048448") as caught:
            await calling
        assert caught.value.executed == "maybe"


@pytest.mark.parametrize("overflow", ["reject", "block", "drop_oldest"])
async def test_large_message_waiting_for_a_mailbox_does_not_block_other_mailboxes(overflow: Overflow) -> None:
    async with linked() as pair:
        inbox = pair.b.register("srv", Mailbox(bytes=1_000, overflow=overflow))
        other, _ = open_inbox(pair.b, "other")
        await pair.cast("srv", LARGE)
        await pair.cast("srv")
        with pytest.raises(MailboxFull):
            await pair.cast("srv", LARGE)
        waiting = asyncio.create_task(pair.cast("srv", LARGE, timeout=60.0))
        await asyncio.sleep(SOON)
        await pair.cast("other", LARGE)
        assert (len(inbox), waiting.done()) == (2, False)
        inbox.take()
        await waiting
        await asyncio.sleep(SOON)
        assert (len(inbox), len(other), pair.b.counters["dead_letters"]) == (2, 1, 0)


async def test_a_sender_learns_that_its_pieces_were_dropped() -> None:
    async with linked() as pair:
        sending = asyncio.create_task(pair.cast("srv", LARGE))
        while not len(pair.b.inbound.large):
            await asyncio.sleep(0.001)
        pair.b.inbound.large.unreachable(pair.back)
        with pytest.raises(NodeDown, match="dropped the pieces"):
            await sending


async def test_a_sender_learns_of_a_refused_piece_that_has_no_reply() -> None:
    async with linked() as pair:
        large = pair.b.inbound.large
        large.asked(pair.back, 7, "begin", encode([None, 2, [[2]]]), is_wide=False)
        large.asked(pair.back, UNNUMBERED, "piece", b"abc", is_wide=False)
        assert len(large) == 0  # so the next piece that has a reply is refused
        await asyncio.sleep(SOON)
        assert pair.a.counters["late_replies"] == 1  # to the announcement


@pytest.mark.parametrize(("is_current", "replies"), [(True, 4), (False, 12)])
async def test_only_the_previous_release_replies_to_each_piece(is_current: bool, replies: int) -> None:
    async with linked() as pair:
        inbox, _ = open_inbox(pair.b, "srv")
        await asyncio.sleep(SOON)
        pair.link.is_current &= is_current
        before = pair.link.session.received
        await pair.cast("srv", LARGE)
        assert pair.link.session.received - before == replies
        await asyncio.sleep(SOON)
        assert (len(inbox), pair.a.counters["late_replies"]) == (1, 0)


async def test_a_sender_that_gives_up_withdraws_all_its_pieces() -> None:
    async with linked() as pair:
        pair.world.cut("a", "b")
        await pair.cast("srv", 900_000)  # the connection stalls, so no piece is written
        with pytest.raises(LinkFull):
            await pair.cast("srv", LARGE, timeout=SOON)
        assert pair.link.session.size < 901_000


async def test_an_envelope_without_pieces_reaches_no_actor() -> None:
    async with linked() as pair:
        inbox, _ = open_inbox(pair.b, "srv")
        pair.b.inbound.delivered(pair.back, [[14, [2, "srv", "put", b""]], [14, [1, 7, "srv", "put", 100, b""]]])
        await asyncio.sleep(SOON)
        assert (len(inbox), pair.b.dead_letters["session_ended"], pair.a.counters["late_replies"]) == (0, 1, 1)


@pytest.mark.parametrize("sizes", [[], [[]], [[0]], [[1 << 40, -(1 << 40)]], [[1]] * 3, [[1] * 1025], [1], [["1"]]])
async def test_an_invalid_announcement_breaks_the_protocol(sizes: Any) -> None:
    async with linked() as pair:
        with pytest.raises(ProtocolError, match="invalid announcement"):
            pair.b.inbound.delivered(pair.back, [[1, 7, PIECES, "begin", 100, encode(["srv", 1, sizes])]])
