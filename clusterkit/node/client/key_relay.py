"""The messages that a member is sending to actors by key for its clients, and their recall when a client moves.

A cast to a key waits on the member until an actor has handled it, and follows that actor to other members. It could
therefore arrive long after its client has sent later casts through another member. So the client takes back the casts
that no handler can have begun, and sends them again. Its requests that still wait behind those casts are refused, or
they would overtake them.

A recall has two steps, and `clusterkit.node.client.handover` calls both:

1. `KeyRelay.recall` refuses the client's requests, and withdraws the casts that wait on this member.
2. `KeyRelay.recall_rest` deals with the casts that were in flight to other members during the first step.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from clusterkit.core.kernel.losses import UNCONFIRMED
from clusterkit.core.transport.link import Link
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.node.client.protocol import MOVED, PING
from clusterkit.node.client.serving import ServingNode
from clusterkit.services.keyed.relayed import Relayed, RelayedCast

T = TypeVar("T")
Names = Container[str]
"""The names under which one client has connected to this member."""


class KeyRelay:
    """The open messages to keys of all clients of one member. A cast can outlive its client's connection."""

    def __init__(self, node: ServingNode) -> None:
        self._node = node
        self._open: dict[Relayed, None] = {}  # in the order of their arrival
        self._moved: set[Link] = set()  # the open connections of clients that have begun a recall

    def is_idle(self) -> bool:
        """Return whether no relayed message is in progress, and no client is recalling messages."""
        return not (self._open or self._moved)

    def forget(self, link: Link) -> None:
        """Forget a client's connection that has closed. The casts that came through it are still delivered."""
        self._moved.discard(link)

    # -- sending

    async def send(self, link: Link, send: Callable[[Relayed], Awaitable[T]], cast: Sequence[Any] = ()) -> T:
        """Run ``send`` for a request of the client on ``link``, and return the result.

        For a cast, ``cast`` has the fields of a `RelayedCast`. Raises `NodeDown` with the reason `MOVED` if the client
        recalls the request.
        """
        task = asyncio.current_task(self._node.kernel.loop)
        assert task is not None
        relayed = Relayed(link.peer.name, task)
        self._open[relayed] = None
        try:
            if link not in self._moved:
                return await send(relayed)
        except asyncio.CancelledError:
            if not relayed.is_withdrawn or task.uncancel():  # something other than a recall has cancelled the task
                raise
        finally:
            if relayed.task is task:
                del self._open[relayed]
            else:  # ``send`` has handed the cast to a background task
                relayed.continue_as(RelayedCast(*cast), on_end=self._open.pop)
        raise NodeDown(f"this client has left {self._node.kernel.id.name}", reason=MOVED)

    # -- recalling

    async def recall(self, names: Names) -> list[RelayedCast]:
        """Stop accepting messages from the client with these ``names``, and withdraw its waiting messages.

        Return the casts among the withdrawn messages.
        """
        self._refuse_requests(names)
        await asyncio.sleep(0)  # the task of a new cast must have begun, or it would keep its place in the key's queue
        return self._withdraw_waiting(names)

    async def recall_rest(self, names: Names) -> list[RelayedCast]:
        """Withdraw and return the casts that were in flight during `recall`, and have been refused since.

        The client asks for this last, when it has carried this member's unconfirmed messages to the members that they
        are for, as far as it could. Casts that are still in flight then stay with this member.
        """
        await self._wait_for_answers(names)
        casts = self._withdraw_waiting(names)
        self._prevent_late_handling(names)
        return casts

    def _messages_of(self, names: Names) -> list[Relayed]:
        return [relayed for relayed in self._open if relayed.client in names]

    def _casts_of(self, names: Names) -> list[Relayed]:
        return [relayed for relayed in self._messages_of(names) if relayed.cast]

    def _refuse_requests(self, names: Names) -> None:
        """Make `send` raise for the client's later requests, and for those open requests that can be withdrawn."""
        self._moved.update(link for link in self._node.kernel.links if link.open and link.peer.name in names)
        for relayed in self._messages_of(names):
            if relayed.cast is None:
                relayed.withdraw()

    def _withdraw_waiting(self, names: Names) -> list[RelayedCast]:
        """Withdraw each message for which no handler can have begun, and return the casts among them."""
        withdrawn = [relayed for relayed in self._messages_of(names) if relayed.withdraw()]
        return [relayed.cast for relayed in withdrawn if relayed.cast]

    async def _wait_for_answers(self, names: Names) -> None:
        """Wait briefly for the casts whose receivers are connected, and may thus still handle or refuse them."""
        if tasks := [relayed.task for relayed in self._casts_of(names) if relayed.is_connected]:
            await asyncio.wait(tasks, timeout=PING)

    def _prevent_late_handling(self, names: Names) -> None:
        """Keep the casts that are in flight to another member from being handled after the client's later messages."""
        kernel, has_quorum = self._node.kernel, self._node.ring.quorum()
        unconfirmed = {cast for link in kernel.links for cast in link.detour.casts()}
        for relayed in self._casts_of(names):
            if (link := relayed.awaited_link) is None:
                continue
            if link.is_silent:
                # A receiver that has got the cast handles it before the client's later messages, or has refused it.
                # This member would learn of a refusal only when the split heals, which is too late for another attempt.
                relayed.make_final_if_confirmed(unconfirmed)
            elif not has_quorum:
                # The receiver is cut off together with this member, so its actor may start only when the split heals.
                relayed.give_up(f"{link.peer.name} was cut off when the client moved", kernel.counters)

    # -- if the client disconnects during its recall

    async def send_again(self, cast: RelayedCast, *, is_in_doubt: bool) -> None:
        """Send a recalled cast from this member after all.

        With ``is_in_doubt``, the client may have sent the cast already, so it is reported as possibly lost instead. So
        is a cast that cannot be sent.
        """
        if not is_in_doubt:
            with suppress(ClusterError):
                casts = self._node.actors.routes_to(cast.class_name).casts
                timeout = self._node.kernel.config.call_timeout
                await casts.cast(cast.key, cast.handler, cast.args, cast.kwargs, timeout, UNTYPED, cast.headers)
                return
        self._report_possible_loss(cast)

    def _report_possible_loss(self, cast: RelayedCast) -> None:
        kernel, target = self._node.kernel, f"{cast.class_name}.{cast.handler}"
        why = "its client has disconnected during a fail-over"
        kernel.dead(kernel.id, target, why, "maybe", "session_ended")
        kernel.losses.add(kernel.id.name, target, UNCONFIRMED, why)
