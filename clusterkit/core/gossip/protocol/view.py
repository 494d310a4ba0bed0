"""The members as one node sees them: each ring entry combined with the claim about its liveness."""

from bisect import bisect_left, insort
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from sortedcontainers import SortedDict

from clusterkit.base.identity import NodeId, is_automatic_fence
from clusterkit.core.gossip.members import FAMILY_KEY, NOT_ANSWERED, Member, State
from clusterkit.core.gossip.replication.entry import Rank
from clusterkit.core.gossip.replication.state import RingState
from clusterkit.core.values.payload import PayloadError, decode_without_messages

_STATES = {Rank.ALIVE: State.ALIVE, Rank.SUSPECT: State.SUSPECT, Rank.DOWN: State.DOWN, Rank.LEFT: State.LEFT}


class _Phase(Enum):
    """The state of a name that is not an available member."""

    SUSPECT = auto()
    DOWN = auto()
    """Down, or leaving."""
    GONE = auto()
    """Out of the ring."""


class MemberView:
    """The ring as `Member` values. Call `update` for each name that changed."""

    def __init__(self, ring: RingState) -> None:
        self.members: SortedDict[str, Member] = SortedDict()  # as of the last `update` of each name
        self.children: dict[str, str] = {}
        """The `Member.parent` of exactly those `members` that have one, by the child's name."""
        self.reasons: dict[str, str] = {}
        """Why a name cannot be reached, where that is known."""
        self.unheard: set[str] = set()
        """The members that count towards no quorum, because they have not answered a sweep. None is shown as alive."""
        self._since: dict[str, tuple[_Phase, float]] = {}  # in the order in which the phases began
        self._contested: dict[str, float] = {}  # until when a member that others call down is shown as suspect
        self._reachable: list[str] = []  # the sorted names of exactly those `members` that are not out
        self._ring = ring

    def update(self, name: str, now: float, *, is_unheard: bool = False) -> tuple[Member | None, Member | None]:
        """Refresh the member ``name`` from the ring's state, and return the member before and after the refresh.

        Either value is None if the member is not in the ring at that point.
        """
        if is_unheard:
            self.unheard.add(name)
        else:
            self.unheard.discard(name)

        before, after = self.members.get(name), self._read(name)
        if before is not None and not before.is_out:
            del self._reachable[bisect_left(self._reachable, name)]
        if after is not None and not after.is_out:
            insort(self._reachable, name)

        if after is not None and after.parent:
            self.children[name] = after.parent
        else:
            self.children.pop(name, None)

        if after is not None:
            self.members[name] = after
            if after.state is State.SUSPECT and self._ring.claim(name).rank is not Rank.ALIVE:  # not merely unheard
                self._enter(name, _Phase.SUSPECT, now)
            else:
                self._enter(name, _Phase.DOWN if after.is_out else None, now)
        elif before is not None:
            del self.members[name]
            self._enter(name, _Phase.GONE, now)
            before = self._departed(before)
            self._remember_weight(before)
        return before, after

    def keep_only(self, me: Member) -> None:
        """Forget all other members, because this node is out of the ring."""
        self.members.clear()
        self.children.clear()
        self.unheard.clear()
        self.members[me.name] = me
        self._reachable = [] if me.is_out else [me.name]

    def _enter(self, name: str, phase: _Phase | None, now: float) -> None:
        if phase is not (self._since[name][0] if name in self._since else None):
            self._since.pop(name, None)
            if phase is not None:
                self._since[name] = phase, now

    def _read(self, name: str) -> Member | None:
        entry = self._ring.entry(name)
        if entry is None:
            return None
        was_inserted = entry.announced.name != name  # by a user, and it has not announced itself yet
        node = NodeId(name, entry.host, entry.port, 0 if was_inserted else entry.incarnation)
        claim = self._ring.claim(name)
        is_contested = claim.rank is Rank.DOWN and (name in self._contested or self._is_own_parent(name))
        is_only_unheard = claim.rank is Rank.ALIVE and name in self.unheard
        state = State.SUSPECT if is_contested or is_only_unheard else _STATES[claim.rank]
        why = self.reasons.get(name, "does not answer") if state is State.DOWN else ""
        if was_inserted and state in (State.ALIVE, State.SUSPECT):
            state, why = State.DOWN, NOT_ANSWERED
        member = Member(node, state, claim.ready, entry.weight, read_meta(entry.meta), why)
        if state is State.SUSPECT and self._is_orphan(member):
            return replace(member, state=State.DOWN, why="does not answer, and its parent is gone")
        return member

    def _is_own_parent(self, name: str) -> bool:
        """Return whether this node is a child of the member ``name``.

        A child ends together with its parent, so it knows better than any verdict (rule 3 for children).
        """
        return self.children.get(self._ring.me.name) == name

    def _is_orphan(self, member: Member) -> bool:
        """Return whether a member is a child whose parent is down, gone or restarted (rule 4 for children).

        Each node concludes by itself that a suspect orphan is down, and sends no claim. A claim would outlast a network
        split, because a child that computes cannot refute it. A restarted parent judges its former children so too.
        """
        if not member.parent or member.name == self._ring.me.name:
            return False
        if (parent := self.members.get(member.parent)) is None:
            return self._ring.entry(member.parent) is None  # otherwise the parent's first `update` is about to follow
        return parent.is_out or parent.meta.get(FAMILY_KEY) != member.meta.get(FAMILY_KEY)

    def _departed(self, before: Member) -> Member:
        """Return a copy of ``before`` for a member that is out of the ring.

        The copy is not ready, and its state is LEFT if the member left by itself.
        """
        claim = self._ring.claim(before.name)
        # An inserted member shows no incarnation, and the claim may be about an earlier leave under its name.
        incarnation = before.node.incarnation or self._ring.fence(before.name)
        left = claim.rank is Rank.LEFT and claim.incarnation >= incarnation
        return replace(before, state=State.LEFT, ready=False) if left else replace(before, ready=False)

    def _remember_weight(self, former: Member) -> None:
        """Keep the weight of a member that may return, which is any member that no operator has removed."""
        self._ring.former_weights.pop(former.name, None)
        if former.weight != 1 and (former.state is State.LEFT or is_automatic_fence(self._ring.fence(former.name))):
            self._ring.former_weights[former.name] = former.weight

    # -- members that only others believe down

    def contest(self, name: str, until: float) -> None:
        """Show a member as only suspect until ``until``, although others declared it down, so that it can refute.

        When a network split heals, each side declares the other down. Without this delay, calls would fail on links
        that never broke.
        """
        self._contested[name] = max(until, self._contested.get(name, until))

    def concede(self, name: str) -> bool:
        """Stop contesting the verdict that the member ``name`` is down. Return whether that verdict was contested."""
        return self._contested.pop(name, None) is not None

    def concede_overdue(self, now: float) -> list[str]:
        """Remove and return the names that have had enough time to refute."""
        overdue = [name for name, until in self._contested.items() if until <= now]
        for name in overdue:
            del self._contested[name]
        return overdue

    @property
    def next_deadline(self) -> float | None:
        """When to call `concede_overdue`."""
        return min(self._contested.values(), default=None)

    # -- lists

    def reachable(self) -> list[str]:
        """Return the sorted names of the members that are neither down nor leaving.

        The caller must not keep or change the list.
        """
        return self._reachable

    def suspect_since(self, name: str, now: float) -> float:
        """Return when an accusation made a member suspect; ``now`` if none has."""
        phase, since = self._since.get(name, (None, now))
        return since if phase is _Phase.SUSPECT else now

    def down_for(self, duration: float, now: float) -> list[str]:
        """Return the members that have been down for that many seconds, in the order in which they went down."""
        return self._in_phase(_Phase.DOWN, duration, now)

    def take_gone_for(self, duration: float, now: float) -> list[str]:
        """Remove and return the names that have been out of the ring for that many seconds."""
        gone = self._in_phase(_Phase.GONE, duration, now)
        for name in gone:
            del self._since[name]
            self._ring.former_weights.pop(name, None)
        return gone

    def _in_phase(self, phase: _Phase, duration: float, now: float) -> list[str]:
        return [name for name, (its, since) in self._since.items() if its is phase and now - since >= duration]


def read_meta(packed: bytes) -> Mapping[str, Any]:
    """Unpack a member's metadata. Return an empty map if ``packed`` cannot be read or is not a map."""
    try:
        meta = decode_without_messages(packed) if packed else {}
    except PayloadError:
        return {}
    return meta if isinstance(meta, dict) else {}
