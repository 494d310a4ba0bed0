"""Makes the new owner of a key wait until the previous owner has saved the key and stopped its actor.

When the holders change, a new *epoch* begins. In it, every other member is at first *unsettled*: it may still be
running keys that this node now owns. Before an actor starts or continues here, each unsettled member is asked whether
it has released that key. A member that sees the same holders and runs only its own keys is settled, and is not asked
again.

The requests are about single keys, so that a handler that is finishing on the previous owner can call another actor
that is moving with it. An unreachable member is not waited for. Safety rests on the versions in
`clusterkit.keyed.state`; waiting only spares callers an error.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.core.backoff import Backoff
from clusterkit.core.identity import NodeId
from clusterkit.errors import CallError, NoSuchServer
from clusterkit.keyed.owners import ActorOwners
from clusterkit.runtime import Tasks

FIRST_PAUSE, LONGEST_PAUSE = 0.002, 0.1
"""Seconds before a member is asked again. Most handovers take one save, and a killed member is down in milliseconds."""
_TIMEOUT = 2.0  # seconds for an answer


class KeyHandover:
    """One holder's view of the other members. ``settled`` is called when the last of them has settled."""

    def __init__(self, node: Host, owners: ActorOwners, tasks: Tasks, settled: Callable[[], object]) -> None:
        self.epoch = 0
        self._node = node
        self._owners = owners
        self._tasks = tasks
        self._settled = settled
        self._unsettled: dict[NodeId, asyncio.Task[None]] = {}
        self._absences: dict[str, int] = {}  # this node's absences, as each member has counted them

    def begin_epoch(self) -> None:
        """Assume that any member may run, or may have changed, any key of this node."""
        self.epoch += 1
        for task in self._unsettled.values():
            task.cancel()
        me = self._node.kernel.id.name
        others = [member.node for member in self._node.ring.members if member.name != me and not member.is_out]
        self._unsettled = {node: self._tasks.spawn(self._settle(node), f"settle {node.name}") for node in others}

    def note_absences(self, member: str, absences: int) -> None:
        """Begin an epoch if a member has considered this node down. A paused process sees no change by itself."""
        if self._absences.get(member, 0) != absences:
            self._absences[member] = absences
            self.begin_epoch()

    async def wait_for(self, key: str, is_wanted: Callable[[], bool]) -> None:
        """Wait until no reachable member is running the actor of a key."""
        for member in list(self._unsettled):
            delays = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
            while is_wanted() and await self._ask(member, "has_released", key) is False:  # noqa: ASYNC110
                await asyncio.sleep(delays.next())

    async def _settle(self, member: NodeId) -> None:
        delays = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        owners = self._owners
        while not await self._ask(member, "is_settled", owners.digest, owners.absences[member.name]):  # noqa: ASYNC110
            await asyncio.sleep(delays.next())
        del self._unsettled[member]
        if not self._unsettled:
            self._settled()

    async def _ask(self, member: NodeId, handler: str, *arguments: Any) -> bool | None:
        """Return a member's answer: True if it is gone or never held the class, and None if it does not answer."""
        kernel, known = self._node.kernel, self._node.ring.member(member.name)
        if known is None or known.is_out or known.node.incarnation != member.incarnation:
            return True
        if (link := kernel.links.get(member.name)) is not None and link.out_of_reach:
            return None
        try:
            return bool(await kernel.call(self._owners.address(member), handler, arguments, {}, _TIMEOUT))
        except CallError as error:
            return True if isinstance(error, NoSuchServer) else None
