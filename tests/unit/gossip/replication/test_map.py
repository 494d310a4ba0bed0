"""Entries, fences and claims of one replica, with the digests over them."""

from dataclasses import replace

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.map import STRANGERS, RingMap

A = Writer("a", 7)
ENTRY = MemberEntry(7, WriteStamp(5, *A), "10.0.0.1", 7022, b"", WriteStamp(5, *A), 1)
LATER = replace(ENTRY, incarnation=9, announced=WriteStamp(6, "a", 9))
DOT, DOT2 = Dot(A, 1), Dot(Writer("a", 9), 1)
ALIVE = Claim(7, 0, Rank.ALIVE, ready=True)


def test_a_name_is_visible_while_it_has_an_entry() -> None:
    its = RingMap()
    assert its.entry("a") is None
    its.set_siblings("b", {DOT: ENTRY})
    its.set_siblings("a", {DOT2: LATER, DOT: ENTRY})
    assert list(its.names()) == ["a", "b"]
    assert its.entry("a") == replace(LATER, weighed=ENTRY.weighed)
    assert its.siblings("a") == {DOT: ENTRY, DOT2: LATER}
    its.set_siblings("a", {})
    assert "a" not in its
    assert len(its) == 1
    assert its.siblings("a") == {}


def test_fence_deletes_existing_and_later_arriving_entries_of_fenced_incarnations() -> None:
    its = RingMap()
    its.set_siblings("a", {DOT: ENTRY, DOT2: LATER})
    its.raise_fence("a", 7)
    assert its.siblings("a") == {DOT2: LATER}
    its.raise_fence("a", 3)
    assert its.fences == {"a": 7}
    its.raise_fence("a", 9)
    its.set_siblings("a", {DOT: ENTRY})
    assert "a" not in its


def test_without_fences_nothing_is_deleted() -> None:
    its = RingMap(fenced=False)
    its.raise_fence("a", 9)
    its.set_siblings("a", {DOT: ENTRY})
    assert "a" in its


def test_lower_claim_does_not_replace_a_higher_claim() -> None:
    its = RingMap()
    its.set_siblings("a", {DOT: ENTRY})
    assert its.merge_claim("a", ALIVE)
    assert its.merge_claim("a", ALIVE._replace(rank=Rank.DOWN))
    assert not its.merge_claim("a", ALIVE)
    assert its.claim("a").rank is Rank.DOWN


def test_claim_of_an_older_incarnation_is_ignored() -> None:
    its = RingMap()
    assert its.claim("a") == Claim(0, 0, Rank.ALIVE, ready=False)
    its.merge_claim("a", ALIVE)
    assert its.stored_claim("a") == its.claim("a") == ALIVE  # a former member's claim is still remembered
    its.set_siblings("a", {DOT: ENTRY})
    assert its.stored_claim("a") == its.claim("a") == ALIVE
    its.set_siblings("a", {DOT2: LATER})
    assert its.claim("a") == Claim(9, 0, Rank.ALIVE, ready=False)
    assert its.stored_claim("a") is None


def test_incarnation_is_the_highest_among_entry_claim_and_fence() -> None:
    its = RingMap()
    assert its.incarnation("a") == 0
    its.set_siblings("a", {DOT: ENTRY})
    assert its.incarnation("a") == 7
    its.merge_claim("a", ALIVE._replace(incarnation=8))
    assert its.incarnation("a") == 8
    its.raise_fence("a", 10)
    assert its.incarnation("a") == 10


def test_changes_are_listed_in_order_and_once() -> None:
    its = RingMap()
    its.set_siblings("b", {DOT: ENTRY})
    its.set_siblings("a", {DOT: ENTRY})
    its.set_siblings("b", {DOT: ENTRY, DOT2: LATER})
    assert its.take_changed() == ["b", "a"]
    its.set_siblings("a", {DOT: ENTRY})
    assert its.take_changed() == []
    its.merge_claim("a", ALIVE)
    its.raise_fence("c", 1)
    assert its.take_changed() == ["a", "c"]


def test_equal_maps_have_equal_digests_whatever_their_history() -> None:
    one, two = RingMap(), RingMap()
    one.set_siblings("a", {DOT: ENTRY})
    one.set_siblings("a", {DOT: ENTRY, DOT2: LATER})
    one.merge_claim("a", ALIVE)
    one.raise_fence("c", 3)
    one.raise_fence("c", 5)
    one.raise_fence("a", 7)
    two.raise_fence("a", 7)
    two.raise_fence("c", 5)
    two.set_siblings("a", {DOT: ENTRY, DOT2: LATER})
    assert (one.digest, one.view, one.claims_digest) == (two.digest, two.view, two.claims_digest)
    two.merge_claim("a", ALIVE._replace(incarnation=9))
    assert one.claims_digest != two.claims_digest
    assert (one.digest, one.view) == (two.digest, two.view)
    two.set_siblings("a", {})
    assert two.claims_digest == 0
    assert one.view != two.view


def test_a_sibling_changes_the_digest_and_not_the_view() -> None:
    its = RingMap()
    its.set_siblings("a", {DOT: ENTRY})
    digest, view = its.digest, its.view
    its.set_siblings("a", {DOT: ENTRY, Dot(A, 2): replace(ENTRY, weight=2)})
    assert its.digest != digest
    assert its.view == view


def test_claims_about_non_members_are_bounded() -> None:
    its = RingMap()
    its.set_siblings("member", {DOT: ENTRY})
    its.merge_claim("member", ALIVE)
    for number in range(STRANGERS + 1):
        its.merge_claim(f"n{number}", ALIVE)
    assert its.claim("n0").incarnation == 0
    assert its.claim("n1") == its.claim(f"n{STRANGERS}") == its.claim("member") == ALIVE
    its.set_siblings("n1", {DOT: ENTRY})
    its.merge_claim("another", ALIVE)
    assert its.claim("n1") == its.claim("n2") == ALIVE
