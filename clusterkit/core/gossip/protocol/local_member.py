"""This node as a member of its ring: its entry, its claim to be alive, and the acknowledgements of its leave."""

from collections.abc import Callable, Iterable

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.replication.entry import Claim, Rank
from clusterkit.core.gossip.replication.frames import EntryChange, Full, known_in
from clusterkit.core.gossip.replication.state import RingState

_MAX_INC = (1 << 64) - 1


class LocalMember:
    """One incarnation of this node. Only the node itself writes its address and metadata, and claims to be alive.

    >>> from clusterkit.core.gossip.replication.entry import Writer
    >>> local = LocalMember(NodeId("a", "10.0.0.1", 7022, 7), RingState(Writer("a", 7)), lambda: 0.0, meta=b"")
    >>> local.announce().name, local.refute(3).inc, local.set_ready(False).inc
    ('a', 3, 4)
    """

    def __init__(self, me: NodeId, ring: RingState, wall: Callable[[], float], meta: bytes) -> None:
        self.claim = Claim(me.incarnation, 0, Rank.ALIVE, ready=True)
        """This node's current claim about its own liveness and readiness."""
        self._me = me
        self._ring = ring
        self._wall = wall
        self._meta = meta
        self._saved_incarnation = 0  # the highest incarnation of this name in the restored state; 0 without one

    def restore(self, saved: Full) -> None:
        """Merge the state that an earlier incarnation saved."""
        self._ring.merge(saved, self._wall())
        self._saved_incarnation = known_in(saved, self._me.name).incarnation

    def announce(self, meta: bytes | None = None, weight: int | None = None) -> EntryChange:
        """Write this node's address and metadata into the ring, and its ``weight`` if one is given."""
        self._meta = self._meta if meta is None else meta
        return self._ring.announce(self._me.host, self._me.port, self._meta, self._wall(), weight)

    def refute(self, inc: int) -> Claim:
        """Store and return a claim that this node is alive. ``inc`` must be higher than the accusation's number."""
        return self._set_claim(inc, self.claim.ready)

    def set_ready(self, ready: bool) -> Claim | None:
        """Store and return a claim that says whether this node is ``ready``. Return None if ``ready`` is unchanged."""
        return None if ready == self.claim.ready else self._set_claim(self.claim.inc + 1, ready)

    def _set_claim(self, inc: int, ready: bool) -> Claim:
        self.claim = Claim(self._me.incarnation, min(inc, _MAX_INC), Rank.ALIVE, ready)
        self._ring.merge_claim(self._me.name, self.claim)
        return self.claim

    def later_incarnation(self, full: Full) -> int | None:
        """Return the highest incarnation of this name that a seed knows, if this node must restart above it.

        The node must restart if the seed knows a later incarnation or has removed the current incarnation, or if the
        state restored from disk is older than the seed's. Otherwise the result is None.
        """
        me, known = self._me.incarnation, known_in(full, self._me.name)
        is_late = known.incarnation > me or known.fence >= me
        has_run_since_saving = known.incarnation != me and known.incarnation > self._saved_incarnation
        is_stale = self._saved_incarnation != 0 and (has_run_since_saving or known.fence >= self._saved_incarnation)
        return max(known.incarnation, known.fence) if is_late or is_stale else None


class LeaveAcks:
    """The members that have not acknowledged yet that this node leaves.

    >>> acks = LeaveAcks()
    >>> acks.begin(7, ["b", "c"]), acks.received("b"), acks.received("c")
    (False, False, True)
    """

    def __init__(self) -> None:
        self.begun = False  # this node has announced that it leaves; never reset
        self.number = 0
        """The number of the news that announces the leave."""
        self._missing: set[str] = set()  # the members that were alive at the leave, and are still linked and silent

    def begin(self, number: int, members: Iterable[str]) -> bool:
        """Wait for these members from now on; return True if there are none."""
        self.begun = True
        self.number = number
        self._missing = set(members)
        return not self._missing

    def received(self, name: str) -> bool:
        """Count a member as informed or unreachable. Return True if no acknowledgement is missing any more."""
        self._missing.discard(name)
        return self.begun and not self._missing
