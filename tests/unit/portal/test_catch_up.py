"""A watch that continues after a break."""

from clusterkit.portal.catch_up import CatchUp
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Resynced, Synced

ADA, BOB = KeyPut("ada", "1", "1"), KeyPut("bob", "1", "2")


def test_only_changes_are_reported_after_a_reconnect() -> None:
    known = CatchUp()
    assert [known.take(event) for event in (ADA, BOB, Synced())] == [[ADA], [BOB], [Synced()]]
    known.begin_again()
    later = KeyPut("bob", "2", "3")
    assert [known.take(event) for event in (later, Synced())] == [[later], [KeyDeleted("ada")]]
    assert known.take(KeyDeleted("ada")) == []
    assert known.take(KeyDeleted("bob", expired=True)) == [KeyDeleted("bob", expired=True)]


def test_reconnect_during_the_initial_state_still_reports_deletions() -> None:
    known = CatchUp()
    assert known.take(ADA) == [ADA]
    known.begin_again()
    assert [known.take(event) for event in (BOB, Synced())] == [[BOB], [KeyDeleted("ada"), Synced()]]


def test_resync_from_the_store_reports_only_the_differences() -> None:
    known = CatchUp()
    events = (ADA, BOB, Synced(), Resynced(), BOB, Synced())
    assert [known.take(event) for event in events] == [[ADA], [BOB], [Synced()], [], [], [KeyDeleted("ada")]]


def test_change_is_reported_even_if_the_version_number_is_reused() -> None:
    known = CatchUp()
    known.take(ADA)
    known.begin_again()
    assert known.take(KeyPut("ada", "2", "1")) == [KeyPut("ada", "2", "1")]
