"""The local store of a cache: expiry, size limits, and refusal of values invalidated while they were loading."""

from collections.abc import Callable
from enum import StrEnum
from itertools import count
from typing import Any

import pytest

from clusterkit.errors import ConfigError, UnsupportedPayload
from clusterkit.services.cache.invalidations import ALL, KEY, PREFIX, Invalidation, InvalidationLog
from clusterkit.services.cache.lru import OVERHEAD
from clusterkit.services.cache.store import (
    MAX_KEY,
    CacheEntry,
    CacheStore,
    Limits,
    ValueKind,
    checked_key,
    entry_of,
    missing,
)

NAN, INF = float("nan"), float("inf")
NO_KEYS: list[object] = [None, 7, b"x", "", [], "x" * 1_025]


def store(**limits: Any) -> CacheStore:
    return CacheStore(Limits(**limits), InvalidationLog("me", 5, count(1).__next__), 0.0)


def keep(cache: CacheStore, key: str, value: Any, now: float = 0.0, **options: Any) -> bool:
    return cache.keep(key, entry_of(value), cache.log.seq, now, **options)


def keep_copy(cache: CacheStore, key: str, value: Any, now: float = 0.0) -> bool:
    return cache.keep_copy(key, entry_of(value), cache.log.seq, now)


def what(kind: int, text: str, number: int = 1) -> Invalidation:
    return Invalidation("a", 7, number, kind, text)


def invalidate(cache: CacheStore, invalidated: Invalidation, now: float = 0.0) -> None:
    assert cache.log.apply(invalidated, now)
    cache.forget(invalidated, now)


def held(entry: CacheEntry | None) -> Any:
    return None if entry is None else entry.value


# -- limits


NO_NUMBERS: list[object] = [NAN, True, None, "1"]
POSITIVE, NOT_NEGATIVE = "a positive number", "0 or a positive number"


@pytest.mark.parametrize(
    ("name", "values", "text"),
    [
        ("max_bytes", [0, -1, 1.5, *NO_NUMBERS], "a positive int"),
        ("ttl", [0, 0.0, -1, INF, NAN, True, "1"], POSITIVE),
        ("negative_ttl", [-0.1, INF, *NO_NUMBERS], NOT_NEGATIVE),
        ("stale_if_error", [-0.1, INF, *NO_NUMBERS], NOT_NEGATIVE),
        ("hot_ttl", [-0.1, INF, *NO_NUMBERS], NOT_NEGATIVE),
        ("hot_fraction", [-0.1, 1, 1.5, *NO_NUMBERS], "at least 0 and less than 1"),
        ("hot_rate", [0, -1, *NO_NUMBERS], "a positive number"),
    ],
)
def test_invalid_limits_are_rejected(name: str, values: list[Any], text: str) -> None:
    for value in values:
        with pytest.raises(ConfigError, match=f"{name} is {value!r}: it must be {text}"):
            Limits(**{name: value})


def test_boundary_limits_are_accepted() -> None:
    Limits(max_bytes=1, ttl=0.001, negative_ttl=0, stale_if_error=0, hot_ttl=0, hot_fraction=0, hot_rate=INF)
    Limits(ttl=None, hot_fraction=0.999, hot_rate=1)


def test_hot_copies_use_a_separate_share_of_max_bytes() -> None:
    cache = store(max_bytes=8 * (OVERHEAD + 11), hot_fraction=1 / 4)
    for each in "abcdefghijkl":
        keep(cache, each, bytes(10))
        keep_copy(cache, each.upper(), bytes(10))
    assert (len(cache.own), len(cache.copies)) == (6, 2)
    assert cache.own.size + cache.copies.size == 8 * (OVERHEAD + 11)


def test_zero_hot_fraction_disables_copies() -> None:
    cache = store(hot_fraction=0)
    assert not keep_copy(cache, "x", b"1")
    assert cache.find_copy("x", 0.0) is None


# -- keys


@pytest.mark.parametrize("key", ["a", " ", "\0", "ä" * 512, "x" * MAX_KEY, "😀" * 256])
def test_valid_key_is_accepted(key: str) -> None:
    assert checked_key(key) == key


class Shown(str):
    """A str subclass that overrides ``__str__``."""

    __slots__ = ()

    def __str__(self) -> str:
        return "shown"


class Table(StrEnum):
    """Keys defined as an enum."""

    USERS = "users"


@pytest.mark.parametrize(("key", "plain"), [(Shown("x"), "x"), (Table.USERS, "users")])
def test_str_subclass_key_is_converted_to_a_plain_str(key: str, plain: str) -> None:
    assert checked_key(key) == plain
    assert type(checked_key(key)) is str


