"""Where the copies of a partition belong: on the first members of the hash ring that take part.

A member takes part by publishing the id of its store in its ring entry; an empty id says that it is leaving. Its copies are in
memory or in its state directory; a member that comes back without them has another id, and counts as a new holder. Until it
has published one, its place is kept. One whose disk has failed publishes `ASIDE`: it answers for no copies, and may come back
with them.
"""

from collections.abc import Iterable

from clusterkit.gossip.ring import GossipRing
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import now
from clusterkit.store.protocol.quorum import name_of

META_KEY = "clusterkit.store"
ASIDE = False
PARTITIONS = 256
UNKNOWN = "/?"  # the store of a member that has not published its id
_CALM = 5.0  # seconds
MAX_COPIES = 7
USUAL_COPIES = 3
_RETURN = 30.0  # seconds that members have to come back, after a restart of all


def partition_of(copies: int, slot: int) -> int:
    """Return the number of a partition: stores with as many copies share their partitions.

    >>> partition_of(3, 255), copies_of(partition_of(3, 255))
    (1023, 3)
    """
    return copies * PARTITIONS + slot


def copies_of(part: int) -> int:
    """Return how many copies a partition should have."""
    return part // PARTITIONS


def ring_key_of(part: int) -> str:
    """Return the key by which the hash ring places a partition."""
    return f"{META_KEY}/{part % PARTITIONS}"


def parts_of(copies: int) -> range:
    """Return all partitions that stores with so many copies share."""
    return range(copies * PARTITIONS, (copies + 1) * PARTITIONS)


class Placement:
    """What this node knows of the members that hold copies.

    A member that was ``restarted`` with its copies may be in a ring again before the other holders are. It does not take them
    for gone at once: only those that it has seen there, and after 30 s the others.
    """

    def __init__(self, kernel: Kernel, ring: GossipRing, *, restarted: bool) -> None:
        self._kernel = kernel
        self._ring = ring
        self._restarted = restarted
        self._seen: dict[str, None] = {}
        self._joined_at: float | None = None
        self._wanted: dict[int, tuple[str, ...]] = {}
        self._holders: dict[str, str] | None = None
        self._former: dict[str, str] = {}
        self._since = now()
        self._stores: dict[str, str] = {}  # the last known id of each member

    def changed(self) -> None:
        """Look at the members again."""
        self._wanted.clear()
        self._holders = None
        if self._restarted:
            self._seen.update(dict.fromkeys(member.name for member in self._ring.members))
            self._joined_at = (self._joined_at or now()) if self._ring.id else None

    @property
    def holders(self) -> dict[str, str]:
        """The members that take part, each with the name of its holder."""
        if self._holders is None:
            known = ((each.name, each.meta.get(META_KEY, self._stores.get(each.name))) for each in self._ring.members)
            self._stores = {name: store for name, store in known if isinstance(store, str)}
            self._holders = {name: f"{name}/{store}" for name, store in self._stores.items() if store}
            if self._holders != self._former:
                self._former, self._since = self._holders, now()
        return self._holders

    def is_urgent(self, part: int, holders: Iterable[str]) -> bool:
        """Return whether a partition needs other holders now.

        It does if it has too few, or one leaves or is gone. If it is only to be spread better, that waits until no member has
        come or gone for some seconds: a program that joins for a moment should not move all copies.
        """
        present = set(self.holders.values())
        return (
            len(set(holders) & present) < len(self.wanted(part))
            or not present.issuperset(holders)
            or now() - self._since > _CALM
        )

    def wanted(self, part: int) -> tuple[str, ...]:
        """Return the holders that a partition should have, in the order in which they should lead it."""
        if (wanted := self._wanted.get(part)) is None:
            holders, copies = self.holders, copies_of(part)
            others = len(self._ring) - len(holders)
            found = self._ring.range(ring_key_of(part), copies + others)
            wanted = tuple(holders[node.name] for node in found if node.name in holders)[:copies]
            self._wanted[part] = wanted
        return wanted

    def founders(self, part: int) -> tuple[str, ...]:
        """Return the holders that decide whether a partition is new: `wanted`, as if all members took part already.

        One that has not said whether it does is ``name/?``. It may know the partition, and only be cut off from here.
        """
        holders = self.holders
        if len(holders) == len(self._ring):
            return self.wanted(part)
        found = self._ring.range(ring_key_of(part), len(self._ring))
        named = (holders.get(node.name, "" if self._has_said(node.name) else node.name + UNKNOWN) for node in found)
        return tuple(filter(None, named))[: copies_of(part)]

    def _has_said(self, name: str) -> bool:
        member = self._ring.member(name)
        return name in self._stores or (member is not None and META_KEY in member.meta)

    def is_gone(self, holder: str) -> bool:
        """Return whether a holder can never answer again: it left the ring, or lost its store."""
        name = name_of(holder)
        if name in self._ring:
            return self.holders.get(name, holder) != holder
        if not self._restarted:
            return True
        return self._joined_at is not None and (name in self._seen or now() > self._joined_at + _RETURN)

    def is_reachable(self, name: str) -> bool:
        """Return whether a message to a member would arrive now, and its copies answer."""
        member = self._ring.member(name)
        if member is not None and member.meta.get(META_KEY) is ASIDE:
            return False
        if name == self._kernel.id.name:
            return True
        link = self._kernel.links.get(name)
        return member is not None and not member.is_out and link is not None and link.open

    def is_present(self, holder: str) -> bool:
        """Return whether a message to a holder would arrive now."""
        return self.is_reachable(name_of(holder)) and not self.is_gone(holder)

    def first(self, holders: Iterable[str]) -> str:
        """Return the member of the first holder that can be reached; empty if none can."""
        return next((name_of(each) for each in holders if self.is_present(each)), "")
