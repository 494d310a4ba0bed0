"""A watch that continues after a break."""

from clusterkit.portal.catch_up import CatchUp
from clusterkit.store.changes import KeyDeleted, KeyPut, Resynced, Synced

ADA, BOB = KeyPut("ada", "1", "1"), KeyPut("bob", "1", "2")


def test_after_a_break_only_changes_are_new() -> None:
    known = CatchUp()
    assert [known.take(event) for event in (ADA, BOB, Synced())] == [[ADA], [BOB], [Synced()]]
    known.begin_again()
    later = KeyPut("bob", "2", "3")
    assert [known.take(event) for event in (later, Synced())] == [[later], [KeyDeleted("ada")]]
    assert known.take(KeyDeleted("ada")) == []
    assert known.take(KeyDeleted("bob", expired=True)) == [KeyDeleted("bob", expired=True)]


def test_a_break_within_the_state_hides_nothing() -> None:
    known = CatchUp()
    assert known.take(ADA) == [ADA]
    known.begin_again()
    assert [known.take(event) for event in (BOB, Synced())] == [[BOB], [KeyDeleted("ada"), Synced()]]


def test_a_store_that_lost_changes_begins_again_by_itself() -> None:
    known = CatchUp()
    events = (ADA, BOB, Synced(), Resynced(), BOB, Synced())
    assert [known.take(event) for event in events] == [[ADA], [BOB], [Synced()], [], [], [KeyDeleted("ada")]]


def test_a_portal_that_numbers_its_versions_again_hides_no_change() -> None:
    known = CatchUp()
    known.take(ADA)
    known.begin_again()
    assert known.take(KeyPut("ada", "2", "1")) == [KeyPut("ada", "2", "1")]
