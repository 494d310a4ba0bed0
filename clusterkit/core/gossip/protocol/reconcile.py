"""Bring links, the failure detector and users in line with the ring, one changed name at a time."""

from clusterkit.base.rng import Rng
from clusterkit.core.gossip.liveness import events as liveness
from clusterkit.core.gossip.members import Member, MemberSuspect, State, changes
from clusterkit.core.gossip.protocol import messages
from clusterkit.core.gossip.protocol.detection import Detection
from clusterkit.core.gossip.protocol.events import (
    DialNow,
    Effects,
    EndLink,
    KeepLink,
    Notify,
    ReasonChanged,
    SetVerdict,
)
from clusterkit.core.gossip.protocol.introductions import Introductions
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from clusterkit.core.gossip.protocol.sync import Peers
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.replication.entry import Rank
from clusterkit.core.gossip.replication.state import RingState


class Reconciler:
    """Compares the view of a member before and after a change, and emits the resulting effects."""

    def __init__(
        self, ring: RingState, view: MemberView, peers: Peers, detection: Detection, effects: Effects, rng: Rng
    ) -> None:
        self.introductions = Introductions(rng)  # the new members that are being dialled, or wait for that
        self.reported = ReportedMembers()  # `Membership` replaces it by the object that all runs of this node share
        self.vouched_for: set[str] = set()  # members that a helper has reached since the last `stop_contesting`
        self._unwatched: set[str] = set()  # members that may not be accused, because no dial of them has finished yet
        self._ring = ring
        self._view = view
        self._peers = peers
        self._detection = detection
        self._effects = effects

    def reconcile(self, name: str, now: float) -> None:
        """Refresh the view of the member ``name``, and pass any change on to the links, the detector and the users."""
        self._let_refute(name, now)
        has_left = (known := self._view.members.get(name)) is not None and known.state is State.LEFT
        was_unheard, is_unheard = name in self._view.unheard, self._detection.liveness.sweep.is_unheard(name)
        before, after = self._view.update(name, now, is_unheard=is_unheard)
        if name != self._ring.me.name:
            self._follow(name, before, after, now)
            missed = self.reported.update(name, before, after, self._ring.fence(name))
            self._effects.add(*map(Notify, missed))
        if not (has_left and after is None):  # users have already received `MemberLeft`
            self._effects.add(*(Notify(event) for event in changes(before, after)))
        if before is not None and after is not None and before.state is after.state and before.why != after.why:
            self._effects.add(ReasonChanged(name))

        # A suspect has stopped counting towards the quorum, or counts again. Users must get an event for that too.
        if was_unheard != is_unheard and before and after and before.state is after.state is State.SUSPECT:
            self._effects.add(Notify(MemberSuspect(after)))

        # The state of a suspect child depends on its parent (rule 4 for children).
        if self._view.children and before != after:
            for child in [child for child, parent in self._view.children.items() if parent == name]:
                self.reconcile(child, now)

    def introduced(self, name: str, now: float) -> None:
        """Start watching a new member, because it has connected, could not be reached, or is reported down."""
        if self.introductions.is_waiting(name):
            self._connect(name)
        self.introductions.finish(name, now)
        if name in self._unwatched:
            self._unwatched.remove(name)
            self._detection.step(liveness.Watch(name), now)

    def introduce_next(self, now: float) -> None:
        """Dial as many of the waiting members as there is room for."""
        for name in self.introductions.start_next(now):
            self._connect(name)

    def unwatch(self, name: str, now: float) -> None:
        """Stop watching a member, and do not dial it if it is still waiting."""
        self._detection.step(liveness.Unwatch(name), now)
        self.introductions.finish(name, now)
        self._unwatched.discard(name)
        self.vouched_for.discard(name)

    def stop_contesting(self, name: str, now: float) -> None:
        """Accept the verdicts of others on a member without a link, until a helper reaches that member again."""
        self.vouched_for.discard(name)
        if self._view.concede(name):
            self.reconcile(name, now)

    def _connect(self, name: str) -> None:
        member = self._view.members[name]
        self._effects.add(KeepLink(member.node), SetVerdict(name, member.verdict))

    def _let_refute(self, name: str, now: float) -> None:
        """Give a member a whole suspicion to refute, if others declare it down before that time is over.

        Such a verdict may come from the other side of a network split, and then says nothing about the member now.
        It takes effect immediately only if this node has no link to the member, and no helper has vouched for it.
        """
        known = self._view.members.get(name)
        called_down = known is not None and not known.is_out and self._ring.claim(name).rank is Rank.DOWN

        # A child's suspicion lasts minutes. Without a link, nothing would cut that short when its parent reports its
        # end (rule 3 for children).
        is_vouched_for = name in self.vouched_for and name not in self._view.children
        if not (called_down and (name in self._peers or is_vouched_for)):
            return

        # A member that has only just become suspect also gets the time of the probe that precedes a suspicion.
        since, timeout = self._view.suspect_since(name, now), self._detection.answer_timeout
        shortest, _ = self._detection.liveness.suspicion_limits(name, now)
        until = since + shortest + (timeout if now - since < timeout else 0.0)
        if now < until:
            self._view.contest(name, until)
            self._detection.probe(name, 0)

    def _follow(self, name: str, before: Member | None, after: Member | None, now: float) -> None:
        """Update the links and the failure detector after a member has changed."""
        if after is None:
            if before is not None:
                self._drop(name, before, now)
            self._view.reasons.pop(name, None)
            return

        # A new member without a link may have to wait for its turn to be dialled. Until then it is not watched.
        if before is None and after.verdict is None and name not in self._peers:
            may_dial_now = self.introductions.add(name, now)
            if not may_dial_now:
                self._unwatched.add(name)
                return
        if after.verdict is not None:
            self.introduced(name, now)
        if self.introductions.is_waiting(name):
            return

        if before is None or before.node != after.node:
            self._effects.add(KeepLink(after.node))
        if before is None:
            self._detection.step(liveness.Watch(name), now)
            if name in self._peers:
                self._detection.step(liveness.LinkOpened(name), now)
        self._detection.step(liveness.ClaimChanged(name), now)
        if before is None or (before.verdict is None) != (after.verdict is None):
            self._effects.add(SetVerdict(name, after.verdict))

        # A member is back, so a network split may have healed for other members too.
        if before is not None and before.verdict is not None and after.verdict is None:
            self._effects.add(*(DialNow(other) for other in self._view.down_for(0.0, now) if other not in self._peers))

    def _drop(self, name: str, before: Member, now: float) -> None:
        self.unwatch(name, now)
        has_left = before.state is State.LEFT
        if not has_left:  # it must learn this before our goodbye, or it would conclude that this node has stopped
            fence = self._ring.fence(name, before.node.incarnation)
            self._effects.send(name, messages.Closed(fence, self._ring.known(name)))
        self._effects.add_last(EndLink(name, gone=has_left))