@pytest.mark.parametrize(
    ("key", "text"),
    [
        *[(each, "it must be a str of 1 to 1024 bytes") for each in NO_KEYS],
        ("ä" * 513, r"the key 'ä{20}'\.\.\. has 1026 bytes; the maximum is 1024"),
        ("😀" * 1_024, "has 4096 bytes"),
        ("\ud800", "cannot be encoded as UTF-8"),
    ],
)
def test_invalid_key_is_rejected_with_a_short_error(key: object, text: str) -> None:
    with pytest.raises(ConfigError, match=text) as failure:
        checked_key(key)
    assert len(str(failure.value)) < 200


# -- values


@pytest.mark.parametrize("value", [b"", b"x", "", "text", None, 0, 1.5, True, [], {}, {"a": [1, b"2", None]}])
def test_entry_preserves_value_and_type(value: object) -> None:
    entry = entry_of(value)
    assert (entry.value, entry.is_missing) == (value, False)
    assert type(entry.value) is type(value)
    assert entry.kind == (ValueKind.BYTES if type(value) is bytes else ValueKind.PACKED)
    assert CacheEntry(entry.kind, entry.body).value == value


def test_each_reader_gets_a_copy_of_its_own() -> None:
    given = {"list": [1]}
    entry = entry_of(given)
    given["list"].append(2)
    entry.value["list"].append(3)
    assert entry.value == {"list": [1]}


def test_unsupported_value_is_rejected_with_its_path() -> None:
    with pytest.raises(UnsupportedPayload, match="value.*builtins.object"):
        entry_of({"a": object()})


def test_missing_entry_has_the_missing_kind() -> None:
    assert (missing().kind, missing().is_missing, missing().body) == (ValueKind.MISSING, True, b"")


def test_entry_reports_its_remaining_ttl() -> None:
    assert CacheEntry(ValueKind.BYTES, b"").left(1.0) is None
    assert CacheEntry(ValueKind.BYTES, b"", 5.0).left(1.0) == 4.0
    assert CacheEntry(ValueKind.BYTES, b"", 5.0).left(9.0) == 0.0


# -- own entries


def test_value_without_a_ttl_never_expires() -> None:
    cache = store()
    assert keep(cache, "x", b"1")
    assert held(cache.find("x", 1e9)) == b"1"
    assert cache.find("y", 0.0) is None


def test_value_expires_at_its_ttl() -> None:
    cache = store(ttl=5)
    assert keep(cache, "x", b"1", now=10.0)
    assert held(cache.find("x", 14.9)) == b"1"
    assert cache.find("x", 15.0) is None


def test_max_age_can_shorten_but_not_extend_the_ttl() -> None:
    cache = store(ttl=5)
    assert keep(cache, "x", b"1", max_age=2.0)
    assert keep(cache, "y", b"1", max_age=7.0)
    assert cache.find("x", 2.0) is None
    assert held(cache.find("y", 4.9)) == b"1"
    assert cache.find("y", 5.0) is None


def test_entry_keeps_an_expiry_earlier_than_the_ttl() -> None:
    cache = store(ttl=5)
    assert cache.keep("x", CacheEntry(ValueKind.BYTES, b"1", 3.0), 0, 0.0)
    assert cache.find("x", 3.0) is None


def test_zero_max_age_stores_nothing_and_removes_the_old_value() -> None:
    cache = store()
    keep(cache, "x", b"old")
    assert not keep(cache, "x", b"new", max_age=0.0)
    assert cache.find("x", 0.0) is None
    assert len(cache.own) == 0


def test_missing_key_is_cached_only_with_a_negative_ttl() -> None:
    cache, without = store(negative_ttl=2, ttl=9), store()
    assert cache.keep("x", missing(), 0, 0.0)
    found = cache.find("x", 1.9)
    assert found is not None
    assert found.is_missing
    assert cache.find("x", 2.0) is None
    keep(without, "x", b"old")
    assert not without.keep("x", missing(), 0, 0.0)
    assert without.find("x", 0.0) is None


def test_an_own_entry_takes_the_place_of_a_copy() -> None:
    cache = store()
    keep_copy(cache, "x", b"copy")
    assert keep(cache, "x", b"own")
    assert cache.find_copy("x", 0.0) is None


def test_oversized_value_is_not_stored() -> None:
    cache = store(max_bytes=1_000, hot_fraction=0)
    assert not keep(cache, "x", bytes(1_000))
    assert cache.find("x", 0.0) is None


# -- copies


