"""Conversion of store items to Portal items."""

import pytest

from clusterkit.errors import ConfigError, Conflict
from clusterkit.portal.items import PortalItem, check_value, conflict_of, item_of, text_of
from clusterkit.services.store.table import Item as StoreItem


def test_values_are_text() -> None:
    assert check_value("été") == "été"
    with pytest.raises(ConfigError, match=r"a value is a str, not dict: .*json\.dumps"):
        check_value({"a": 1})  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="not valid Unicode text"):
        check_value("\ud800")


def test_values_of_other_programs_are_json() -> None:
    assert [text_of(value) for value in ("up", None, {"é": [1, b"x"]})] == ["up", "null", '{"é": [1, "b\'x\'"]}']


def test_a_missing_key_has_no_item() -> None:
    assert item_of("ada", StoreItem("up", "7", 2.5)) == PortalItem("ada", "up", "7", 2.5)
    assert item_of("ada", StoreItem(None, "", exists=False)) is None


def test_conflict_carries_the_current_item() -> None:
    there = conflict_of("ada", Conflict("changed", StoreItem("up", "7")))
    assert (str(there), there.current) == ("changed", PortalItem("ada", "up", "7"))
    assert conflict_of("ada", Conflict("changed", StoreItem(None, "", exists=False))).current is None
    assert conflict_of("ada", Conflict("changed elsewhere")).current is None
