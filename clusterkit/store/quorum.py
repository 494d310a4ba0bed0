"""Which answers are enough: a majority of each set of holders. Pure.

A holder is one member with one store, as ``name/id``: a member that lost its store is another holder. It is *gone* when it
can never answer again, because its member left the ring or came back without this store. If so many are gone that no
majority is left, all that remain must answer, and a new branch begins: what only the others had is lost.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from clusterkit.store.copy import Standing
from clusterkit.store.entries import Sets


def holders_of(sets: Sets) -> dict[str, None]:
    """Return all holders of some sets, in order.

    >>> list(holders_of((("a/1", "b/1"), ("c/1", "a/1"))))
    ['a/1', 'b/1', 'c/1']
    """
    return dict.fromkeys(holder for each in sets for holder in each)


def name_of(holder: str) -> str:
    """Return the member of a holder.

    >>> name_of("worker/2/5f")
    'worker/2'
    """
    return holder.rpartition("/")[0]


def have_majority(sets: Sets, answered: AbstractSet[str]) -> bool:
    """Return whether a majority of each set has answered.

    >>> have_majority((("a", "b", "c"),), {"a", "c"}), have_majority((("a", "b"), ("a", "c")), {"a", "b"})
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


def judge(sets: Sets, answered: AbstractSet[str], gone: AbstractSet[str]) -> ElectionResult:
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
            elected &= have_majority((each,), answered)
        else:
            forced = True
            elected &= all(holder in answered for holder in left)
    silent = tuple(holder for holder in holders_of(sets) if holder not in answered and holder not in gone)
    return ElectionResult(elected, forced, silent)


def newest(standings: Iterable[tuple[str, Standing]]) -> dict[str, tuple[str, Standing]]:
    """Return the newest copy of each branch, with its holder, by branch; that of the latest reign comes first."""
    best: dict[str, tuple[str, Standing]] = {}
    for holder, standing in sorted(standings, key=lambda each: each[1].rank, reverse=True):
        if standing.tip.stamp and not any(_has(other, standing) for _, other in best.values()):
            best.setdefault(standing.reign.branch, (holder, standing))
    return best


def _has(one: Standing, other: Standing) -> bool:
    """Return whether a branch has taken in all of a copy of another one."""
    tip = other.tip
    return one.reign.branch != other.reign.branch and tip.stamp <= one.history.get(tip.reign.branch)