def test_copy_expires_after_the_hot_ttl_and_counts_its_hits() -> None:
    cache = store(hot_ttl=3)
    assert keep_copy(cache, "x", b"1", now=1.0)
    for _ in range(4):
        assert held(cache.find_copy("x", 3.9)) == b"1"
    assert cache.find_copy("x", 4.0) is None
    assert cache.take_served("x") == 4
    assert cache.take_served("x") == 0
    assert cache.take_served("y") == 0
    assert cache.find("x", 1.0) is None


def test_copy_expires_no_later_than_the_owners_entry() -> None:
    cache = store(hot_ttl=3)
    assert cache.keep_copy("x", CacheEntry(ValueKind.BYTES, b"1", 2.0), 0, 0.0)
    assert cache.find_copy("x", 2.0) is None


def test_expired_copy_is_not_stored() -> None:
    cache, without = store(), store(hot_ttl=0)
    assert not cache.keep_copy("x", CacheEntry(ValueKind.BYTES, b"1", 2.0), 0, 2.0)
    assert not keep_copy(without, "x", b"1")
    assert len(cache.copies) == len(without.copies) == 0


def test_missing_entry_is_not_stored_as_a_copy() -> None:
    cache = store(negative_ttl=9)
    assert not cache.keep_copy("x", missing(), 0, 0.0)
    assert cache.find_copy("x", 0.0) is None


# -- stale values


def test_expired_value_is_available_during_stale_if_error() -> None:
    cache = store(ttl=5, stale_if_error=10)
    keep(cache, "x", b"1")
    assert cache.find("x", 5.0) is None
    assert held(cache.find_stale("x", 14.9)) == b"1"
    assert cache.find_stale("x", 15.0) is None
    assert cache.find_stale("y", 0.0) is None


def test_find_stale_returns_copies_but_not_missing_entries() -> None:
    cache = store(hot_ttl=5, stale_if_error=10, negative_ttl=1)
    keep_copy(cache, "x", b"copy")
    assert held(cache.find_stale("x", 14.9)) == b"copy"
    assert cache.keep("y", missing(), 0, 0.0)
    assert cache.find_stale("y", 2.0) is None


def test_without_stale_if_error_nothing_old_is_served() -> None:
    cache = store(ttl=5)
    keep(cache, "x", b"1")
    assert cache.find_stale("x", 5.0) is None


# -- hot keys


def asked(cache: CacheStore, entry: CacheEntry, at: list[float], times: int = 1) -> list[bool]:
    return [cache.is_hot(entry, times, each) for each in at]


def test_key_becomes_hot_at_the_hot_rate() -> None:
    cache, entry = store(hot_rate=3), entry_of(b"")
    assert asked(cache, entry, [100.0, 100.1, 100.2, 100.3, 100.4]) == [False, False, False, True, True]


def test_key_requested_once_a_second_does_not_become_hot() -> None:
    cache, entry = store(hot_rate=3), entry_of(b"")
    assert asked(cache, entry, [100.0 + each for each in range(9)]) == [False] * 9


def test_a_hot_key_stays_so_for_the_next_window_and_cools_down() -> None:
    cache, entry = store(hot_rate=3), entry_of(b"")
    asked(cache, entry, [100.0, 100.1, 100.2, 100.3, 100.4])
    assert asked(cache, entry, [101.0, 101.5]) == [True, True]
    assert asked(cache, entry, [110.0]) == [False]


def test_hits_served_by_copies_keep_a_key_hot() -> None:
    cache, entry = store(hot_rate=3), entry_of(b"")
    cache.is_hot(entry, 1, 100.0)
    assert cache.is_hot(entry, 30, 110.0)
    assert not cache.is_hot(entry, 29, 120.0)


def test_reloaded_key_keeps_its_request_rate() -> None:
    cache = store(hot_rate=3, ttl=5)
    keep(cache, "x", b"1", now=100.0)
    entry = cache.find("x", 100.0)
    assert entry is not None
    asked(cache, entry, [100.0, 100.1, 100.2, 100.3, 101.1])
    keep(cache, "x", b"2", now=106.0)
    again = cache.find("x", 106.0)
    assert again is not None
    assert again.rate == entry.rate > 3
    assert cache.is_hot(again, 15, 106.1)


def test_hot_key_detection_works_from_time_zero() -> None:
    cache, entry = store(hot_rate=3), entry_of(b"")
    assert asked(cache, entry, [0.0, 0.1, 0.2, 0.3, 0.4]) == [False, False, False, True, True]
    assert cache.is_hot(entry, 14, 5.0)


# -- invalidations


