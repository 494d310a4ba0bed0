"""Anti-entropy: members compare digests, and request what they lack.

Every `Probe` and `Hello` carries two digests: one of the ring, one of the claims about its
members. As long as they are equal nothing else is sent. If the ring digests differ, a member
sends its clock (`Pull`) and gets a delta, or the full state where a delta cannot be exact. If
only the claims differ, the members exchange them and keep the higher ones.

Changes in transit make digests differ for a few milliseconds, and a `Pull` would then fetch
everything twice. So `PullSchedule` waits until this node's state has been quiet for 50 ms, but at
most a second. A change that depends on a missing change is *parked*, and causes a pull after 200 ms.

A pull costs both sides time in proportion to the size of the ring, and while a large ring forms, nearly all digests
differ. So each node has a budget of pulls. A pull that does not fit is skipped, and a later probe finds the difference.

Updates that would grow this node's state beyond its bounds are dropped (`RingState.accepts`).

A `Pull` carries the whole clock, 19 bytes for each member. Hashes of buckets or a Merkle tree would save
some 10 KB at 1,000 members, a size that a full mesh does not reach, at the price of a second kind of delta.
"""

from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass
from math import inf

from clusterkit.core.gossip.members import Member
from clusterkit.core.gossip.protocol.messages import Claims, Digests, FullState, Pull, RingMessage, Update
from clusterkit.core.gossip.replication.entry import Claim, Rank
from clusterkit.core.gossip.replication.frames import ChangeOutcome, Clock, Delta, EntryChange, Full
from clusterkit.core.gossip.replication.state import RingState

_NO_CLAIM = (0, 0, 0, False)
_QUIET = 0.05  # seconds without a change here, after which a difference is real
_MAX_WAIT = 1.0  # seconds after which a difference is taken as real anyway
_AGAIN = 0.25  # seconds between two pulls from the same member
_COST = 0.01  # average seconds between two pulls of this node, for each member of the ring
_SMALL_RING = 32  # members; above it the pause grows with the square, because each pull costs more too
_BURST = 3  # pulls that may follow the first without a pause
_PARKED = 0.2  # seconds that a parked change waits for the one it depends on


@dataclass(slots=True)
class PeerState:
    """What is known about one peer, kept for as long as the link is open."""

    digests: Digests | None = None
    """The digests that it sent last."""
    pulled_at: float = -inf
    """When this node last pulled from it."""
    is_absent: bool = False
    """Whether it has answered a Hello with Absent, and has not been a member since."""


Peers = dict[str, PeerState]
"""Peers by name, in the order in which their links opened."""


class AntiEntropy:
    """Compares this node's state with its peers' states, and repairs differences.

    ``send`` sends a message to a peer; ``wall`` returns Unix time, for stamps.
    """

    def __init__(
        self, ring: RingState, peers: Peers, wall: Callable[[], float], send: Callable[[str, RingMessage], None]
    ) -> None:
        self._ring = ring
        self._peers = peers
        self._wall = wall
        self._send = send
        self.schedule = PullSchedule(peers, ring)
        """The owner reports local changes and closed links here, and calls `pull_overdue` at the next deadline."""

    @property
    def digests(self) -> Digests:
        """The digests of this node's ring and of its claims."""
        return self._ring.ring_digest, self._ring.claims_digest

    def disagreeing(self, members: Mapping[str, Member], me: str) -> list[str]:
        """Return the live members whose last digests differ from ours, or that have sent none.

        An inserted node counts as live here until it is found to be unreachable.
        """
        others = (name for name, member in members.items() if member.verdict is None and name != me)
        alive = (name for name in others if self._ring.claim(name).rank is Rank.ALIVE)  # even if it is unheard
        return [name for name in alive if name not in self._peers or self._peers[name].digests != self.digests]

    # -- incoming state

    def deliver(self, change: EntryChange, sender: str, now: float) -> ChangeOutcome:
        """Deliver ``change`` to the ring's state, and return whether it was new, known, parked or dropped.

        If ``change`` depends on a missing change, it is parked, and this node pulls from ``sender`` in 200 ms.
        """
        writer, n = change.dot
        if not self._ring.accepts(Clock({writer: n}, {change.name: change.floor}), 1):
            return ChangeOutcome.CLOSED
        delivery = self._ring.deliver(change, self._wall())
        if delivery is ChangeOutcome.PARKED:
            self.schedule.park(sender, now)
        return delivery

    def merge(self, full: Full) -> None:
        """Merge a full state."""
        names = set(full.entries).union(full.fences, *full.log.values())
        if self._ring.accepts(full.clock, len(names)):
            self._ring.merge(full, self._wall())

    def apply(self, name: str, delta: Delta) -> None:
        """Apply a delta from the member ``name``.

        If this node's state no longer covers the delta's base, pull from that member again instead.
        """
        if not self._ring.accepts(delta.clock, len(delta.items)):
            return
        is_applied = self._ring.apply(delta, self._wall())
        if not is_applied:
            self.pull(name)

    def merge_claims(self, name: str, message: Claims, members: Iterable[str]) -> None:
        """Merge the claims that the member ``name`` has sent.

        If ``message.more`` is set, reply with the claims that are higher on this node than in the message.
        """
        for member, claim in message.claims:
            self._ring.merge_claim(member, claim)
        if message.more:
            theirs = dict(message.claims)
            higher = [
                (member, claim) for member, claim in self._claims(members) if claim > theirs.get(member, _NO_CLAIM)
            ]
            if higher:
                self._send(name, Claims(tuple(higher), more=False))

    def _claims(self, members: Iterable[str]) -> list[tuple[str, Claim]]:
        return [(name, self._ring.claim(name)) for name in members]

    # -- comparing and pulling

    def record(self, name: str, digests: Digests) -> None:
        """Store the digests that a peer sent."""
        if (peer := self._peers.get(name)) is not None:
            peer.digests = digests

    def compare(self, name: str, digests: Digests, now: float) -> None:
        """Compare a member's digests with ours, and pull from it if they really differ."""
        self.record(name, digests)
        self._ring.report(name, digests[0])
        if digests == self.digests:
            self.schedule.note_agreement()
        elif self.schedule.is_due(name, now):
            self.pull(name)

    def pull_soon(self, name: str, now: float, *, urgent: bool = False) -> None:
        """Pull from a member if the budget allows. Unless ``urgent``, skip a member that was pulled within 250 ms."""
        may_pull = self.schedule.spend(now) if urgent else self.schedule.take_turn(name, now)
        if may_pull:
            self.pull(name)

    def pull(self, name: str) -> None:
        """Ask a member for what is missing here."""
        self._send(name, Pull(self._ring.clock(), self.digests))

    def pull_overdue(self, now: float) -> None:
        """Pull from each member whose parked change has waited for 200 ms."""
        for name in self.schedule.overdue(now):
            self.pull_soon(name, now, urgent=True)

    def answer(self, name: str, message: Pull, members: Iterable[str], now: float) -> None:
        """Send a member what it lacks, and pull what it has and we lack."""
        self.record(name, message.digests)
        clock = message.clock
        if message.digests[0] != self.digests[0]:
            answer = self._ring.answer(clock, differs=clock == self._ring.clock())
            if isinstance(answer, Full):
                self._send(name, FullState(answer))
            elif any(not clock.covers(*known) for known in answer.clock.counts.items()):
                self._send(name, Update(answer))
            if self._ring.lacks(clock):
                self.pull_soon(name, now)
        if message.digests[1] != self.digests[1]:
            self._send(name, Claims(tuple(self._claims(members)), more=True))


