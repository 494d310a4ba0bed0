"""Whether the promises of an election are enough, and from which state the new leader continues. Pure.

A candidate does not trust its own configuration, which may be outdated. It needs a quorum of the configuration of the most
up-to-date replica that it has heard of, and asks that configuration's voters in turn.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from clusterkit.services.store.protocol.entries import ReplicaSets
from clusterkit.services.store.protocol.placement import View
from clusterkit.services.store.protocol.quorum import has_all_survivors, has_quorum, voters_of
from clusterkit.services.store.protocol.replica import ReplicaStatus


class Branch(NamedTuple):
    """One branch, as far as the replicas that answered know it."""

    latest: ReplicaStatus
    """The status with the highest rank, which may be a tombstone or a record of the catalog."""
    source: str
    """The most up-to-date replica with data; empty if there is none."""
    sets: ReplicaSets
    """The configuration that must have a quorum."""


class VoteTally:
    """The state of an election, from the ``promises`` of replicas by their ids.

    ``hints`` are further statuses, such as the catalog's records. They tell of configurations, but are no votes.
    """

    def __init__(self, promises: Mapping[str, ReplicaStatus], hints: Collection[ReplicaStatus]) -> None:
        self._promises = promises
        known = [status for status in (*promises.values(), *hints) if status.knows]
        every = [self._branch(name, known) for name in dict.fromkeys(status.term.branch for status in known)]
        self.branches = [one for one in every if not any(other.latest.supersedes(one.latest) for other in every)]
        """The branches that no other branch has continued."""
        sources = {branch.source: promises[branch.source] for branch in every if branch.source}
        self.sources = {
            source: status
            for source, status in sources.items()
            if not any(other.supersedes(status) for other in sources.values())
        }
        """The replicas whose data the new leader needs, one for each branch."""
        configs = [branch.sets for branch in self.branches] or [status.sets for status in (*promises.values(), *hints)]
        self.sets = _joined(configs)
        """All replica sets that matter."""

    def _branch(self, name: str, known: Iterable[ReplicaStatus]) -> Branch:
        latest = max((s for s in known if s.term.branch == name), key=lambda status: (status.rank, status.has_data))
        holders = {voter: s for voter, s in self._promises.items() if s.has_data and s.term.branch == name}
        if not holders:
            return Branch(latest, "", latest.sets)
        source = max(holders, key=lambda voter: holders[voter].rank)
        return Branch(latest, source, _joined([holders[source].sets, latest.sets]))

    @property
    def quorate(self) -> list[Branch]:
        """The branches that have data and a quorum of promises. One such branch is enough to win the election."""
        return [branch for branch in self.branches if branch.source and has_quorum(branch.sets, self._promises)]

    def lost(self, view: View) -> tuple[str, ...]:
        """Return the lost voters that the partition may continue without; empty if it must wait for a replica.

        If all voters have answered and no voter has the data, all voters count as lost: their directories were restored
        from a time before they had the data.
        """
        if not has_all_survivors(self.sets, self._promises, view.is_lost):
            return ()
        if self.branches and not self.missing() and not self.quorate:
            return tuple(voters_of(self.sets))
        return tuple(filter(view.is_lost, self.missing()))

    @property
    def is_complete(self) -> bool:
        """Whether the sources have every committed change: each possible quorum includes a replica that has promised.

        For a set of even size, half of its replicas are enough, although they are no quorum: one of two, for example.
        """
        is_covered = all(2 * sum(voter in self._promises for voter in voters) >= len(voters) for voters in self.sets)
        return is_covered and all(branch.source for branch in self.branches)

    def is_blocked(self, view: View) -> bool:
        """Return whether the partition has no quorum in this tally, or only a quorum that lacks the data."""
        return not (self.quorate if self.branches else has_quorum(self.sets, set(view.reachable(voters_of(self.sets)))))

    def missing(self) -> list[str]:
        """Return the voters that have not promised."""
        return [voter for voter in voters_of(self.sets) if voter not in self._promises]


def _joined(configs: Iterable[ReplicaSets]) -> ReplicaSets:
    return tuple(dict.fromkeys(voters for sets in configs for voters in sets))
