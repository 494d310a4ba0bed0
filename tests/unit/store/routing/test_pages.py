"""A store in the order of its keys, from the pages of its members."""

from typing import Any

import pytest

from clusterkit.services.store.limits import unpack
from clusterkit.services.store.protocol.entries import Term
from clusterkit.services.store.routing import pages
from clusterkit.services.store.routing.pages import (
    Gathering,
    KeyScope,
    KeyUpdate,
    MemberPage,
    Position,
    page_of,
    promises_of,
    update_of,
    updates_in,
)
from clusterkit.services.store.routing.places import key_places
from tests.unit.store.copies import REIGN, copy_of, put

ROOM = 1 << 20
HOLDERS = ("a/1", "b/1", "c/1")


def keys(found: list[KeyUpdate]) -> list[str]:
    return [update.key for update in found]


def test_a_page_has_the_first_keys_of_all_partitions_in_order() -> None:
    copies = {7: copy_of(ada=1, carl=3, x=9), 8: copy_of(bob=2, abe=0), 9: copy_of()}
    found, last = page_of(copies, "", "", 0.0, ROOM)
    assert [(each.part, each.key, unpack(each.packed or b"")) for each in found] == [
        (8, "abe", 0),
        (7, "ada", 1),
        (8, "bob", 2),
        (7, "carl", 3),
        (7, "x", 9),
    ]
    assert last == ""
    assert keys(page_of(copies, "a", "", 0.0, ROOM)[0]) == ["abe", "ada"]
    assert keys(page_of(copies, "a", "abe", 0.0, ROOM)[0]) == ["ada"]
    assert keys(page_of(copies, "b", "a", 0.0, ROOM)[0]) == ["bob"]


def test_a_page_ends_when_it_is_full(monkeypatch: Any) -> None:
    copies = {7: copy_of(a="x" * 500, b="y" * 500, c="z" * 5_000, d=1)}
    assert page_of(copies, "", "", 0.0, 700)[1] == "a"
    found, last = page_of(copies, "", "b", 0.0, 700)  # one large value comes alone
    assert (keys(found), last) == (["c"], "c")
    monkeypatch.setattr(pages, "PAGE_KEYS", 3)
    found, last = page_of(copies, "", "", 0.0, ROOM)
    assert (keys(found), last) == (["a", "b", "c"], "c")
    assert page_of(copies, "", "c", 0.0, ROOM)[1] == ""


def test_the_scope_of_a_key_names_the_partition_to_which_it_is_written() -> None:
    whole, part = key_places("carts", 5)("zoë")
    assert KeyScope(5, whole).part == part


def test_siblings_count_for_the_size() -> None:
    replica = copy_of(a="x" * 100)
    before = replica.entries["a"]
    entry = put(replica, 5, "a", "y" * 100, siblings=[before._replace(base=before)])
    assert update_of(7, "a", before, 0.0).size < 250 < 500 < update_of(7, "a", entry, 0.0).size
    assert update_of(7, "a", None, 0.0).size < 150


class Cluster:
    """Members that answer with what they hold."""

    def __init__(self, parts=(7, 8, 9)) -> None:
        self.gathering = Gathering(parts)

    def add(
        self, holder: str, read: dict[int, Position], last: str = "", known: tuple[int, ...] = (), **values: int
    ) -> Any:
        """Add the page of a member; ``values`` are keys with the partitions that they are in."""
        fields = [field for key, part in values.items() for field in KeyUpdate(part, key, b"x", holder)]
        positions = [field for part, (term, stamp) in read.items() for field in (part, *term, stamp)]
        return self.gathering.add([MemberPage(holder, known, positions, fields, last)])


