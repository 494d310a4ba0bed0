"""Which events a clock covers, and the highest incarnation of a name in a received state."""

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import Clock, Full, known_in

A = Writer("a", 7)
EMPTY = Full(Clock({}, {}), {}, {}, {}, {}, {})


def test_clock_covers_counted_events_and_incarnations_below_the_floor() -> None:
    clock = Clock({A: 3}, {"a": 7})
    assert [clock.covers(A, n) for n in (1, 3, 4)] == [True, True, False]
    assert clock.covers(Writer("a", 6), 99)
    assert not clock.covers(Writer("b", 6), 1)


def test_known_in_returns_zeros_for_an_empty_state() -> None:
    assert known_in(EMPTY, "a") == (0, 0)


def test_known_in_returns_the_highest_incarnation_in_any_part_of_the_state() -> None:
    stamp = WriteStamp(1, *A)
    entries = {"a": {Dot(A, 1): MemberEntry(7, stamp, "h", 1, b"", stamp, 1)}}
    fences, floors, counts, claims = {"a": 3}, {"a": 10}, {Writer("a", 8): 1}, {"a": Claim(12, 0, Rank.ALIVE, False)}
    assert known_in(Full(Clock({}, {}), {}, fences, {}, {}, {}), "a") == (3, 3)
    assert known_in(Full(Clock({}, {}), entries, fences, {}, {}, {}), "a") == (7, 3)
    assert known_in(Full(Clock(counts, {}), entries, fences, {}, {}, {}), "a") == (8, 3)
    assert known_in(Full(Clock(counts, floors), entries, fences, {}, {}, {}), "a") == (9, 3)
    assert known_in(Full(Clock(counts, floors), entries, fences, {}, {}, claims), "a") == (12, 3)
    assert known_in(Full(Clock(counts, floors), entries, fences, {}, {}, claims), "b") == (0, 0)
