"""Periodic upkeep of the ring."""

import pytest

from clusterkit.core.gossip.protocol.upkeep import Upkeep
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.state import RingState

NOW = 100.0


class Home:
    """A member "b", the others that it knows, and its upkeep."""

    def __init__(self, others: str = "ac", ttl: float = 60.0, auto: float | None = None) -> None:
        self.ring = RingState(Writer("b", 10))
        self.view = MemberView(self.ring)
        self.keeping = Upkeep(self.ring, self.view, ttl, auto)
        self.ring.announce("10.0.0.2", 7022, b"", 0.0)
        for name in others:
            self.ring.deliver(RingState(Writer(name, 1)).announce("10.0.0.1", 7022, b"", 0.0), 0.0)
        self.look(NOW)

    def look(self, now: float) -> None:
        for name in self.ring.take_changed():
            self.view.update(name, now)

    def fall(self, name: str, now: float) -> None:
        self.ring.merge_claim(name, Claim(1, 0, Rank.DOWN, False))
        self.look(now)


def test_upkeep_runs_only_after_start_and_at_its_interval() -> None:
    home = Home()
    assert (home.keeping.next_deadline, home.keeping.run(NOW, settled=True)) == (None, [])
    home.keeping.start(NOW)
    assert home.keeping.next_deadline == NOW + 5
    assert home.keeping.run(NOW + 4.9, settled=True) == []
    assert home.keeping.next_deadline == NOW + 5
    assert home.keeping.run(NOW + 5, settled=True) == []
    assert home.keeping.next_deadline == NOW + 10


def test_records_of_removals_are_forgotten_when_they_are_old() -> None:
    home = Home(ttl=60.0)
    home.keeping.start(NOW)
    home.ring.remove("c")
    home.look(NOW)
    home.keeping.run(NOW + 59, settled=True)
    assert home.ring.removed() == ["c"]
    home.keeping.run(NOW + 64, settled=True)
    assert home.ring.removed() == []


@pytest.mark.parametrize(("settled", "retired"), [(True, 1), (False, 0)])
def test_only_a_settled_member_retires_its_earlier_incarnations(settled: bool, retired: int) -> None:
    earlier = RingState(Writer("b", 9))
    earlier.announce("10.0.0.2", 7022, b"", 0.0)
    home = Home(others="")
    home.ring.merge(earlier.full(), 0.0)
    home.keeping.start(NOW)
    assert len(home.keeping.run(NOW + 5, settled=settled)) == retired


def test_first_member_of_a_majority_removes_a_member_that_stays_down() -> None:
    home = Home(others="cd", auto=60.0)
    home.keeping.start(NOW)
    home.fall("c", NOW)
    assert home.keeping.run(NOW + 59, settled=True) == []
    assert [change.name for change in home.keeping.run(NOW + 64, settled=True)] == ["c"]


@pytest.mark.parametrize(("others", "fallen"), [("ac", "c"), ("c", "c"), ("cde", "cd")])
def test_no_automatic_removal_by_other_members_or_without_a_majority(others: str, fallen: str) -> None:
    home = Home(others=others, auto=60.0)
    home.keeping.start(NOW)
    for name in fallen:
        home.fall(name, NOW)
    assert home.keeping.run(NOW + 100, settled=True) == []


def test_a_member_that_has_regained_its_majority_waits_for_the_other_links():
    home = Home(others="cd", auto=60.0)
    home.keeping.start(NOW)
    home.fall("c", NOW)
    home.view.update("d", NOW, is_unheard=True)
    assert home.keeping.run(NOW + 100, settled=True) == []

    home.view.update("d", NOW + 104)
    assert home.keeping.run(NOW + 120, settled=True) == []
    assert [change.name for change in home.keeping.run(NOW + 125, settled=True)] == ["c"]


def test_a_removal_waits_until_a_majority_has_answered_a_sweep():
    home = Home(others="cd", auto=2.0)
    home.keeping.start(NOW)
    home.fall("c", NOW)
    assert home.keeping.run(NOW + 5, settled=True, silent=["c", "d"]) == []
    assert [change.name for change in home.keeping.run(NOW + 10, settled=True, silent=["c"])] == ["c"]


def test_automatic_removal_is_off_by_default() -> None:
    home = Home(others="cd")
    home.keeping.start(NOW)
    home.fall("c", NOW)
    assert home.keeping.run(NOW + 10_000, settled=True) == []
