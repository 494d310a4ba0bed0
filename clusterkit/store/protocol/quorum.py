"""Which answers are enough: a majority of each set of holders. Pure.

A holder is one member with one store, as ``name/id``: a member that lost its store is another holder. It is *gone* when it
can never answer again, because its member left the ring or came back without this store. If so many are gone that no
majority is left, all that remain must answer, and a new branch begins: what only the others had is lost.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from clusterkit.store.protocol.entries import ReplicaSets
from clusterkit.store.protocol.replica import ReplicaStatus


def voters_of(sets: ReplicaSets) -> dict[str, None]:
    """Return all holders of some sets, in order.

    >>> list(voters_of((("a/1", "b/1"), ("c/1", "a/1"))))
    ['a/1', 'b/1', 'c/1']
    """
    return dict.fromkeys(holder for each in sets for holder in each)


def name_of(holder: str) -> str:
    """Return the member of a holder.

    >>> name_of("worker/2/5f")
    'worker/2'
    """
    return holder.rpartition("/")[0]


def has_quorum(sets: ReplicaSets, answered: AbstractSet[str]) -> bool:
    """Return whether a majority of each set has answered.

    >>> has_quorum((("a", "b", "c"),), {"a", "c"}), has_quorum((("a", "b"), ("a", "c")), {"a", "b"})
    (True, False)
    """
    return all(2 * len(answered & frozenset(each)) > len(each) for each in sets)


class ElectionResult(NamedTuple):
    """Whether a member may lead a partition."""

    elected: bool
    forced: bool
    """Whether a majority is gone for good, so that a new branch begins."""
    silent: tuple[str, ...]
    """The holders that were needed and did not answer."""


def judge(sets: ReplicaSets, answered: AbstractSet[str], gone: AbstractSet[str]) -> ElectionResult:
    """Return whether enough holders have promised to follow a new leader.

    >>> judge((("a", "b", "c"),), {"a", "b"}, frozenset())
    ElectionResult(elected=True, forced=False, silent=('c',))
    >>> judge((("a", "b", "c"),), {"a"}, {"b", "c"})
    ElectionResult(elected=True, forced=True, silent=())
    """
    elected, forced = True, False
    for each in sets:
        left = [holder for holder in each if holder not in gone]
        if 2 * len(left) > len(each):
            elected &= has_quorum((each,), answered)
        else:
            forced = True
            elected &= all(holder in answered for holder in left)
    silent = tuple(holder for holder in voters_of(sets) if holder not in answered and holder not in gone)
    return ElectionResult(elected, forced, silent)


def newest(standings: Iterable[tuple[str, ReplicaStatus]]) -> dict[str, tuple[str, ReplicaStatus]]:
    """Return the newest copy of each branch, with its holder, by branch; that of the latest term comes first."""
    best: dict[str, tuple[str, ReplicaStatus]] = {}
    for holder, status in sorted(standings, key=lambda each: each[1].rank, reverse=True):
        if status.last.stamp and not any(_has(other, status) for _, other in best.values()):
            best.setdefault(status.term.branch, (holder, status))
    return best


def _has(one: ReplicaStatus, other: ReplicaStatus) -> bool:
    """Return whether a branch has taken in all of a copy of another one."""
    last = other.last
    return one.term.branch != other.term.branch and last.stamp <= one.history.get(last.term.branch)
