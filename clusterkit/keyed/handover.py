"""How the new owner of a key waits until the former one has saved it and ended its actor.

When the holders change, a new *epoch* begins, in which every other member is *unsettled*: it may still run keys of this
node. Before an actor starts here, or goes on, each unsettled member is asked whether it has released that key. A member
that sees the same holders and runs only its own keys is settled, and is asked no more.

The questions are about single keys, so that a handler which is finishing on the former owner can call another actor that
moves with it. A member that cannot be reached is not waited for: safety rests on the versions of
`clusterkit.keyed.state`, and waiting only spares callers the error.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.core.identity import NodeId
from clusterkit.errors import CallError, NoSuchServer
from clusterkit.keyed.owners import ActorOwners
from clusterkit.keyed.pauses import pauses
from clusterkit.runtime import Tasks

_PATIENCE = 2.0  # seconds for an answer


class KeyHandover:
    """What one holder knows of the others. ``settled`` is called when the last of them has settled."""

    def __init__(self, node: Host, owners: ActorOwners, tasks: Tasks, settled: Callable[[], object]) -> None:
        self.epoch = 0
        self._node = node
        self._owners = owners
        self._tasks = tasks
        self._settled = settled
        self._unsettled: dict[NodeId, asyncio.Task[None]] = {}
        self._absences: dict[str, int] = {}  # of this node, as each member has counted them

    def begin_epoch(self) -> None:
        """Assume that any member may run, or may have changed, any key of this node."""
        self.epoch += 1
        for task in self._unsettled.values():
            task.cancel()
        me = self._node.kernel.id.name
        others = [member.node for member in self._node.ring.members if member.name != me and not member.is_out]
        self._unsettled = {each: self._tasks.spawn(self._settle(each), f"settle {each.name}") for each in others}

    def note_absences(self, member: str, absences: int) -> None:
        """Begin an epoch if a member has taken this node for down: a process that was paused sees no change itself."""
        if self._absences.get(member, 0) != absences:
            self._absences[member] = absences
            self.begin_epoch()

    async def wait_for(self, key: str, is_wanted: Callable[[], bool]) -> None:
        """Wait until no member that can be reached runs the actor of a key."""
        for member in list(self._unsettled):
            for pause in pauses():
                if not is_wanted() or await self._ask(member, "has_released", key) is not False:
                    break
                await asyncio.sleep(pause)

    async def _settle(self, member: NodeId) -> None:
        for pause in pauses():
            if await self._ask(member, "is_settled", self._owners.digest, self._owners.absences[member.name]):
                break
            await asyncio.sleep(pause)
        del self._unsettled[member]
        if not self._unsettled:
            self._settled()

    async def _ask(self, member: NodeId, question: str, *arguments: Any) -> bool | None:
        """Return the answer of a member; True if it is gone or has never held the class, None if it is silent."""
        kernel, known = self._node.kernel, self._node.ring.member(member.name)
        if known is None or known.is_out or known.node.incarnation != member.incarnation:
            return True
        if (link := kernel.links.get(member.name)) is not None and link.out_of_reach:
            return None
        try:
            return bool(await kernel.call(self._owners.address(member), question, arguments, {}, _PATIENCE))
        except CallError as error:
            return True if isinstance(error, NoSuchServer) else None
