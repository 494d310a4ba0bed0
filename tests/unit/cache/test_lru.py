"""The LRU map: size accounting, eviction order and oversized values."""

import pytest

from clusterkit.services.cache.lru import OVERHEAD, Lru

EACH = OVERHEAD + 11  # the size of an entry with a one-byte key and a ten-byte value


def filled(*keys: str, most: int = 3 * EACH) -> Lru[str]:
    lru = Lru[str](most)
    for key in keys:
        assert lru.put(key, key.upper(), 10)
    return lru


def test_entry_size_includes_key_value_and_overhead() -> None:
    lru = filled("a")
    assert lru.get("a") == lru.peek("a") == "A"
    assert (len(lru), lru.size, lru.evicted) == (1, EACH, 0)
    assert lru.put("four", "x", 0)
    assert lru.size == EACH + OVERHEAD + 4


def test_non_ascii_key_counts_four_bytes_per_character() -> None:
    lru = filled()
    assert lru.put("kä", "x", 0)
    assert lru.size == OVERHEAD + 8
    assert lru.put("k" * 8, "x", 0)
    assert lru.size == 2 * (OVERHEAD + 8)


def test_missing_key_returns_none() -> None:
    lru = filled()
    assert lru.get("a") is lru.peek("a") is None
    assert not lru.drop("a")
    assert (len(lru), list(lru), list(lru.newest()), lru.size) == (0, [], [], 0)


def test_least_recently_used_entry_is_evicted_over_the_limit() -> None:
    lru = filled("a", "b", "c", "d")
    assert list(lru) == ["b", "c", "d"]
    assert lru.get("a") is None
    assert (lru.size, lru.evicted) == (3 * EACH, 1)


def test_nothing_is_evicted_at_exactly_the_limit() -> None:
    lru = filled("a", "b", "c")
    assert (len(lru), lru.size, lru.evicted) == (3, 3 * EACH, 0)


def test_get_updates_recency_and_peek_does_not() -> None:
    lru = filled("a", "b", "c")
    lru.get("a")
    lru.peek("b")
    assert list(lru) == ["b", "c", "a"]
    assert list(lru.newest()) == ["a", "c", "b"]
    lru.put("d", "D", 10)
    assert list(lru) == ["c", "a", "d"]


def test_replaced_value_is_counted_once_and_becomes_the_newest() -> None:
    lru = filled("a", "b")
    assert lru.put("a", "other", 20)
    assert lru.size == 2 * EACH + 10
    assert list(lru) == ["b", "a"]
    assert lru.get("a") == "other"
    assert lru.evicted == 0


def test_entry_as_large_as_the_limit_evicts_all_others() -> None:
    lru = filled("a", "b", "c")
    assert lru.put("d", "D", 3 * EACH - OVERHEAD - 1)
    assert list(lru) == ["d"]
    assert (lru.size, lru.evicted) == (3 * EACH, 3)


def test_oversized_entry_is_refused_and_evicts_nothing() -> None:
    lru = filled("a", "b", "c")
    assert not lru.put("d", "D", 3 * EACH - OVERHEAD)
    assert list(lru) == ["a", "b", "c"]
    assert (lru.size, lru.evicted) == (3 * EACH, 0)


def test_oversized_replacement_removes_the_old_value() -> None:
    lru = filled("a", "b")
    assert not lru.put("a", "new", 3 * EACH)
    assert lru.get("a") is None
    assert (list(lru), lru.size) == (["b"], EACH)


def test_zero_capacity_stores_nothing() -> None:
    lru = Lru[str](0)
    assert not lru.put("a", "A", 0)
    assert (len(lru), lru.size) == (0, 0)


def test_drop_removes_an_entry_without_counting_an_eviction() -> None:
    lru = filled("a", "b")
    assert lru.drop("a")
    assert not lru.drop("a")
    assert (list(lru), lru.size, lru.evicted) == (["b"], EACH, 0)


def test_clear_removes_all_entries_and_keeps_the_eviction_count() -> None:
    lru = filled("a", "b", "c", "d")
    lru.clear()
    assert (len(lru), lru.size, lru.evicted) == (0, 0, 1)
    assert lru.put("a", "A", 10)
    assert lru.size == EACH


@pytest.mark.parametrize("value", [None, "", 0, False])
def test_falsy_values_are_stored(value: object) -> None:
    lru = Lru[object](1_000)
    assert lru.put("", value, 0)
    assert len(lru) == 1
    assert lru.get("") is value
    assert lru.drop("")
