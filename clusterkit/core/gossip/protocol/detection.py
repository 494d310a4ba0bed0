"""Connects the failure detector with the ring: carries out its effects as messages and claims.

A joining node assumes a large ring until it has the member list, because a seed that answers a hundred nodes can be
silent for longer than a small ring would wait.
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType

from clusterkit.base.rng import Rng
from clusterkit.config import Timers
from clusterkit.core.gossip.liveness import events as liveness
from clusterkit.core.gossip.liveness.detector import FailureDetector
from clusterkit.core.gossip.liveness.health import LARGE_RING
from clusterkit.core.gossip.protocol import messages
from clusterkit.core.gossip.protocol.broadcast import Broadcast
from clusterkit.core.gossip.protocol.sync import AntiEntropy
from clusterkit.core.gossip.protocol.view import read_meta
from clusterkit.core.gossip.replication.entry import Claim, Rank
from clusterkit.core.gossip.replication.state import RingState

STALL_KEY = "clusterkit.stall"
"""The metadata key for the seconds that a member's event loop may stall. A suspicion lasts at least that long."""
_MAX_STALL = 60  # seconds, for a member that is no child
_FOREVER = 1e9  # seconds; deadlines are computed from it, so it is finite
_SMALL_RING = 16  # up to this ring size, the members on one machine probe at the same moments, to save wake-ups


class Detection:
    """Runs the failure detector of one node.

    ``refute`` is called with the claim number that a refutation must use. ``children`` is `MemberView.children`.
    """

    def __init__(
        self,
        ring: RingState,
        sync: AntiEntropy,
        news: Broadcast,
        rng: Rng,
        timers: Timers,
        send: Callable[[str, messages.RingMessage], None],
        refute: Callable[[int], None],
        children: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        self.liveness = FailureDetector(
            ring.me.name,
            ring,
            rng,
            timers,
            stall_of=self._stall_of,
            ring_size=self._size,
            on_beat=self._probe_delay,
            children=children,
        )
        self.knows_ring = True
        """False while a joining node has no list of members. Its timeouts then assume a large ring."""
        self.answer_timeout = timers.probe_timeout + timers.indirect_timeout
        """Seconds after which a live member would have answered, directly or through others."""
        self.on_beat: Callable[[float], float] = float
        """Shortens the time until the next probe, so that it shares a wake-up with other timers."""
        self._ring = ring
        self._children = children
        self._sync = sync
        self._news = news
        self._send = send
        self._refute = refute

    def _probe_delay(self, interval: float) -> float:
        return self.on_beat(interval) if self._size() <= _SMALL_RING else interval

    def _size(self) -> int:
        return len(self._ring) if self.knows_ring else max(len(self._ring), LARGE_RING)

    def _stall_of(self, name: str) -> float:
        """Return the seconds for which a member may be silent without being declared down."""
        # A child ends together with its parent, so it knows that its parent is running (rule 3 for children).
        if self._children.get(self._ring.me.name) == name:
            return _FOREVER

        # A child needs no limit here: its parent reports its end, or is down itself (rule 3 for children).
        limit = _FOREVER if name in self._children else _MAX_STALL
        entry = self._ring.entry(name)
        seconds = read_meta(entry.meta).get(STALL_KEY) if entry is not None else None
        return min(seconds, limit) if isinstance(seconds, int) else 0.0

    def step(self, event: liveness.Event, now: float) -> None:
        """Step the failure detector, and carry out its effects."""
        for effect in self.liveness.step(event, now):
            match effect:
                case liveness.SendProbe(to=to, number=number):
                    self.probe(to, number)
                case liveness.RequestProbe(via=via, target=target, number=number):
                    self._send(via, messages.Ask(number, target))
                case liveness.ReportProbe(to=to, number=number, target=target, ok=ok):
                    self._send(to, messages.Asked(number, target, ok))
                case liveness.UrgeProbe(via=via, target=target):
                    self._send(via, messages.Urge(target))
                case liveness.ReportRefusal(name=name, incarnation=incarnation):
                    self._news.add_refusal(name, incarnation)
                case liveness.Accuse(name=name, claim=claim, push=push):
                    self._ring.merge_claim(name, claim)
                    if push:
                        self._news.add_claim(name, claim)
                case _:
                    self._refute(effect.inc)

    def probe(self, name: str, number: int) -> None:
        """Send a probe to the member ``name``.

        If the member is accused, the accusation is sent first, so that the member's refutation arrives before its
        answer to the probe.
        """
        claim = self._ring.claim(name)
        if claim.rank is not Rank.ALIVE:
            self._send(name, self._news.accusation(name, claim))
        self._send(name, messages.Probe(number, self._sync.digests))

    def observe(self, name: str, claim: Claim) -> None:
        """Store this node's own claim about the member ``name``, and broadcast it if it replaces the stored claim."""
        if self._ring.merge_claim(name, claim):
            self._news.add_claim(name, claim)
