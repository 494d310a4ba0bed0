"""The exact limits on the keys, values and options of a store."""

import pickle
from dataclasses import dataclass
from typing import Any

import pytest

from clusterkit import message
from clusterkit.core.values.kept_fields import StoredFields
from clusterkit.errors import ConfigError, MessageTooLarge, UnsupportedPayload, UsageError
from clusterkit.services.store.limits import (
    MAX_KEY,
    MAX_VALUE,
    check_key,
    check_keys,
    check_prefix,
    check_ttl,
    check_version,
    check_watched,
    pack,
    pack_many,
    pack_updated,
    unpack,
    updated,
    with_kept,
)


@pytest.mark.parametrize("key", ["a", "ä" * (MAX_KEY // 2), "a\0b", " "])
def test_a_key_is_text_of_up_to_1_kib(key: str) -> None:
    assert check_key(key) == key


@pytest.mark.parametrize("key", ["", "a" * (MAX_KEY + 1), "ä" * MAX_KEY, "\ud800", b"a", 1, None])
def test_invalid_key_is_rejected(key: Any) -> None:
    with pytest.raises(ConfigError, match="key"):
        check_key(key)


def test_a_prefix_is_text() -> None:
    assert check_prefix("") == ""
    with pytest.raises(ConfigError, match="a prefix is a str, not int: 1"):
        check_prefix(1)  # type: ignore[arg-type]


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), True, "1"])
def test_a_ttl_is_a_number_above_0(ttl: Any) -> None:
    assert (check_ttl(None), check_ttl(1), check_ttl(0.5)) == (None, 1.0, 0.5)
    with pytest.raises(ConfigError, match="ttl is"):
        check_ttl(ttl)


def test_a_version_is_text() -> None:
    assert (check_version(None), check_version("1")) == (None, "1")
    with pytest.raises(ConfigError, match="version is 1"):
        check_version(1)  # type: ignore[arg-type]


def test_a_value_has_up_to_1_mib_when_packed() -> None:
    largest = bytes(MAX_VALUE - 5)  # 5 bytes say that it is bytes, and how many
    assert unpack(pack(largest)) == largest
    with pytest.raises(MessageTooLarge, match=r"1,048,577 bytes when packed; the maximum is 1,048,576"):
        pack(largest + b"1")
    with pytest.raises(UnsupportedPayload):
        pack(object())


def test_a_value_of_an_unknown_class_cannot_be_read() -> None:
    with pytest.raises(UsageError, match="import its classes first"):
        unpack(b"\xc7\x06\x01\x92\xa3who\x80")


def test_several_keys_and_values_are_checked():
    assert check_keys(iter("bab")) == ["b", "a"]
    assert pack_many({"a": 1}) == {"a": pack(1)}
    for keys in ("ab", None, [1]):
        with pytest.raises(ConfigError):
            check_keys(keys)
    for values in ([("a", 1)], {"": 1}):
        with pytest.raises(ConfigError):
            pack_many(values)


def test_a_watch_has_a_prefix_or_a_key() -> None:
    assert (check_watched("", None), check_watched("a", None), check_watched("", "ada")) == ("", "a", "ada")
    with pytest.raises(ConfigError, match="not both"):
        check_watched("a", "ada")
    with pytest.raises(ConfigError, match="a key has 1 to"):
        check_watched("", "")


@message
@dataclass
class Stock:
    left: int

    def __post_init__(self):
        if self.left < 0:
            raise ValueError("oversold")


def test_the_result_of_an_update_must_be_readable():
    stock = Stock(0)
    assert [unpack(pack_updated(value)) for value in (stock, [1])] == [stock, [1]]
    stock.left -= 1
    with pytest.raises(UnsupportedPayload, match="oversold"):
        pack_updated(stock)


def test_a_version_carries_kept_fields_only_if_there_are_any():
    kept = StoredFields()
    assert type(with_kept("7", "ada", kept)) is str
    kept.keep(Stock(1), {"note": "new"}, {})
    version = with_kept("7", "ada", kept)
    assert (version, version.key, version.kept) == ("7", "ada", kept)
    assert pickle.dumps(version) == pickle.dumps(with_kept("7", "bob", None))  # only the text is pickled


def test_only_a_scalar_may_replace_a_value_that_was_read_without_its_type():
    version = with_kept("7", "ada", None)
    assert unpack(pack(5, version=version)) == 5
    with pytest.raises(UsageError, match="'ada' was written with a type="):
        pack({"left": 1}, version=version)


@pytest.mark.parametrize("value", [[1], {"a": 1}, {1}, Stock(1)])
def test_an_update_may_return_none_only_for_a_value_that_it_cannot_change(value):
    assert (updated(lambda same: same, value), updated(lambda _: None, 5)) == (value, None)
    with pytest.raises(UsageError, match="returned None"):
        updated(lambda _: None, value)