class PullSchedule:
    """When to pull, and from which peer.

    >>> schedule = PullSchedule({"b": PeerState(), "c": PeerState()})
    >>> schedule.take_turn("b", 10.0), schedule.take_turn("b", 10.1), schedule.take_turn("c", 10.1)
    (True, False, True)
    """

    def __init__(self, peers: Peers, members: Sized = ()) -> None:
        self._members = members
        self._paid_until = -inf  # when the pulls so far are paid for
        self._peers = peers
        self._changed_at = -_QUIET  # when this node's ring last changed
        self._differs_since: float | None = None  # the first difference since any peer last had the same digests
        # Kept apart from the table of peers, because it is nearly always empty and is read at each step.
        self._parked: dict[str, float] = {}  # when to pull from each peer that sent a change which was parked

    @property
    def next_deadline(self) -> float | None:
        """When the first parked change has waited long enough."""
        return min(self._parked.values(), default=None)

    def note_change(self, now: float) -> None:
        """Record that this node's state changed."""
        self._changed_at = now

    def note_agreement(self) -> None:
        """Record that a member has the same digests as this node."""
        self._differs_since = None

    def is_due(self, name: str, now: float) -> bool:
        """Record that the digests of the member ``name`` differ from ours, and return whether to pull from it now."""
        if self._differs_since is None:
            self._differs_since = now
        is_real = now - self._changed_at >= _QUIET or now - self._differs_since >= _MAX_WAIT
        return is_real and self.take_turn(name, now)

    def take_turn(self, name: str, now: float) -> bool:
        """Return whether this node may pull from the peer ``name`` now, and if so record the pull.

        It may not if the last pull from that peer is too recent, the budget is spent, or the link has closed.
        """
        peer = self._peers.get(name)
        if peer is None or now - peer.pulled_at < _AGAIN or not self.spend(now):
            return False
        peer.pulled_at = now
        return True

    def spend(self, now: float) -> bool:
        """Count a pull against the budget for all peers; return False if it is used up."""
        cost = _COST * len(self._members) * max(1.0, len(self._members) / _SMALL_RING)
        if self._paid_until > now + _BURST * cost:
            return False
        self._paid_until = max(self._paid_until, now) + cost
        return True

    def park(self, name: str, now: float) -> None:
        """Schedule a pull from a member in 200 ms, because a change that it sent was parked."""
        self._parked.setdefault(name, now + _PARKED)

    def overdue(self, now: float) -> list[str]:
        """Remove and return the members to pull from now."""
        late = [name for name, at in self._parked.items() if at <= now]
        for name in late:
            del self._parked[name]
        return late

    def forget(self, name: str) -> None:
        """Cancel the pending pull from a peer whose link has closed."""
        self._parked.pop(name, None)
