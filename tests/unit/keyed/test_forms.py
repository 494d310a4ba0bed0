"""Types that a payload cannot express: they are restored, or the loss is reported."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import datetime
from enum import IntEnum
from functools import partial
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict

from clusterkit.keyed.forms import Comparison, Restoration
from clusterkit.keyed.inferred import FieldClasses
from tests.support.state_values import describe
from tests.unit.keyed.releases import Release, set_in_init, warnings_for


class Level(IntEnum):
    HIGH = 1


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, defaultdict(None, a=1)),
        (Any, defaultdict(partial(defaultdict, list))),
        (defaultdict[str, list], defaultdict(list, a=[(1, 2)])),
        (set[int], frozenset({1, 2})),
        (Open, Open(pair=(1, 2))),
    ],
    ids=describe,
)
def test_a_type_that_the_annotation_does_not_give_is_restored(hint: Any, value: Any) -> None:
    first = Release(None, {"thing": None}, thing=hint)
    loaded = Release(first.save(thing=value), {"thing": None}, thing=hint).actor.thing
    assert (describe(loaded), loaded, first.schema.take_warnings()) == (describe(value), value, [])


def with_unassigned_variable() -> Any:
    table, later = defaultdict(lambda is_later=False: later if is_later else 0), 1  # noqa: F821
    del later
    return table


@pytest.mark.parametrize(
    "make",
    [
        lambda: defaultdict(partial(Counter, "aab")),
        lambda kind=list: defaultdict(lambda: kind()),  # noqa: PLW0108 - a function that has captured a variable
        with_unassigned_variable,
    ],
)
def test_the_factory_that_init_makes_is_recognized(make: Any) -> None:
    first = Release(None, set_in_init(make))
    first.actor.thing["ada"]
    loaded = Release(first.save(), set_in_init(make)).actor.thing
    assert (loaded["bob"], first.schema.take_warnings()) == (make()["bob"], [])


@pytest.mark.parametrize(
    ("value", "hint", "words"),
    [
        ({frozenset({Level.HIGH}), frozenset({2})}, set[frozenset[int]], "a set whose elements will lose their types"),
        (datetime(2030, 10, 27, 2, 30, fold=1), datetime, "fold"),  # noqa: DTZ001
    ],
)
def test_what_no_form_can_express_is_reported(value: Any, hint: Any, words: str) -> None:
    [warning] = warnings_for(value, hint)
    assert (warning.startswith("Cart.thing"), words in warning) == (True, True)


def classes() -> FieldClasses:
    return FieldClasses(Release, (), lambda _: None)


def test_another_value_is_reported_with_its_path() -> None:
    comparison = Comparison(classes(), None)
    assert comparison.form([0, ["a"]], [0, ["b"]]) is None
    assert comparison.losses == {"will be loaded with another value": "[1][0]"}


def test_an_attribute_that_cannot_be_compared_counts_as_rebuilt() -> None:
    class Grid:
        __hash__ = None

        def __eq__(self, other: object) -> bool:
            raise ValueError("ambiguous")

    @dataclass
    class Board:
        def __post_init__(self) -> None:
            self.grid = Grid()

    assert warnings_for(Board(), Board) == []


@pytest.mark.parametrize(("name", "loaded"), [("tuple", "text"), ("bool", 7)])
def test_a_form_that_does_not_fit_leaves_the_value(name: str, loaded: Any) -> None:
    restoration = Restoration(classes(), None)
    assert (restoration.apply([name, []], loaded), restoration.failed) == (loaded, {repr(name)})
