"""Works out whether all partitions have their replicas, from the reports of the members. This module is pure."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from clusterkit.base.added_fields import with_added_fields
from clusterkit.services.store.protocol.catalog import Loss
from clusterkit.services.store.protocol.entries import ReplicaSets
from clusterkit.services.store.protocol.placement import MAX_COPIES, View
from clusterkit.services.store.protocol.quorum import voters_of


@with_added_fields
@dataclass(frozen=True, slots=True)
class StoreStatus:
    """How well a store is replicated.

    Its keys are spread over up to 256 partitions, which it shares with the other stores that have the same ``copies``.
    """

    keys: int
    partitions: int
    under_replicated: int
    """Partitions with fewer up-to-date replicas than they should have, because a member is down or catching up."""

    moving: int
    """Partitions whose replicas are moving to other members."""

    unavailable: int
    """Partitions without a quorum: their keys can be neither read nor written now."""

    can_stop: bool
    """Whether any one member may be stopped now: all keys stay available, and nothing is lost."""

    survives_machine_loss: bool = field(default=False, compare=False)
    """Whether all keys would stay available without any one machine, or any one `Config.zone`."""

    waiting_for: tuple[str, ...] = field(default=(), compare=False)
    """The members that the unavailable partitions are waiting for."""

    losses: tuple[Loss, ...] = field(default=(), compare=False)
    """The occasions on which writes may have been lost, until an operator acknowledges them.

    The loss of a quorum is listed for 24 hours.
    """

    refused: tuple[str, ...] = field(default=(), compare=False)
    """The members that cannot use the store, because they bring another store that lacks its quorum."""

    may_fail: int | None = field(default=None, compare=False)
    """How many machines, or zones, may fail together now. None unless `Config.copies` is raised, and for a client."""


class Holding(NamedTuple):
    """Counts of the keys and partitions that one member holds and leads, over all stores."""

    keys: int
    keys_led: int
    partitions: int
    partitions_led: int
    under_replicated: int
    """Partitions that the member leads, and that have fewer up-to-date replicas than they should."""
    forced: int = 0
    """Partitions that the member has continued without a quorum since it started."""


class Report(NamedTuple):
    """A member's report on its replicas, in the form in which it is sent."""

    holder: str
    held: Sequence[Any]
    """The partitions that the member knows, each followed by the number and leader of its term."""
    led: Sequence[Any]
    """For each partition that the member leads: the partition, its number of keys, its replica sets and followers."""


class PartitionHealth(NamedTuple):
    """A partition that has a leader and a quorum."""

    keys: int
    sets: ReplicaSets
    current: frozenset[str]
    """The voters that are up to date."""


def health_of(reports: Collection[Report]) -> dict[int, PartitionHealth | None]:
    """Return the health of each partition that a report mentions. A partition without a leader maps to None."""
    terms: dict[tuple[str, int], tuple[int, str]] = {}  # by replica and partition
    for report in reports:
        for at in range(0, len(report.held), 3):
            part, number, leader = report.held[at : at + 3]
            terms[report.holder, part] = number, leader
    health: dict[int, PartitionHealth | None] = dict.fromkeys(part for _, part in terms)
    for report in reports:
        for part, keys, replica_sets, followers in report.led:
            sets, term = tuple(map(tuple, replica_sets)), terms[report.holder, part]
            current = {replica for replica in (report.holder, *followers) if terms.get((replica, part)) == term}
            health[part] = PartitionHealth(keys, sets, frozenset(current & voters_of(sets).keys()))
    return health


def status_of(health: Mapping[int, PartitionHealth | None], view: View, copies: Mapping[int, int]) -> StoreStatus:
    """Summarize some partitions. ``copies`` has the number of voters that each should have."""
    working = {part: partition for part, partition in health.items() if partition is not None}
    unavailable = len(health) - len(working)

    # The weakest replica set decides how many zones may fail.
    spare = [view.zones_to_spare(voters, one.current) for one in working.values() for voters in one.sets]
    may_fail = 0 if unavailable else min(spare, default=MAX_COPIES // 2)

    return StoreStatus(
        keys=sum(partition.keys for partition in working.values()),
        partitions=len(health),
        under_replicated=sum(
            is_under_replicated(view, copies[part], partition.sets, partition.current)
            for part, partition in working.items()
        ),
        moving=sum(
            (view.wanted(part, copies[part], partition.sets) or partition.sets[0],) != partition.sets
            for part, partition in working.items()
        ),
        unavailable=unavailable,
        can_stop=not unavailable and all(_can_miss_one(*partition[1:]) for partition in working.values()),
        survives_machine_loss=may_fail > 0,
        may_fail=may_fail,
    )


def is_under_replicated(view: View, copies: int, sets: ReplicaSets, current: Iterable[str]) -> bool:
    """Return whether a partition has fewer up-to-date voters than ``copies``, although the ring could provide more.

    A voter that is away may have been retired, so it is not missed until another disk could take its place. A disk
    that has failed on a running member counts as missing immediately.
    """
    disks = len(view.candidates(sets)) + len(view.failed)
    possible = max(sum(not view.is_away(voter) for voter in sets[0]), disks)
    return len(voters_of(sets).keys() & current) < min(copies, possible)


def _can_miss_one(sets: ReplicaSets, current: Collection[str]) -> bool:
    """Return whether a majority of each set is left when any one of the up-to-date replicas is gone."""
    return all(2 * (sum(voter in current for voter in voters) - 1) > len(voters) for voters in sets)
