"""Whether all partitions of a store have their copies, from what each member says of its own. Pure."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from clusterkit.core.dataclass import dataclass
from clusterkit.store.protocol.entries import ReplicaSets
from clusterkit.store.protocol.quorum import has_quorum


@dataclass(frozen=True, slots=True)
class StoreStatus:
    """How the copies of a store are.

    Its keys are in up to 256 partitions, which it shares with the other stores that have as many ``copies``.
    """

    keys: int
    partitions: int
    under_replicated: int
    """Partitions with fewer up-to-date copies than they should have, because a member is down or still copies them."""

    moving: int
    """Partitions whose copies move to other members."""

    unavailable: int
    """Partitions that no majority answers for: their keys can be neither read nor written now."""

    can_stop: bool
    """Whether any one member may be stopped now: all keys stay available, and nothing is lost."""


class Holding(NamedTuple):
    """What one member holds of all stores."""

    keys: int
    keys_led: int
    partitions: int
    partitions_led: int
    under_replicated: int
    """Partitions that it leads, and that have fewer up-to-date copies than they should."""


class Report(NamedTuple):
    """What a member says of its copies, as it sends it."""

    holder: str
    held: Sequence[Any]
    """The partitions that it knows, each with the number and leader of the term that its copy follows."""
    led: Sequence[Any]
    """For each partition that it leads: the partition, the number of keys, the sets of holders, and the followers."""


def status_of(
    parts: Iterable[int], reports: Collection[Report], wanted: Callable[[int], tuple[str, ...]]
) -> StoreStatus:
    """Sum up the reports of all members that answered. ``wanted`` returns the holders that a partition should have."""
    follows: dict[tuple[str, int], tuple[int, str]] = {}  # by holder and partition
    for report in reports:
        for at in range(0, len(report.held), 3):
            part, number, leader = report.held[at : at + 3]
            follows[report.holder, part] = number, leader
    led = {each[0]: (report.holder, each) for report in reports for each in report.led}
    known = {part for _, part in follows}
    answered = {report.holder for report in reports}
    keys = under_replicated = moving = unavailable = 0
    can_stop = True
    for part in parts:
        if part not in led:
            if part in known or not has_quorum((wanted(part),), answered):
                unavailable += 1
                can_stop = False
            continue
        leader, (_, count, its_sets, followers) = led[part]
        term = follows[leader, part]
        current = {leader, *(each for each in followers if follows.get((each, part)) == term)}
        should = wanted(part)
        sets = tuple(tuple(each) for each in its_sets)
        keys += count
        under_replicated += len(current) < len(should)
        moving += sets != (should,)
        can_stop &= _can_miss_one(sets, current)
    return StoreStatus(keys, len(known), under_replicated, moving, unavailable, can_stop)


def _can_miss_one(sets: ReplicaSets, current: Collection[str]) -> bool:
    """Return whether a majority of each set is left when any one of the up-to-date copies is gone."""
    return all(2 * (sum(holder in current for holder in each) - 1) > len(each) for each in sets)
