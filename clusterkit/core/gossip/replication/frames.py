"""The frames that replicas of the ring exchange: a change, a delta, or the full state.

A `Clock` says which events a replica knows. Counts are contiguous: a count of n means that events 1 to n of that
writer are known. A *floor* replaces the counts of all older incarnations of a name: their events count as known.
The *horizon* does the same for former members, whose names are then dropped: an incarnation below it that has no count
was removed.

An `EntryChange` is one event, and names the events that it depends on. A `Delta` has exactly what a replica with a
given clock, its *base*, lacks. A `Full` is a whole state, which is also saved to the state file.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Writer

HORIZON = "clusterkit.horizon"
"""The name whose floor is the horizon. It is stored and passed on like any other floor."""


@dataclass(frozen=True, slots=True)
class Clock:
    """The known events: counts by writer, and by name the incarnation below which all events are known.

    >>> clock = Clock({Writer("a", 7): 3}, {"a": 7})
    >>> clock.covers(Writer("a", 7), 3), clock.covers(Writer("a", 7), 4), clock.covers(Writer("a", 6), 99)
    (True, False, True)
    """

    counts: Mapping[Writer, int]
    floors: Mapping[str, int]

    @property
    def horizon(self) -> int:
        """The incarnation below which former members may have been forgotten; 0 if none has been."""
        return self.floors.get(HORIZON, 0)

    def has_forgotten(self, writer: Writer) -> bool:
        """Return whether a writer is below the horizon and has no count, so that it cannot be a member (R14)."""
        return writer.incarnation < self.horizon and writer not in self.counts

    def covers(self, writer: Writer, n: int) -> bool:
        """Return whether the n-th event of the writer is known."""
        is_counted = self.counts.get(writer, 0) >= n
        return is_counted or writer.incarnation < self.floors.get(writer.name, 0) or self.has_forgotten(writer)


@dataclass(frozen=True, slots=True)
class EntryChange:
    """One event about a name: the entries that the name has afterwards, and the events that its writer knew.

    ``context`` has the newest known event of each writer about the name, including this event and
    the events that it replaced. ``fence`` is the highest removed incarnation of the name,
    ``floor`` the incarnation below which its counts are retired.
    """

    dot: Dot
    name: str
    siblings: Mapping[Dot, MemberEntry]
    context: Mapping[Writer, int]
    fence: int
    floor: int
    claim: Claim | None


@dataclass(frozen=True, slots=True)
class DeltaItem:
    """One changed name in a delta: its siblings, and the last event of each writer about it."""

    name: str
    siblings: Mapping[Dot, MemberEntry]
    log: Mapping[Writer, int]
    fence: int
    claim: Claim | None


@dataclass(frozen=True, slots=True)
class Delta:
    """The changes that a replica with the clock ``base`` lacks, from a sender whose clock is ``clock``."""

    base: Clock
    clock: Clock
    items: tuple[DeltaItem, ...]


@dataclass(frozen=True, slots=True)
class Full:
    """A whole state. ``forgotten`` says up to which events removal records were dropped."""

    clock: Clock
    entries: Mapping[str, Mapping[Dot, MemberEntry]]
    fences: Mapping[str, int]
    log: Mapping[Writer, Mapping[str, int]]
    forgotten: Mapping[Writer, int]
    claims: Mapping[str, Claim]


class Known(NamedTuple):
    """The highest known incarnation of a name, and the highest removed one; 0 for none."""

    incarnation: int
    fence: int


def known_in(full: Full, name: str) -> Known:
    """Return what a received state knows of a name, without what this node knows itself."""
    fence = full.fences.get(name, 0)
    incarnations = [fence, full.clock.floors.get(name, 0) - 1]
    incarnations += [entry.incarnation for entry in full.entries.get(name, {}).values()]
    incarnations += [writer.incarnation for writer in full.clock.counts if writer.name == name]
    if name in full.claims:
        incarnations.append(full.claims[name].incarnation)
    return Known(max(*incarnations, 0), fence)


class ChangeOutcome(Enum):
    """The outcome of delivering a change."""

    NEW = "new"  # incorporated, with the parked changes that waited for it
    KNOWN = "known"  # incorporated before
    PARKED = "parked"  # depends on a missing change
    CLOSED = "closed"  # dropped: its incarnation was removed or superseded, or `RingState.accepts` refused it


class MembershipVerdict(Enum):
    """Whether this process is a member of its ring, according to the state that it has received so far."""

    IN = "in"
    REMOVED = "removed"  # stops writing, accusing and probing
    SUPERSEDED = "superseded"  # a later incarnation of this name is known; stops as well
    UNANNOUNCED = "unannounced"  # announces itself again


@dataclass(frozen=True, slots=True)
class Safeguards:
    """The rules that keep the ring correct. Tests turn off one at a time, to show that it is needed."""

    causal_wait: bool = True  # a change waits for those that it depends on
    removal_frontier: bool = True  # a replica that lacks a forgotten removal gets the full state
    delta_base: bool = True  # a delta is applied only if its base clock is covered
    fences: bool = True  # entries of removed incarnations are deleted wherever they appear
    closed_incarnations: bool = True  # changes by removed or superseded incarnations are dropped
    full_reports: bool = True  # old counts are retired only when all members have confirmed that they know them
