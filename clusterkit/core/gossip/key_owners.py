"""Which member owns a key: a `HashRing` that follows the members.

Members with the same view find the same owners. A member that is down keeps its keys,
so that a short fault moves none; ``alive=True`` returns the first member in preference order
that is available. A node that an operator has removed from its ring knows no owner at all.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import (
    Member,
    MemberJoined,
    MemberLeft,
    MemberRemoved,
    MemberUp,
    MemberUpdated,
    RingChanged,
    is_starting,
)
from clusterkit.core.gossip.ring_events import RingEvent
from clusterkit.core.kernel.listeners import Listeners
from clusterkit.errors import EmptyRing
from clusterkit.hashring.ring import HashRing
from clusterkit.hashring.tokens import Key

_MOVING = (MemberJoined, MemberLeft, MemberRemoved, MemberUpdated, MemberUp)
"""The events after which keys may have other owners, or the same owners in a new incarnation."""
_MANY = 16  # above this many changes the ring is rebuilt, because each single change costs a pass over all tokens


class KeyOwners:
    """The owners of keys; ``member`` returns a member by name.

    ``last_resort`` returns the owners if no member is available, given the members that are in their setups.
    ``removal`` returns why this node knows no owners, or an empty text. While ``counts_starting`` returns true, members
    in their setups count as available.

    Changes are only recorded; the tokens of new members are computed at the next lookup.
    """

    def __init__(
        self,
        member: Callable[[str], Member | None],
        last_resort: Callable[[list[NodeId]], list[NodeId]] = lambda _: [],
        removal: Callable[[], str] = str,
        counts_starting: Callable[[], bool] = bool,
    ) -> None:
        self._hashes: HashRing[NodeId] = HashRing()  # up to date except for the names in `_changed`
        self._noted = self._hashes  # the owners at the last `note`
        self._changed: dict[str, None] = {}  # the names to read again at the next lookup
        self._member = member
        self._last_resort = last_resort
        self._removal = removal
        self._counts_starting = counts_starting

    def follow(self, name: str) -> None:
        """Record that a member changed."""
        self._changed[name] = None

    @property
    def names(self) -> dict[str, None]:
        """The tracked names, including members that have left since the last lookup."""
        return {**dict.fromkeys(self._hashes.weights), **dict.fromkeys(self._changed)}

    @property
    def hashes(self) -> HashRing[NodeId]:
        """The hash ring of all current members. It is empty while ``removal`` returns a reason."""
        if self._removal():
            return HashRing()
        if len(self._changed) > _MANY and sum(map(self._has_moved, self._changed)) > _MANY:
            members = [member for name in self.names if (member := self._member(name)) is not None]
            self._hashes = HashRing({member.node: member.weight for member in members})
            self._changed.clear()
        while self._changed:
            name, _ = self._changed.popitem()
            member = self._member(name)
            if member is not None:
                self._hashes.update(member.node, member.weight)
            elif name in self._hashes:
                self._hashes.remove(name)
        return self._hashes

    def _has_moved(self, name: str) -> bool:
        """Return whether a member's tokens or identity changed. Most changes concern only its state or metadata."""
        member, node = self._member(name), self._hashes.get(name)
        if member is None or node is None:
            return (member is None) != (node is None)
        return (member.node, member.weight) != (node, self._hashes.weight(name))

    def note(self) -> None:
        """Remember the current owners of the keys, so that `change` can compare later owners with them."""
        self._noted = self.hashes.copy()

    def change(self) -> RingChanged | None:
        """Return the change of owners since the last `note` or `change`, if there is one. O(members)."""
        before = self._noted
        self.note()
        if before.weights == self._noted.weights:
            return None
        moved = before.diff(self._noted).fraction
        return RingChanged(moved, before=before, after=self._noted.copy()) if moved else None

    def snapshot(self, *, alive: bool) -> HashRing[NodeId]:
        """Return a copy of the hash ring, in which keys have the owners that `find` names."""
        ring = self.hashes.copy()
        if alive:
            names = {node.name for node in self._usable(ring.nodes)}
            for name in [name for name in ring.weights if name not in names]:
                ring.remove(name)
        return ring

    def find(self, key: Key, *, alive: bool) -> NodeId:
        """Return the owner of a key; raises `EmptyRing`."""
        if removal := self._removal():
            raise EmptyRing(removal)
        if not alive:
            return self.hashes.find(key)
        found = next(self._available(key), None)
        if found is None:
            raise EmptyRing("no member of the ring is alive and ready")
        return found

    def range(self, key: Key, n: int, *, alive: bool) -> tuple[NodeId, ...]:
        """Return the first ``n`` owners of a key in preference order; fewer if there are fewer."""
        if self._removal():
            return ()
        return tuple(islice(self._available(key), n)) if alive else self.hashes.range(key, n)

    def _available(self, key: Key) -> Iterator[NodeId]:
        return self._usable(self.hashes.walk(key))

    def _usable(self, nodes: Iterable[NodeId]) -> Iterator[NodeId]:
        """Yield the available nodes among ``nodes``. If there are none, yield those that ``last_resort`` returns."""
        is_found, starting = False, []
        for node in nodes:
            member = self._member(node.name)
            if member is not None and (member.available or (is_starting(member) and self._counts_starting())):
                is_found = True
                yield node
            elif member is not None and is_starting(member):
                starting.append(node)
        if not is_found:
            yield from self._last_resort(starting)


class KeyMoves:
    """Reports moved keys as `RingChanged`, once for all changes in one turn of the event loop."""

    def __init__(self, keys: KeyOwners, listeners: Listeners[RingEvent]) -> None:
        self._keys = keys
        self._listeners = listeners
        self._pending = False  # `_report` is scheduled

    def begin(self) -> None:
        """Remember the current owners if no listener wants `RingChanged` yet. Call this before adding a listener."""
        if not self._listeners.wants(RingChanged):
            self._keys.note()

    def after(self, event: object = None, *, has_returned: bool = False) -> None:
        """If ``event`` or this node's return may have moved keys, check that at the end of this turn of the loop."""
        may_have_moved = isinstance(event, _MOVING) or has_returned
        if may_have_moved and not self._pending and self._listeners.wants(RingChanged):
            self._pending = True
            asyncio.get_running_loop().call_soon(self._report)

    def _report(self) -> None:
        self._pending = False
        if (change := self._keys.change()) is not None:
            self._listeners.notify(change)
