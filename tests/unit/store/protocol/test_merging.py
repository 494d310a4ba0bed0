from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.errors import ConfigError, UsageError
from clusterkit.services.store.protocol.entries import StoreEntry, Term
from clusterkit.services.store.protocol.history import History
from clusterkit.services.store.protocol.merging import check_merge, fitting, meet, merged
from clusterkit.services.store.protocol.operations import KeyOperation, decide
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.routing.places import key_places

COMMON = Term(1, "a/1", "x")
OURS = Term(2, "b/1", "x")
THEIRS = Term(2, "c/1", "y")
writes = st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.binary(min_size=1, max_size=2)), max_size=6)


def play(replica: Replica, term: Term, each: list[tuple[str, bytes | None]], odd: int = 0) -> None:
    """Write and delete; stamps of two branches never meet."""
    for key, value in each:
        stamp = (replica.last.stamp // 2 + 1) * 2 + odd
        kind = "put" if value is not None else "delete"
        _, change = decide(replica, KeyOperation(kind, 3, key, value), term, stamp, 0.0)
        if change is not None:
            replica.apply(change)


def parted(before: Any, ours: Any, theirs: Any) -> tuple[Replica, Replica]:
    """Two copies that began as one, and went on as branches."""
    one, other = Replica(), Replica()
    for replica, term, each, odd in ((one, OURS, ours, 0), (other, THEIRS, theirs, 1)):
        play(replica, COMMON, before)
        if term is THEIRS:
            replica.clock = replica.status.history
        play(replica, term, each, odd)
    return one, other


def join(one: Replica, other: Replica) -> dict[str, Any]:
    """What the first copy has after it has taken in the other."""
    changes = meet(one.entries, History(one.status.history), other.entries, History(other.status.history))
    return {key: entry for key, entry in {**one.entries, **changes}.items() if entry is not None}


@given(writes, writes, writes)
def test_no_last_write_of_a_side_is_lost_and_nothing_deleted_returns(before: Any, ours: Any, theirs: Any) -> None:
    one, other = parted(before, ours, theirs)
    result = join(one, other)
    for key in "abc":
        written = {
            replica.entries[key]
            for replica, each in ((one, ours), (other, theirs))
            if key in replica.entries and any(its == key for its, _ in each)
        }
        touched = any(its == key for its, _ in (*ours, *theirs))
        left = {result[key]._replace(siblings=()), *result[key].siblings} if key in result else set()
        if written:
            assert left == written
        elif touched and not (key in one.entries and key in other.entries):
            assert not left
        else:
            assert left == ({one.entries[key]} if key in one.entries else set())


@given(writes, writes, writes)
def test_merge_gives_the_same_result_on_both_sides(before: Any, ours: Any, theirs: Any) -> None:
    one, other = parted(before, ours, theirs)
    assert join(one, other) == join(other, one)


def test_a_sibling_that_both_sides_have_stays() -> None:
    one, other = parted([], [("a", b"1")], [("a", b"2")])
    [merged_entry] = join(one, other).values()
    assert merged_entry.siblings
    history = one.status.history.merge(other.status.history)
    assert meet({"a": merged_entry}, History(history), other.entries, History(other.status.history)) == {}


def test_a_rule_is_a_function_or_a_known_name() -> None:
    assert check_merge(None) is None
    assert check_merge("set") == "set"
    assert check_merge(max) is max
    for wrong in ("list", 5, ["set"]):
        with pytest.raises(ConfigError, match="merge is .*: it must be a function"):
            check_merge(wrong)


@pytest.mark.parametrize(
    ("rule", "values", "base", "expected"),
    [
        pytest.param("counter", [12, 15], 10, 17, id="both sides count on"),
        pytest.param("counter", [2, 3, 4], None, 9, id="three sides without a beginning"),
        pytest.param("set", [["a", "c"], ["b", "c"]], ["a", "b"], ["c"], id="each side removed one and added the same"),
        pytest.param("set", [["a"], ["b"]], None, ["a", "b"], id="two new sets"),
        pytest.param(
            "map", [{"a": 1, "b": 2}, {"a": 3, "b": 1}], {"a": 1, "b": 1}, {"a": 3, "b": 2}, id="each changed one"
        ),
        pytest.param("map", [{"a": 2}, {"a": 3}], {"a": 1}, {"a": 3}, id="the later one wins"),
        pytest.param("map", [{"a": 1}, {}], {"a": 1, "b": 1}, {}, id="fields that were removed stay removed"),
        pytest.param(
            "map", [{"a": 2}, {}], {"a": 1}, {"a": 2}, id="a field that one side changed and the other removed"
        ),
        pytest.param(max, [3, 5, 4], None, 5, id="a function"),
    ],
)
def test_values_are_merged(rule: Any, values: list[Any], base: Any, expected: Any) -> None:
    assert merged(rule, values, base) == expected


def test_unsuitable_merge_rule_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="merge='counter' does not fit these values"):
        merged("counter", [1, "two"], None)


def test_branch_history_includes_the_common_ancestor() -> None:
    one, other = parted([("a", b"1")], [], [])
    assert one.status.history.get("x") == 2
    assert other.status.history.get("x") == 2


def test_siblings_that_fit_stay_with_the_value() -> None:
    small, large = StoreEntry(b"1", THEIRS, 2), StoreEntry(bytes(40_000), THEIRS, 1)
    entry = StoreEntry(b"3", OURS, 3, None, (small, large))
    assert fitting(800, "carts\0ada", entry, 50_000) == {"carts\0ada": entry}


def test_a_sibling_that_does_not_fit_gets_a_key_of_its_own_in_the_same_partition() -> None:
    small, large = StoreEntry(b"1", THEIRS, 2), StoreEntry(bytes(40_000), THEIRS, 1)
    entries = fitting(800, "carts\0ada", StoreEntry(b"3", OURS, 3, None, (small, large)), 30_000)
    assert entries.pop("carts\0ada").siblings == (small,)
    [(key, aside)] = entries.items()
    assert aside == large
    assert key.startswith("conflicts-3\0carts/ada/")
    assert key_places("conflicts-3", 3)(key.partition("\0")[2]) == (key, 800)
