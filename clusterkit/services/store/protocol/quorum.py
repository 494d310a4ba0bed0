"""Quorums: a majority of each replica set of a configuration. Pure.

A configuration has one set, or several while it changes. This is the joint consensus of Ongaro and Ousterhout, "In Search of
an Understandable Consensus Algorithm" (2014), section 6.
"""

from collections.abc import Callable, Container

from clusterkit.services.store.protocol.entries import ReplicaSets


def voters_of(sets: ReplicaSets) -> dict[str, None]:
    """Return the replicas of all sets, in order.

    >>> list(voters_of((("a/1", "b/1"), ("c/1", "a/1"))))
    ['a/1', 'b/1', 'c/1']
    """
    return {voter: None for voters in sets for voter in voters}


def name_of(replica: str) -> str:
    """Return the name of the member that created a replica.

    >>> name_of("worker-2/d0badcafe")
    'worker-2'
    """
    return replica.rpartition("/")[0]


def has_quorum(sets: ReplicaSets, answered: Container[str]) -> bool:
    """Return whether a majority of each set has answered. An unknown (empty) configuration never has a quorum.

    >>> has_quorum((("a", "b", "c"),), {"a", "c"}), has_quorum((("a", "b"), ("a", "c")), {"a", "b"}), has_quorum((), {"a"})
    (True, False, False)
    """
    return bool(sets) and all(2 * sum(map(answered.__contains__, voters)) > len(voters) for voters in sets)


def has_all_survivors(sets: ReplicaSets, answered: Container[str], is_lost: Callable[[str], bool]) -> bool:
    """Return whether each set has a quorum, or has permanently lost its majority and all its other replicas have answered.

    >>> has_all_survivors((("a", "b", "c"),), {"a"}, {"b", "c"}.__contains__)
    True
    >>> has_all_survivors((("a", "b", "c"),), {"a"}, {"b"}.__contains__)
    False
    """
    return all(
        has_quorum((voters,), answered) or all(voter in answered or is_lost(voter) for voter in voters)
        for voters in sets
    )
