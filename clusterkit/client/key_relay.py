"""The messages that a member is sending to actors by key for its clients, and their recall when a client moves.

A cast to a key waits on the member until an actor has handled it, and follows that actor to other members. It could
therefore arrive long after its client has sent later casts through another member. So the client takes back the casts
that no handler can have begun, and sends them again. Its requests that still wait behind those casts are refused, or
they would overtake them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from typing import Any, TypeVar

from clusterkit.client.protocol import MOVED, PING
from clusterkit.client.serving import ServingNode
from clusterkit.errors import CallError, ClusterError, NodeDown
from clusterkit.introspection.loops import task_of
from clusterkit.kernel.losses import UNCONFIRMED
from clusterkit.keyed.relayed import Relayed
from clusterkit.transport.link import Link
from clusterkit.values.signatures import UNTYPED

T = TypeVar("T")


class KeyRelay:
    """The open messages to keys of all clients of one member. A cast can outlive its client's connection."""

    def __init__(self, node: ServingNode) -> None:
        self._node = node
        self._open: dict[Relayed, None] = {}  # in the order of their arrival
        self.moved: set[Link] = set()  # the open connections of clients that have begun a recall

    def is_idle(self) -> bool:
        """Return whether no relayed message is in progress, and no client is recalling messages."""
        return not (self._open or self.moved)

    async def send(self, link: Link, send: Callable[[Relayed], Awaitable[T]], cast: list[Any] | None = None) -> T:
        """Run ``send`` for a request of the client on ``link``, and return the result.

        Raises `NodeDown` with the reason `MOVED` if the client recalls the request.
        """
        task = task_of(self._node.kernel.loop)
        assert task is not None
        relayed = Relayed(link.peer.name, task)
        self._open[relayed] = None
        try:
            if link not in self.moved:
                return await send(relayed)
        except asyncio.CancelledError:
            if not relayed.is_withdrawn or task.uncancel():
                raise
        finally:
            if relayed.task is task:
                del self._open[relayed]
            else:
                relayed.cast = cast
                relayed.task.add_done_callback(lambda _: self._open.pop(relayed))
        raise NodeDown(f"this client has left {self._node.kernel.id.name}", reason=MOVED)

    def _of(self, names: Container[str]) -> list[Relayed]:
        return [relayed for relayed in self._open if relayed.client in names]

    def _withdraw(self, names: Container[str]) -> list[Any]:
        return [relayed.cast for relayed in self._of(names) if relayed.withdraw() and relayed.cast]

    async def recall(self, names: Container[str]) -> list[Any]:
        """Stop accepting messages from the client with these ``names``, and withdraw its waiting messages.

        Return the casts among the withdrawn messages.
        """
        self.moved.update(link for link in self._node.kernel.links if link.open and link.peer.name in names)
        for relayed in self._of(names):
            if relayed.cast is None:
                relayed.withdraw()
        await asyncio.sleep(0)  # the task of a new cast must have begun, or it would keep its place in the key's queue
        return self._withdraw(names)

    async def recall_rest(self, names: Container[str]) -> list[Any]:
        """Withdraw and return the casts that were in flight during `recall` and can be withdrawn now.

        The casts that are still in flight are kept from being handled after the client's later messages. The client
        requests this step after it has carried the parcels for all other receivers.
        """
        calls = {relayed.task: relayed.call for relayed in self._of(names) if relayed.cast and relayed.call}
        if answerable := [task for task, call in calls.items() if call.link is not None and call.link.open]:
            await asyncio.wait(answerable, timeout=PING)
        casts = self._withdraw(names)

        # The others are in flight to another member, and must not be handled after the client's later messages.
        kernel, has_quorum = self._node.kernel, self._node.ring.quorum()
        unconfirmed = {cast for link in kernel.links for cast in link.detour.casts()}
        for relayed in self._of(names):
            call = relayed.call
            if not relayed.cast or call is None or call.is_done or call.link is None:
                continue
            if call.link.is_silent:
                # A member that has the cast handles it first. But it may have refused it instead, which this member
                # learns only when the split heals.
                relayed.is_final = call not in unconfirmed
            elif not has_quorum:
                # That member is cut off too, so its actor may start only when the split heals.
                call.fail(CallError(f"{call.link.peer.name} was cut off when the client moved", executed="maybe"))
                call.give_up(kernel.counters)
        return casts

    async def send_again(self, cast: list[Any], *, is_in_doubt: bool) -> None:
        """Send a recalled cast from this member after all.

        With ``is_in_doubt``, the client may have sent the cast already, so it is reported as possibly lost instead.
        """
        cls, key, handler, args, kwargs, headers = cast
        kernel, why = self._node.kernel, "its client has disconnected during a fail-over"
        if not is_in_doubt:
            with suppress(ClusterError):
                casts = self._node.actors.routes_to(cls).casts
                return await casts.cast(key, handler, args, kwargs, kernel.config.call_timeout, UNTYPED, headers)
        kernel.dead(kernel.id, f"{cls}.{handler}", why, "maybe", "session_ended")
        kernel.losses.add(kernel.id.name, f"{cls}.{handler}", UNCONFIRMED, why)
        return None
