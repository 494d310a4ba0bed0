"""Handling of received messages: cancelled calls, refusals, and batches that violate the protocol."""

import asyncio
import sys
from typing import Any

import pytest

from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import encode
from clusterkit.core.wire.messages import Op
from clusterkit.errors import ProtocolError
from tests.unit.kernel.pairs import Ears, linked, open_inbox

pytestmark = pytest.mark.simulation(seed=14)
NO_ARGS = encode([])


class Hearing(Ears):
    """Also records the cancellations of requests that it has taken."""

    def __init__(self) -> None:
        super().__init__()
        self.given_up: list[int] = []

    def give_up(self, link: Link | None, number: int, call: Call | None) -> None:
        self.given_up.append(number)


def call_of(number: int, to: str = "srv") -> list[Any]:
    return [int(Op.CALL), number, to, "get", 60_000, NO_ARGS]


def cancel_of(number: int, to: str = "srv") -> list[Any]:
    return [int(Op.CANCEL), number, to]


def server(kernel: Kernel) -> tuple[Inbox, Hearing]:
    inbox, _ = open_inbox(kernel, "srv")
    inbox.holder = hearing = Hearing()
    return inbox, hearing


def numbers(inbox: Inbox) -> list[int]:
    """Empty the inbox and return the numbers of its calls."""
    return [request.number for request in iter(inbox.take, None)]


def another_link(kernel: Kernel) -> Link:
    """Return a link from the kernel to a third, unreachable node."""
    return kernel.links.link_to(kernel.id.__class__("c", "10.9.9.9", 1, 3))


async def test_cancelled_calls_are_removed_from_the_mailbox_and_others_stay() -> None:
    async with linked() as pair:
        inbox, hearing = server(pair.b)
        deliver = pair.b.inbound.delivered
        deliver(pair.back, [call_of(number) for number in range(1, 6)])
        deliver(pair.back, [cancel_of(2), call_of(6), cancel_of(4), cancel_of(6)])
        assert numbers(inbox) == [1, 3, 5]
        assert hearing.given_up == []
        assert pair.b.counters["cancelled"] == 3


async def test_cancellation_of_a_taken_request_is_passed_to_the_process() -> None:
    async with linked() as pair:
        inbox, hearing = server(pair.b)
        deliver = pair.b.inbound.delivered
        deliver(pair.back, [call_of(1), call_of(2)])
        request = inbox.take()
        assert request is not None
        request.holder = hearing
        deliver(pair.back, [cancel_of(1), cancel_of(9)])
        assert sorted(hearing.given_up) == [1, 9]
        assert numbers(inbox) == [2]


async def test_call_numbers_are_scoped_to_their_link() -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)
        other = another_link(pair.b)
        pair.b.inbound.delivered(other, [call_of(1)])
        pair.b.inbound.delivered(pair.back, [call_of(2), cancel_of(1)])
        assert numbers(inbox) == [1, 2]
        await pair.b.links.forget("c", "a test")


async def test_cancellation_in_an_invalid_batch_does_not_affect_other_links() -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)
        other = another_link(pair.b)
        pair.b.inbound.delivered(other, [call_of(1)])
        with pytest.raises(ProtocolError):
            pair.b.inbound.delivered(pair.back, [cancel_of(1), ["no message"]])
        pair.b.inbound.delivered(other, [call_of(2)])
        pair.b.inbound.delivered(other, [cancel_of(2)])
        assert numbers(inbox) == [1]
        await pair.b.links.forget("c", "a test")


async def test_cancellation_of_an_unknown_call_is_ignored() -> None:
    async with linked() as pair:
        pair.b.inbound.delivered(pair.back, [cancel_of(1, "nobody")])
        inbox, _ = open_inbox(pair.b, "unread")
        inbox.holder = None
        pair.b.inbound.delivered(pair.back, [cancel_of(1, "unread")])
        assert pair.b.counters["cancelled"] == 0


@pytest.mark.parametrize(
    "message",
    [
        [int(Op.CALL), 1, "srv", "get", 60_000, NO_ARGS, None],
        [int(Op.CALL), 1, "srv", "get", 60_000, NO_ARGS, None, [1]],
        [int(Op.CALL), 1, "srv", "get", 60_000, NO_ARGS, None, "chain"],
        [int(Op.CALL), True, "srv", "get", 60_000, NO_ARGS],
        [int(Op.CAST), "srv", "get", NO_ARGS, None],
        [int(Op.CAST), None, "get", NO_ARGS],
        [int(Op.INFO), "srv"],
        [int(Op.REPLY), "1", b""],
        [int(Op.CANCEL), 1],
        [int(Op.LINKED), 1, None],
        [99],
        [],
        None,
    ],
)
async def test_malformed_message_is_a_protocol_error_and_is_not_delivered(message: Any) -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)
        with pytest.raises(ProtocolError):
            pair.b.inbound.delivered(pair.back, [message])
        assert numbers(inbox) == []


async def test_call_chain_is_passed_to_the_request() -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)
        pair.b.inbound.delivered(pair.back, [[*call_of(1), None, ["a/1:1/x", "c/2:5/y"]]])
        request = inbox.take()
        assert request is not None
        assert request.chain == ("a/1:1/x", "c/2:5/y")


async def test_call_that_would_deadlock_is_refused() -> None:
    async with linked() as pair:
        inbox, hearing = server(pair.b)
        hearing.turn = "b/3:7/srv"
        pair.b.inbound.delivered(pair.back, [[*call_of(1), None, ["b/3:7/srv", "a/1:1/x"]]])
        await asyncio.sleep(0.04)  # a round trip, in which node a is asked how its handler waits
        assert numbers(inbox) == []
        assert pair.b.counters["cycles"] == 1
        inbox.concurrent = frozenset({"get"})
        pair.b.inbound.delivered(pair.back, [[*call_of(2), None, ["b/3:7/srv", "a/1:1/x"]]])
        assert numbers(inbox) == [2], "but for a handler that runs beside others"


async def test_remote_call_carries_its_deadline_and_peer() -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)
        pair.b.inbound.delivered(pair.back, [call_of(1)])
        request = inbox.take()
        assert request is not None
        assert request.deadline == pytest.approx(pair.b.loop.time() + 60, abs=1)
        assert (request.peer.name, request.expects_reply) == ("a", True)


async def test_a_function_handles_calls_to_a_name_without_an_actor() -> None:
    async with linked() as pair:
        handled: list[tuple[str, int]] = []
        pair.b.inbound.handlers["topics"] = lambda request, _: handled.append((request.handler, request.number))
        pair.b.inbound.delivered(pair.back, [call_of(1, "topics"), call_of(2, "other"), call_of(3, "topics")])
        assert handled == [("get", 1), ("get", 3)]
        pair.b.links.leaving = True
        pair.b.inbound.delivered(pair.back, [call_of(4, "topics")])
        assert len(handled) == 2


async def test_a_reader_does_not_see_the_error_of_a_later_message() -> None:
    async with linked() as pair:
        inbox, _ = server(pair.b)

        async def read() -> BaseException | None:
            await inbox.arrival
            return sys.exception()

        reader = asyncio.create_task(read())
        await asyncio.sleep(0)
        with pytest.raises(ProtocolError):
            pair.b.inbound.delivered(pair.back, [call_of(1), [int(Op.CALL)]])
        assert await reader is None
