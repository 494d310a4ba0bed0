"""The other members as events have described them to the program, across all of its node's stays in a ring.

Each run begins with an empty view, so the view cannot show who has gone while this node was outside the ring. The end
of a member is reported only on evidence: a fence, another incarnation, or this node's move to another ring. It is not
enough that a name is missing from the view, because the state that lists it may not have arrived yet.

A name that is a member again is reported like any restart, and never as gone, because programs clean up by name.
"""

from dataclasses import replace

from clusterkit.core.gossip.members import Member, MemberEvent, MemberLeft, MemberRemoved, State, replaced


class ReportedMembers:
    """The other members that the program knows from events."""

    def __init__(self) -> None:
        self.ring_id = ""  # the ring of the current or last run
        self.left_behind: set[str] = set()  # the names reported as left because this node moved to another ring
        self._members: dict[str, tuple[Member, str]] = {}  # each with its ring, until it is reported as gone

    @property
    def up(self) -> set[str]:
        """The members that were up when they were last reported."""
        return {name for name, (member, _) in self._members.items() if not member.is_out}

    def update(self, name: str, before: Member | None, after: Member | None, fence: int) -> list[MemberEvent]:
        """Record a change of this run's view, and return any event that the program has missed between two runs.

        The caller reports that event before the events of the change itself.
        """
        former, ring_id = self._members.pop(name, (None, ""))
        is_member = False
        if after is not None and after.state is not State.LEFT:
            self._members[name] = after, self.ring_id
            is_member = True
        if former is None or former is before or (before is not None and after is None):
            return []  # the change itself says everything

        # The program last heard of this member in an earlier run. Look for evidence that its incarnation has ended.
        if ring_id != self.ring_id:
            return replaced(former) if is_member else [self._leave_behind(former)]
        is_fenced = fence >= max(former.node.incarnation, 1)
        if is_fenced and before is None and not is_member:
            return [MemberRemoved(replace(former, ready=False))]
        if after is not None and (after.node.incarnation or is_fenced):
            return [] if after.node.incarnation == former.node.incarnation else replaced(former)
        self._members[name] = former, ring_id  # an insertion proves nothing: the member may still run as it did
        return []

    def joined(self) -> list[MemberEvent]:
        """Record that a join has succeeded, and return the events for the members of other rings."""
        gone = [name for name, (_, ring_id) in self._members.items() if ring_id != self.ring_id]
        return [self._leave_behind(self._members.pop(name)[0]) for name in gone]

    def _leave_behind(self, member: Member) -> MemberLeft:
        self.left_behind.add(member.name)
        return MemberLeft(replace(member, state=State.LEFT, ready=False))