def test_page_is_complete_when_every_existing_partition_was_read() -> None:
    cluster = Cluster((7, 8))
    assert cluster.add("a/1", {7: Position(REIGN, 3)}, known=(7, 8), ada=7) == [8]
    assert cluster.add("b/1", {}, known=(9,)) == [8]  # created since then
    assert cluster.add("c/1", {8: Position(REIGN, 5)}, abe=8) == []
    page = cluster.gathering.page()
    assert keys(page.updates) == ["abe", "ada"]
    assert page.positions == {7: Position(REIGN, 3), 8: Position(REIGN, 5)}
    assert page.last == ""


def test_a_page_ends_where_the_first_member_stopped() -> None:
    cluster = Cluster()
    cluster.add("a/1", {7: Position(REIGN, 3)}, "m", a=7, m=7)
    cluster.add("b/1", {8: Position(REIGN, 3)}, "k", b=8, k=8)
    cluster.add("c/1", {9: Position(REIGN, 3)}, "", c=9, z=9)
    page = cluster.gathering.page()
    assert (keys(page.updates), page.last) == (["a", "b", "c", "k"], "k")


def test_a_partition_that_was_read_at_two_leaders_counts_at_the_later_one() -> None:
    later = Term(2, "b/1", REIGN.branch)
    for first, second in (((REIGN, "a/1"), (later, "b/1")), ((later, "b/1"), (REIGN, "a/1"))):
        cluster = Cluster()
        for term, holder in (first, second):
            cluster.add(holder, {7: Position(term, 3)}, **{"deleted" if term == REIGN else "new": 7})  # type: ignore[arg-type]
        assert keys(cluster.gathering.page().updates) == ["new"]
        assert cluster.gathering.page().positions == {7: Position(later, 3)}


def test_updates_survive_packing_into_a_flat_list() -> None:
    updates = [KeyUpdate(7, "ada", b"x", "1"), KeyUpdate(8, "bob", None, stamp=5, expired=True)]
    assert list(updates_in([field for update in updates for field in update])) == updates


def unconfirmed(sets, promises: dict[str, tuple[int, str]]) -> Gathering:
    """Gather a page that a/1 has read in term 1 of the partitions 7 and 8. ``promises`` are those for partition 8."""
    read = [7, *REIGN, 3, 8, *REIGN, 5]
    found = []
    for holder, promised in promises.items():
        replicas = {7: copy_of(), 8: copy_of()}
        replicas[8].promise(*promised)
        led = ([*KeyUpdate(8, "ada", b"x")], "", [(sets, read)]) if holder == "a/1" else ([], "", [])
        found.append(MemberPage(holder, [], [], *led, promises_of(replicas, range(10))))
    gathering = Gathering((7, 8))
    gathering.add(found)
    return gathering


@pytest.mark.parametrize("third", [{}, {"c/1": (2, "c/1")}])
def test_the_promises_of_a_quorum_confirm_a_leader(third) -> None:
    gathering = unconfirmed([HOLDERS], {"a/1": REIGN.ballot, "b/1": REIGN.ballot, **third})
    assert gathering.add([]) == []
    assert gathering.page().positions == {7: Position(REIGN, 3), 8: Position(REIGN, 5)}
    assert keys(gathering.page().updates) == ["ada"]


@pytest.mark.parametrize(
    ("sets", "others"),
    [
        ([HOLDERS], {}),
        ([HOLDERS], {"b/1": (2, "b/1")}),
        ([HOLDERS], {"b/1": (1, "b/1")}),
        ([HOLDERS], {"b/1": (2, "a/1")}),
        ([HOLDERS], {"b/2": REIGN.ballot, "d/1": REIGN.ballot}),
        ([HOLDERS, ("a/1", "d/1", "e/1")], {"b/1": REIGN.ballot, "c/1": REIGN.ballot}),
    ],
)
def test_a_leader_that_may_have_been_replaced_does_not_count(sets, others) -> None:
    gathering = unconfirmed(sets, {"a/1": REIGN.ballot, **others})
    assert gathering.add([]) == [7, 8]
    assert gathering.page().updates == []
