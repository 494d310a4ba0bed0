"""The table of a local store: versions, expiry, and when writes become visible."""

from typing import Any

import pytest

from clusterkit.errors import Conflict
from clusterkit.services.store.limits import pack
from clusterkit.services.store.table import MAX_EXPIRED, Batch, Item, Record, Table, TableChange, item_of


def put(table: Table, key: str, value: Any, *, now: float = 0.0, ttl: float | None = None) -> str:
    batch = table.begin(now)
    version = batch.put(key, pack(value), ttl, None)
    table.apply(batch)
    return version


def test_writes_are_visible_once_they_are_applied() -> None:
    table = Table()
    batch = table.begin(0.0)
    batch.put("ada", pack(1), None, None)
    assert batch.update("ada", lambda value: value + 1, None) == 2  # a later write sees the earlier one
    assert table.get("ada") is None
    table.apply(batch)
    assert table.get("ada") == Record(pack(2), 2)
    assert batch.changes == [
        TableChange("ada", None, Record(pack(1), 1)),
        TableChange("ada", Record(pack(1), 1), Record(pack(2), 2)),
    ]


def test_only_the_first_write_with_a_given_version_succeeds() -> None:
    table = Table()
    first = put(table, "ada", 1)
    batch = table.begin(0.0)
    batch.put("ada", pack(2), None, first)
    with pytest.raises(Conflict, match="'ada' has version 2, but the write expected version 1") as caught:
        batch.put("ada", pack(3), None, first)
    assert caught.value.current == Item(2, "2")
    with pytest.raises(Conflict, match="'ada' has version 2, but the write expected a missing key"):
        batch.put("ada", pack(3), None, "")
    with pytest.raises(Conflict):
        batch.delete("ada", first)
    batch.delete("ada", "2")
    with pytest.raises(Conflict, match="'ada' does not exist") as caught:
        batch.put("ada", pack(3), None, "2")
    assert caught.value.current == Item(None, "", exists=False)
    assert batch.put("ada", pack(3), None, "") == "4"  # versions are never reused
    table.apply(batch)
    assert item_of(table.get("ada"), 0.0) == Item(3, "4")


def test_deleting_a_missing_key_changes_nothing() -> None:
    table = Table()
    put(table, "ada", 1)
    batch = table.begin(0.0)
    batch.delete("bob", None)
    assert batch.changes == []
    batch.put("bob", pack(1), None, None)
    batch.delete("bob", None)
    batch.delete("ada", None)
    table.apply(batch)
    assert len(table) == 0


def test_a_function_that_fails_writes_nothing() -> None:
    batch = Table().begin(0.0)
    with pytest.raises(ZeroDivisionError):
        batch.update("ada", lambda _: 1 // 0, None)
    assert batch.changes == []


def test_a_value_expires_in_the_first_batch_after_its_time() -> None:
    table = Table()
    put(table, "ada", 1, now=5.0, ttl=10.0)
    put(table, "bob", 1, now=5.0, ttl=20.0)
    assert item_of(table.get("ada"), 7.0).ttl == 8.0
    assert item_of(table.get("ada"), 17.0).ttl == 0.0
    assert table.next_expiry == 15.0
    assert table.begin(14.9).changes == []
    batch = table.begin(15.0)
    assert batch.changes == [TableChange("ada", Record(pack(1), 1, 15.0), None, expired=True)]
    assert table.get("ada") is not None  # until the deletion is on disk
    table.apply(batch)
    assert table.get("ada") is None
    assert table.next_expiry == 25.0


def test_a_put_ends_a_ttl_and_an_update_keeps_it() -> None:
    table = Table()
    put(table, "ada", 1, ttl=10.0)
    for ttl, expected in ((None, 10.0), (20.0, 21.0)):
        batch = table.begin(1.0)
        batch.update("ada", lambda value: value, ttl)
        table.apply(batch)
        assert table.next_expiry == expected
    put(table, "ada", 1)
    assert table.next_expiry is None


def test_many_values_expire_in_several_batches() -> None:
    table = Table([(str(number), Record(pack(1), number, 1.0)) for number in range(MAX_EXPIRED + 1)], MAX_EXPIRED)
    for left in (1, 0):
        batch: Batch = table.begin(1.0)
        table.apply(batch)
        assert len(table) == left


def test_following_iterates_keys_in_order_within_a_prefix() -> None:
    table = Table([(key, Record(pack(1), 1)) for key in ("b", "a", "ab", "aa", "ä")])
    for prefix, expected in (("", ["a", "aa", "ab", "b", "ä"]), ("a", ["a", "aa", "ab"]), ("ab", ["ab"]), ("c", [])):
        keys, key = [], ""
        while (found := table.following(prefix, key)) is not None:
            key = found[0]
            keys.append(key)
        assert keys == expected


def test_direct_put_behaves_like_a_put_in_a_batch() -> None:
    table, batch = Table(), Table().begin(0.0)
    batch.put("ada", pack(1), 5.0, None)
    table.apply(batch)
    assert table.next_expiry == 5.0
    before = table.put("ada", pack(2))
    assert before is not None
    assert before.revision == 1
    assert table.put("bob", pack(3)) is None
    assert table.next_expiry is None
    assert [record.revision for record in (table.get("ada"), table.get("bob")) if record] == [2, 3]


def test_an_increment_sets_the_expiry_of_a_new_key_only():
    batch = Table().begin(now=1.0)
    assert [batch.increment("k", 2, 10.0), batch.increment("k", 3, 99.0)] == [2, 5]
    assert batch.get("k").expires == 11.0


def test_the_size_of_a_change_is_that_of_its_new_value() -> None:
    record = Record(b"abc", 1)
    assert (TableChange("ada", None, record).size, TableChange("ada", record, None).size) == (3, 0)