@pytest.mark.parametrize(
    ("invalidated", "left"),
    [
        (what(KEY, "user:1"), ["user:2", "x"]),
        (what(PREFIX, "user:"), ["x"]),
        (what(PREFIX, ""), []),
        (what(ALL, ""), []),
        (what(KEY, "user:"), ["user:1", "user:2", "x"]),
    ],
)
def test_invalidation_removes_own_entries_copies_and_stale_values(invalidated: Invalidation, left: list[str]) -> None:
    cache = store(ttl=5, stale_if_error=100)
    for key in ("user:1", "user:2", "x"):
        keep(cache, key, b"own")
        keep_copy(cache, key, b"copy")
    invalidate(cache, invalidated, 1.0)
    assert list(cache.own) == list(cache.copies) == left
    assert [key for key in ("user:1", "user:2", "x") if cache.find_stale(key, 6.0)] == left


def test_since_advances_only_when_everything_is_invalidated() -> None:
    cache = store()
    keep(cache, "x", b"1")
    invalidate(cache, what(KEY, "x"), 1.0)
    invalidate(cache, what(PREFIX, "", 2), 2.0)
    assert cache.since == 0.0
    invalidate(cache, what(ALL, "", 3), 3.0)
    assert cache.since == 3.0
    cache.forget_all(4.0)
    assert cache.since == 4.0


def test_forget_all_removes_own_entries_and_copies() -> None:
    cache = store()
    keep(cache, "x", b"own")
    keep_copy(cache, "y", b"copy")
    cache.forget_all(1.0)
    assert list(cache.own) == list(cache.copies) == []
    assert cache.own.size == cache.copies.size == 0
    assert keep(cache, "x", b"new")


Storing = Callable[[CacheStore, int], bool]
Overtaking = Callable[[CacheStore], None]


def own(cache: CacheStore, began: int) -> bool:
    return cache.keep("x", entry_of(b"old"), began, 0.0)


def copied(cache: CacheStore, began: int) -> bool:
    return cache.keep_copy("x", entry_of(b"old"), began, 0.0)


def absent(cache: CacheStore, began: int) -> bool:
    return cache.keep("x", missing(), began, 0.0)


OVERTAKING: list[Overtaking] = [
    lambda cache: invalidate(cache, what(KEY, "x")),
    lambda cache: invalidate(cache, what(PREFIX, "x")),
    lambda cache: invalidate(cache, what(ALL, "")),
    lambda cache: cache.forget_all(0.0),
]


@pytest.mark.parametrize("storing", [own, copied, absent])
@pytest.mark.parametrize("overtaking", OVERTAKING, ids=["key", "prefix", "all", "forgotten"])
def test_value_invalidated_while_loading_is_not_stored(storing: Storing, overtaking: Overtaking) -> None:
    cache = store(negative_ttl=9)
    began = cache.log.seq
    overtaking(cache)
    assert not storing(cache, began)
    assert cache.find("x", 0.0) is None
    assert cache.find_copy("x", 0.0) is None
    assert cache.find_stale("x", 0.0) is None
    assert storing(cache, cache.log.seq)


def test_invalidated_load_does_not_replace_a_newer_value() -> None:
    cache = store()
    began = cache.log.seq
    invalidate(cache, what(KEY, "x"))
    keep(cache, "x", b"new")
    assert not own(cache, began)
    assert held(cache.find("x", 0.0)) == b"new"


def test_a_new_owner_is_given_a_value_for_as_long_as_it_may_be_served() -> None:
    cache = store(ttl=10, negative_ttl=10, stale_if_error=5)
    keep(cache, "x", 1)
    cache.keep("gone", missing(), cache.log.seq, 0.0)
    assert [held(cache.find_to_give("x", now)) for now in (9, 14, 15)] == [1, 1, None]
    assert cache.find_to_give("gone", 0.0) is cache.find_to_give("other", 0.0) is None


def test_a_stale_value_of_a_former_owner_is_kept_unless_it_is_too_old_superseded_or_invalidated() -> None:
    cache = store(stale_if_error=5, hot_ttl=1)
    began = cache.log.seq

    def offer(key: str, until: int) -> bool:
        return cache.keep_stale(key, CacheEntry(ValueKind.BYTES, b"%d" % until, until), began, 20.0)

    assert [offer("x", until) for until in (15, 17, 16, 18)] == [False, True, False, True]
    assert (cache.find("x", 20.0), held(cache.find_stale("x", 20.0))) == (None, b"18")
    keep_copy(cache, "hot", 1, 18.0)
    assert not offer("hot", 18)
    invalidate(cache, what(KEY, "x"))
    assert not offer("x", 19)
