"""A partition that this member leads, and who follows."""

from collections.abc import Set as AbstractSet

from clusterkit.store.protocol.entries import ReplicaSets, Term
from clusterkit.store.protocol.quorum import has_quorum
from clusterkit.store.protocol.replica import Replica


class QuorumGroup:
    """Partitions with the same holders, of which the same ones follow: one answer of a follower counts for all of them.

    >>> group = QuorumGroup("a/1", (("a/1", "b/1", "c/1"),), frozenset({"b/1"}))
    >>> group.has_quorum({"b/1"}), group.has_quorum({"c/1"})
    (True, False)
    """

    __slots__ = ("_followers", "_leader", "_sets", "_verdicts")

    def __init__(self, leader: str, sets: ReplicaSets, followers: frozenset[str]) -> None:
        self._leader = leader
        self._sets = sets
        self._followers = followers
        self._verdicts: dict[frozenset[str], bool] = {}  # each message asks, and there are few sets of followers

    def has_quorum(self, answered: AbstractSet[str]) -> bool:
        """Return whether the leader and the followers that have answered are a majority."""
        counted = self._followers & answered
        if (verdict := self._verdicts.get(counted)) is None:
            verdict = self._verdicts[counted] = has_quorum(self._sets, {self._leader, *counted})
        return verdict


class Led:
    """A partition that this member leads."""

    __slots__ = ("followers", "group", "part", "replica", "settled", "term")

    group: QuorumGroup

    def __init__(self, part: int, replica: Replica, term: Term) -> None:
        self.part = part
        self.replica = replica
        self.term = term
        self.followers: frozenset[str] = frozenset()
        """The holders that get each change, because their copies are equal to the leader's up to there."""
        self.settled = 0
        """The stamp of the last change that a majority has."""
