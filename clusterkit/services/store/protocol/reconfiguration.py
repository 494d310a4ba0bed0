"""How a leader moves its partition to the replica set that the view proposes. Pure.

This is the joint consensus of Ongaro's "Consensus: Bridging Theory and Practice", section 4.3. It has four steps:

1. `_catch_up`: the new replicas follow without a vote, as guests.
2. `_enter_joint`: the leader writes a configuration of the new and the old set.
3. `_leave_joint`: it writes the new set alone.
4. `_retire_former_voters`: it releases their replicas, and hands the leadership to the first new voter.

Invariants:

- Steps 2 to 4 begin only when the current configuration is committed in this term (`Leader.is_configured`).
- In a joint configuration, the new set comes first, and a quorum is a majority of each set. So any two quorums of
  consecutive configurations have a replica in common.
- The next step follows from the configuration in the log, so a new leader continues a move that it did not begin.

Every change is a commit of the partition itself, so a wrong view can cause a needless move, but never a second quorum.
"""

from collections import defaultdict

from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.follower import release
from clusterkit.services.store.protocol.leader import Leader
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.services.store.protocol.messages import Release, TakeOver
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import voters_of

CALM = 5.0  # seconds without a change of members before replicas move only to be spread better
_HAND_OVER_RETRY = 1.0  # seconds


class Reconfiguration:
    """The decisions of all leaders of one member about their replica sets."""

    def __init__(self, context: Context, leadership: Leadership) -> None:
        self.calm_at = 0.0
        self._context = context
        self._leadership = leadership
        self._releases: defaultdict[tuple[str, bool], list[int]] = defaultdict(list)
        self._hand_overs: defaultdict[str, list[int]] = defaultdict(list)

    def review(self, leader: Leader) -> float | None:
        """Take the next step in moving a partition, or step down if no quorum can be reached.

        Return when to review the partition again; None if only an event makes that necessary.
        """
        context, sets = self._context, leader.replica.sets
        if not context.view.reaches_quorum(sets):
            self._leadership.step_down(leader.part)
            return None

        # Choose the target. A move that only spreads replicas better waits until the members have stopped changing. A
        # joint configuration keeps the target that it was made for, which is its first set.
        is_joint = len(sets) > 1
        is_waiting = context.now < self.calm_at and not self._is_urgent(leader)
        wanted = () if is_waiting or is_joint else context.wanted(leader.part, sets)
        leader.target = wanted or sets[0]

        self._catch_up(leader)
        if not leader.is_configured:
            return None

        # The current configuration is committed, so the next step may begin.
        if is_joint:
            self._leave_joint(leader)
        elif set(leader.target) != set(sets[0]):
            self._enter_joint(leader)
        elif leader.target != sets[0]:  # another order of the same voters has the same quorums
            self._leadership.reconfigure(leader, (leader.target,), leader.replica.clock)
        elif retry_at := self._retire_former_voters(leader):
            return retry_at
        return self.calm_at if is_waiting else None

    # -- the four steps

    def _catch_up(self, leader: Leader) -> None:
        """Replicate to the reachable replicas of ``leader.target`` as guests, in addition to the current followers.

        A guest counts in no quorum, so the target replica set may still change.
        """
        leader.guests = dict.fromkeys(self._context.view.reachable((*leader.guests, *leader.target)))
        for follower in (*voters_of(leader.replica.sets), *leader.guests, *self._learners(leader)):
            self._leadership.connect(leader, follower)

    def _enter_joint(self, leader: Leader) -> None:
        """Add the target as a second set once its replicas follow this term, so that no commit waits for a download."""
        if all(voter in leader.acknowledged for voter in self._others_in_target(leader)):
            self._leadership.reconfigure(leader, (leader.target, *leader.replica.sets), leader.replica.clock)

    def _leave_joint(self, leader: Leader) -> None:
        """Drop the old set. A majority of that set has the joint configuration, so it cannot elect a leader alone."""
        self._leadership.reconfigure(leader, (leader.target,), leader.replica.clock)

    def _retire_former_voters(self, leader: Leader) -> float | None:
        """Release the guests and hand the leadership over, once the reachable voters have the new set.

        Return when to ask the first voter again to take over; None if no such request is pending.

        A former voter deletes its data only if every current voter has the new configuration, and so the data.
        """
        if not all(map(leader.has_config, self._others_in_target(leader))):
            return None
        self._release_guests(leader)
        return self._hand_over(leader)

    # -- their conditions and messages

    def _others_in_target(self, leader: Leader) -> list[str]:
        """Return the reachable replicas of the target, without the leader's own."""
        return [voter for voter in self._context.view.reachable(leader.target) if voter != self._context.me]

    def _is_urgent(self, leader: Leader) -> bool:
        """Return whether a partition has too few voters, or a voter that must go.

        Any other move waits, so that a program that joins only briefly moves no replicas.
        """
        context, part, sets = self._context, leader.part, leader.replica.sets
        allowed = {peer.replica for peer in context.view.candidates(sets)}
        has_too_few = len(sets[0]) < context.copies(part) and len(sets[0]) < len(context.wanted(part, sets))
        return has_too_few or not allowed.issuperset(sets[0]) or context.replaces_overdue(part, sets)

    def _learners(self, leader: Leader) -> list[str]:
        """Return the replicas that always follow without a vote: every member follows the catalog."""
        if leader.part != CATALOG:
            return []
        return list(self._context.view.peers)

    def _must_keep(self, leader: Leader) -> bool:
        """Return whether former voters must keep their data, because some current voter may lack it."""
        return not all(map(leader.has_config, leader.replica.sets[0]))

    def _release_guests(self, leader: Leader) -> None:
        """Release the guests that have the configuration, except those that will vote as soon as the ring is calm."""
        context, keep = self._context, self._must_keep(leader)
        for guest in list(leader.guests):
            if guest == context.me or guest in leader.replica.sets[0]:
                del leader.guests[guest]
            elif leader.has_config(guest) and guest not in context.wanted(leader.part, leader.replica.sets):
                del leader.guests[guest]
                if leader.part != CATALOG:
                    self._leadership.disconnect(leader, guest)
                self._releases[guest, keep].append(leader.part)

    def _hand_over(self, leader: Leader) -> float | None:
        """Let the first voter lead. A leader that is no voter any more steps down, and releases its own replica."""
        context, voters = self._context, leader.replica.sets[0]
        first = context.view.reachable(voters)[0]
        if context.me not in voters:
            keep = self._must_keep(leader)
            self._hand_overs[first].append(leader.part)
            self._leadership.step_down(leader.part)
            release(context, [leader.part], keep=keep)
        elif first == voters[0] != context.me:
            if leader.handed_over_at + _HAND_OVER_RETRY <= context.now:
                leader.handed_over_at = context.now
                self._hand_overs[first].append(leader.part)
            return leader.handed_over_at + _HAND_OVER_RETRY
        return None

    def flush(self) -> None:
        """Send the requests of this step, one of each kind to each replica."""
        for (guest, keep), parts in self._releases.items():
            self._context.send(guest, Release(parts, keep))
        for voter, parts in self._hand_overs.items():
            self._context.send(voter, TakeOver(parts))
        self._releases.clear()
        self._hand_overs.clear()
