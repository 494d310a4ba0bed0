"""Makes the new owner of a key wait until the previous owner has saved the key and stopped its actor.

Two members that know each other's weights as holders never both own a key, whatever they know of the others. So a
member is *settled* once it has confirmed both weights, and runs only its own keys. It becomes *unsettled* again when it
starts or stops holding the class, or its weight changes. All members become unsettled when that happens to this node,
or when this node was considered down. One member's restart therefore costs each of the others one request. Before an
actor starts or continues here, each unsettled member is asked whether it has released that key.

The requests are about single keys, so that a handler that is finishing on the previous owner can call another actor
that is moving with it. An unreachable member is not waited for. Safety rests on the versions in
`clusterkit.services.keyed.state.actor_state`; waiting only spares callers an error.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from clusterkit.base.backoff import Backoff
from clusterkit.base.identity import NodeId
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import Member, State
from clusterkit.core.kernel.events import LinkUp
from clusterkit.errors import CallError, NoSuchServer
from clusterkit.runtime import Tasks, now
from clusterkit.services.keyed.placement.owners import ActorOwners

FIRST_PAUSE, LONGEST_PAUSE = 0.002, 0.1
"""Seconds before a member is asked again. Most handovers take one save, and a killed member is down in milliseconds."""
_SETTLE_PAUSES = 0.1, 1.0  # the same for members that are not settled; no caller waits for that
_TIMEOUT = 2.0  # seconds for an answer


class KeyHandover:
    """One holder's view of the other members. ``settled`` is called when the last of them has settled."""

    def __init__(self, node: Host, owners: ActorOwners, tasks: Tasks, settled: Callable[[], object]) -> None:
        self.epoch = 0
        """Increases whenever another member may have changed the state of this node's keys."""
        self._node = node
        self._owners = owners
        self._tasks = tasks
        self._settled = settled
        self._unsettled: dict[str, NodeId] = {}
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._absences: dict[str, int] = {}  # this node's absences, as each member has counted them
        ring = node.ring
        self._unfollow = [
            ring.own_metadata.follow(self._look),
            ring.on(LinkUp, lambda event: self._look(event.peer.name)),
        ]

    def close(self) -> None:
        """Stop following the ring."""
        for unfollow in self._unfollow:
            unfollow()

    def begin_epoch(self, changed: str | None = None) -> None:
        """Begin an epoch in which the ``changed`` member may be running, or may have changed, any key of this node.

        If ``changed`` is None or this node, that applies to all other members.
        """
        self.epoch += 1
        ring, me = self._node.ring, self._node.kernel.id.name
        names = [m.name for m in ring.members if m.name != me] if changed is None or changed == me else [changed]
        for name in names:
            self._look(name)
            if (member := ring.member(name)) is not None and not (member.is_out or self._is_stranger(member)):
                self._unsettled[name] = member.node
                self._look(name)

    def _is_stranger(self, member: Member) -> bool:
        """Return whether a member is a child that has never held the class. Another epoch begins if it does.

        Such a child is not asked, because it may be computing for minutes (rule 3 for children).
        """
        owners = self._owners
        has_held = owners.absences(member.name) or {owners.server, owners.held_key} & member.meta.keys()
        return bool(member.parent) and not has_held

    @property
    def is_settled(self) -> bool:
        """Whether no other member can be running a key of this node."""
        return not self._unsettled

    def note_absences(self, member: str, absences: int) -> None:
        """Begin an epoch if a member has considered this node down. A paused process sees no change by itself."""
        if self._absences.get(member, 0) != absences:
            self._absences[member] = absences
            self.begin_epoch()

    async def wait_for(self, key: str, is_wanted: Callable[[], bool]) -> None:
        """Wait until no reachable member is running the actor of a key."""
        began = now()
        for name in list(self._unsettled):
            delays = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
            while is_wanted() and name in self._unsettled and await self._may_run(name, key, began):  # noqa: ASYNC110
                await asyncio.sleep(delays.next())

    async def _may_run(self, name: str, key: str, began: float) -> bool:
        # Many children may be silent for minutes (rule 3 for children), so they share the time for one answer.
        member = self._node.ring.member(name)
        if member is not None and member.parent and member.state is State.SUSPECT and now() >= began + _TIMEOUT:
            return False

        if self._node.kernel.links.get(name) is None:
            return True  # it waits for its turn to be dialled; if requests dialled all, a large ring could not form
        return await self._ask(self._unsettled[name], "has_released", key) is False

    def _is_gone(self, member: NodeId) -> bool:
        known = self._node.ring.member(member.name)
        return known is None or known.is_out or known.node.incarnation != member.incarnation

    def _look(self, name: str) -> None:
        """Check a member that may still be running keys of this node.

        If the member is gone, forget it. If it is connected, begin to ask whether it has released the keys.
        """
        if (member := self._unsettled.get(name)) is None:
            return
        if self._is_gone(member):
            self._forget(name)
        elif name not in self._asking and (link := self._node.kernel.links.get(name)) is not None and link.open:
            self._asking[name] = self._tasks.spawn(self._settle(member), f"settle {name}")

    async def _settle(self, member: NodeId) -> None:
        delays = Backoff(*_SETTLE_PAUSES)
        while not await self._has_settled(member):  # noqa: ASYNC110
            await asyncio.sleep(delays.next())
        del self._asking[member.name]
        self._forget(member.name)

    def _forget(self, name: str) -> None:
        if (task := self._asking.pop(name, None)) is not None:
            task.cancel()
        if self._unsettled.pop(name, None) is not None and not self._unsettled:
            self._settled()

    async def _has_settled(self, member: NodeId) -> bool:
        owners = self._owners
        absences = owners.absences(member.name)
        answer = await self._ask(member, "weights", absences)
        weights = [owners.weight(member.name), owners.weight(self._node.kernel.id.name)]
        return answer in (True, weights) and absences == owners.absences(member.name)

    async def _ask(self, member: NodeId, handler: str, *arguments: Any) -> Any:
        """Return a member's answer: True if it is gone or never held the class, and None if it does not answer."""
        kernel = self._node.kernel
        if self._is_gone(member):
            return True
        if (link := kernel.links.get(member.name)) is not None and link.out_of_reach:
            return None
        try:
            return await kernel.call(self._owners.address(member), handler, arguments, {}, _TIMEOUT)
        except CallError as error:
            return True if isinstance(error, NoSuchServer) else None
