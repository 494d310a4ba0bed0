"""The order of stamps and claims, and how sibling entries resolve to one entry."""

from dataclasses import replace

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp, resolve

A, B = Writer("a", 7), Writer("b", 8)
ENTRY = MemberEntry(7, WriteStamp(5, *A), "10.0.0.1", 7022, b"", WriteStamp(5, *A), 1)


def test_stamps_are_ordered_by_time_then_writer() -> None:
    assert WriteStamp(5, "b", 1) < WriteStamp(6, "a", 1)
    assert WriteStamp(5, "a", 2) < WriteStamp(5, "b", 1)
    assert WriteStamp(5, "a", 1) < WriteStamp(5, "a", 2)


def test_claims_are_ordered_by_incarnation_then_number_then_rank() -> None:
    accused = Claim(7, 1, Rank.DOWN, True)
    assert Claim(7, 1, Rank.SUSPECT, True) < accused < Claim(7, 2, Rank.ALIVE, True) < Claim(8, 0, Rank.ALIVE, False)
    assert Rank.ALIVE < Rank.SUSPECT < Rank.DOWN < Rank.LEFT


def test_single_sibling_resolves_to_itself() -> None:
    assert resolve({Dot(A, 1): ENTRY}) is ENTRY


def test_siblings_resolve_to_the_newest_address_and_the_newest_weight() -> None:
    moved = replace(ENTRY, announced=WriteStamp(9, *A), host="10.0.0.2")
    weighed = replace(ENTRY, weighed=WriteStamp(6, *B), weight=9)
    assert resolve({Dot(A, 2): moved, Dot(B, 1): weighed}) == replace(moved, weighed=WriteStamp(6, *B), weight=9)


def test_address_of_the_higher_incarnation_wins_regardless_of_stamps() -> None:
    later = replace(ENTRY, incarnation=9, announced=WriteStamp(1, "a", 9), host="10.0.0.9")
    assert resolve({Dot(A, 1): ENTRY, Dot(Writer("a", 9), 1): later}).host == "10.0.0.9"
