"""The nodes of a cache group: which node owns a key, and which nodes owned it before.

Each node announces its groups in its ring entry. The owner of a key is the first node in the key's preference order
that serves the group and is up and ready. So every node computes the owners itself, and updates them when the ring
changes.

After a change, the former owner of a key may still hold its value. Former owners are computed from the rings of the
last ten minutes. While this node is new in the group, the next nodes in the key's order count as former owners, because
they owned the key before this node joined.
"""

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Protocol

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import Member
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.errors import EmptyRing
from clusterkit.hashring.ring import HashRing
from clusterkit.runtime import now

META = "clusterkit.cache"
_MEMORY = 600.0  # seconds for which a former owner is asked
_RINGS = 4  # former rings that are remembered
_MAX_FORMER = 3


class PeerPicker(Protocol):
    """Chooses the owners of keys. Give a `CacheGroup` your own picker to replace the hash ring."""

    def pick(self, key: str) -> NodeId | None:
        """Return the node that owns a key, or None for this node. It is called on each miss, and must not block."""


class CachePeers:
    """The nodes of one group, as the node ``me`` sees them.

    ``instance`` is a number that distinguishes this node's `CacheGroup` from earlier ones with the same name.
    """

    def __init__(self, ring: GossipRing, me: str, group: str, instance: int) -> None:
        self._ring = ring
        self._me = me
        self._group = group
        self._instance = instance
        self._owners: HashRing[NodeId] = HashRing()
        self._pending: dict[str, None] = {}
        self._former: deque[tuple[float, HashRing[NodeId]]] = deque(maxlen=_RINGS)
        self._new_since = now()
        self.members: dict[str, NodeId] = {}
        """All other nodes of the group by name, including nodes that are down or own no keys."""
        self.instances: dict[str, tuple[int, int]] = {}
        """The incarnation and the ``instance`` of each member."""
        self._callback: Callable[[str], None] = lambda _name: None
        self._unsubscribe: Callable[[], None] = lambda: None

    def follow(self, callback: Callable[[str], None]) -> None:
        """Call ``callback`` with each member's name now, and later whenever a node joins, leaves or changes."""
        self._callback = callback
        self._unsubscribe = self._ring.own_metadata.follow(self._update_member)
        for member in self._ring.members:
            self._update_member(member.name)

    def close(self) -> None:
        """Stop following the ring."""
        self._unsubscribe()

    def announce(self, owns: bool | None) -> None:
        """Publish this node's role in the group in the ring's metadata.

        ``owns`` is True if the node owns keys, False if it only asks other nodes, and None if it has left the group.
        """
        groups = dict(self._ring.own_metadata.meta.get(META, {}))
        groups.pop(self._group, None)
        if owns is not None:
            groups[self._group] = [owns, self._instance]
        self._ring.own_metadata.put(META, groups or None)

    # -- ring changes

    def _update_member(self, name: str) -> None:
        member = self._ring.member(name)
        self._pending[name] = None
        role = self._role(member)
        if member is None or role is None:
            self.members.pop(name, None)
            self.instances.pop(name, None)
        elif name != self._me:
            self.members[name] = member.node
            self.instances[name] = member.node.incarnation, role[1]
        self._callback(name)

    def _role(self, member: Member | None) -> tuple[bool, int] | None:
        """Return whether a member owns keys of the group, and its ``instance``; None if it is not in the group."""
        groups = None if member is None else member.meta.get(META)
        match groups.get(self._group) if isinstance(groups, dict) else None:
            case [bool(owns), int(instance)]:
                return owns, instance
        return None

    @property
    def owners(self) -> HashRing[NodeId]:
        """The hash ring of the nodes that own keys now."""
        if self._pending:
            self._update_owners()
        return self._owners

    def _update_owners(self) -> None:
        before = self._owners.copy()
        while self._pending:
            name, _ = self._pending.popitem()
            member = self._ring.member(name)
            role = self._role(member)
            if member is not None and member.available and role is not None and role[0] and not self._ring.removal:
                self._owners.update(member.node, member.weight)
            elif name in self._owners:
                self._owners.remove(name)
        if before.weights == self._owners.weights:
            return
        if not len(before) or list(before.weights) == [self._me]:
            self._new_since = now()
        else:
            self._former.append((now(), before))

    # -- owners

    def pick(self, key: str) -> NodeId | None:
        """Return the owner of ``key``. Return None if this node is the owner, or if no node owns keys."""
        if self._pending:
            self._update_owners()
        try:
            owner = self._owners.find(key)
        except EmptyRing:
            return None
        return None if owner.name == self._me else owner

    def next_owner(self, key: str, skip: Callable[[str], bool]) -> NodeId | None:
        """Return the first other node in the key's preference order for which ``skip`` is False."""
        order = self.owners.walk(key)
        return next((node for node in order if node.name != self._me and not skip(node.name)), None)

    def former(self, key: str) -> list[NodeId]:
        """Return the nodes that may still hold a key from before this node owned it, the last owner first."""
        since = now() - _MEMORY
        found: dict[str, None] = {}
        for at, ring in reversed(self._former):
            if at >= since:
                found[ring.find(key).name] = None
        if self._new_since >= since and len(self.owners):
            found |= dict.fromkeys(node.name for node in self.owners.range(key, _MAX_FORMER))
        found.pop(self._me, None)
        return [node for name in islice(found, _MAX_FORMER) if (node := self._up(name)) is not None]

    def _up(self, name: str) -> NodeId | None:
        """Return the node of this name if it is up, or None."""
        member = self._ring.member(name)
        return None if member is None or member.is_out else member.node

    def is_out(self, name: str) -> bool:
        """Return whether a node is down, or no longer in the ring."""
        return self._up(name) is None
