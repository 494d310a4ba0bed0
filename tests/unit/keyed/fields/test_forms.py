"""Types that a payload cannot express: they are restored, or the loss is reported."""

from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from pydantic import BaseModel, ConfigDict

from clusterkit import register_type
from clusterkit.services.keyed.fields.forms import Comparison, Restoration
from clusterkit.services.keyed.fields.inferred import FieldClasses
from tests.support.state_values import describe
from tests.unit.keyed.releases import Release, set_in_init, warnings_for


class Level(IntEnum):
    HIGH = 1


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


class Colour(str, Enum):  # noqa: UP042 - its text differs from its value
    RED = "red"


class Pair(tuple):
    __slots__ = ()


class Name(str):
    __slots__ = ()


register_type(Name, pack=str, unpack=Name)


@dataclass
class Box:
    content: Any


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, defaultdict(None, a=1)),
        (Any, defaultdict(partial(defaultdict, list))),
        (defaultdict[str, list], defaultdict(list, a=[(1, 2)])),
        (set[int], frozenset({1, 2})),
        (Open, Open(pair=(1, 2))),
        (list[Open], [Open(pair=(1, 2))]),
        (Colour, "red"),
        (set[Level], {1}),
        (set[int], {Level.HIGH, 8}),
        (set[frozenset[int]], {frozenset({Level.HIGH})}),
        (Any, (datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Paris")),)),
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


def local_tree():
    def tree():
        return defaultdict(tree)

    return tree()


def constant(value):
    return lambda: value


class Numbers:
    def __call__(self):
        return 0

    @classmethod
    def zero(cls):
        return 0

    @classmethod
    def five(cls):
        return 5


@pytest.mark.parametrize(
    "make",
    [
        lambda: defaultdict(partial(Counter, "aab")),
        lambda: defaultdict(Numbers.five),
        lambda: defaultdict("text".upper),
        lambda: defaultdict(constant(float("inf"))),
        lambda kind=list: defaultdict(lambda: kind()),  # noqa: PLW0108 - a function that has captured a variable
        with_unassigned_variable,
    ],
)
def test_the_factory_that_init_makes_is_recognized(make: Any) -> None:
    first = Release(None, set_in_init(make))
    first.actor.thing["ada"]
    loaded = Release(first.save(), set_in_init(make)).actor.thing
    assert (loaded["bob"], first.schema.take_warnings()) == (make()["bob"], [])


def test_two_runs_of_a_factory_that_holds_itself_are_the_same():
    comparison = Comparison(classes(), local_tree())
    assert (comparison.form(local_tree(), {}), comparison.losses) == (["defaultdict", [], "initial"], {})


@pytest.mark.parametrize(("initial", "other"), [(constant(5), constant(6)), (Numbers.zero, Numbers.five)])
def test_a_factory_with_another_constant_or_method_is_not_the_initial_one(initial, other):
    comparison = Comparison(classes(), defaultdict(initial))
    assert comparison.form(defaultdict(other), {}) is None
    assert list(comparison.losses.values()) == [("", True)]


def numbering(make_factory):
    ids = defaultdict()
    ids.default_factory = make_factory(ids)
    return ids


@pytest.mark.parametrize(
    ("value", "hint", "words"),
    [
        ({frozenset({Level.HIGH}), frozenset({2})}, set[frozenset[int]], "a set whose elements will lose their types"),
        (defaultdict(deque), Any, "default_factory"),
        (defaultdict(lambda: 5), defaultdict[str, int], "default_factory"),
        (defaultdict(lambda: 0), dict[str, int], "default_factory"),
        (numbering(lambda ids: lambda: len(ids)), defaultdict[str, int], "holds no object"),
        (numbering(lambda ids: lambda ids=ids: len(ids)), defaultdict[str, int], "holds no object"),
        (numbering(lambda ids: lambda *, ids=ids: len(ids)), defaultdict[str, int], "holds no object"),
        (defaultdict(Numbers()), defaultdict[str, int], "holds no object"),
        (numbering(lambda ids: partial(len, ids)), defaultdict[str, int], "holds no object"),
        (numbering(lambda ids: partial(ids.__len__)), defaultdict[str, int], "holds no object"),
        (defaultdict(partial(Box, None)), Any, "default_factory"),
        (defaultdict(partial(defaultdict, int, {"a": 1})), Any, "default_factory"),
        (defaultdict(partial(defaultdict, int, a=1)), Any, "default_factory"),
        (Name("ada"), str, "of type Name, and will be loaded as str: let its value and its annotation agree"),
        (np.zeros(2), list[float], "of type ndarray, and will be loaded as list: let its value"),
        (Pair((1, 2)), Any, "of type Pair, and will be loaded as list: use register_type"),
        ({123_456: Pair()}, dict[int, Any], "thing[...] is of type Pair"),
    ],
)
def test_what_no_form_can_express_is_reported(value: Any, hint: Any, words: str) -> None:
    [warning] = warnings_for(value, hint)
    assert (warning.startswith("Cart.thing"), words in warning) == (True, True)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (defaultdict(lambda: 0), defaultdict[str, int]),
        (defaultdict(constant(0)), defaultdict[str, int]),
        (defaultdict(Numbers.zero), defaultdict[str, int]),
        (defaultdict(partial(round, 0.1)), defaultdict[str, int]),
        (defaultdict(list[int]), defaultdict[str, list[int]]),
        (defaultdict(lambda: defaultdict(int)), defaultdict[str, defaultdict[str, int]]),
    ],
)
def test_a_factory_that_the_annotation_replaces_by_an_equal_one_is_no_loss(value: Any, hint: Any) -> None:
    assert warnings_for(value, hint) == []
    assert Release(Release(thing=hint).save(thing=value), thing=hint).actor.thing["ada"] == value.default_factory()


def test_tuples_of_an_own_class_are_loaded_as_lists_without_a_second_warning() -> None:
    release = Release(Release(thing=list).save(thing=[Pair((1, 2)), Pair((3, 4))]), thing=list)
    assert (release.actor.thing, release.schema.take_warnings()) == ([[1, 2], [3, 4]], [])


def test_a_nan_is_not_reported_as_another_value() -> None:
    assert warnings_for((float("nan"),)) == []


def classes() -> FieldClasses:
    return FieldClasses(Release, (), lambda _: None)


def test_another_value_is_reported_with_its_path() -> None:
    comparison = Comparison(classes(), None)
    assert comparison.form([0, ["a"]], [0, ["b"]]) is None
    assert comparison.losses == {"will be loaded with another value": ("[1][0]", False)}


@pytest.mark.parametrize(
    ("value", "loaded", "words"),
    [
        ([1, 1], [1], "another value"),
        (Box(1), Box(2), "another value"),
        ([1], {1}, "loaded as set: let its value"),
        (1, Decimal(1), "loaded as Decimal"),
        (Decimal(1), 1, "loaded as int"),
    ],
)
def test_what_a_validator_makes_of_a_value_is_reported(value: Any, loaded: Any, words: str) -> None:
    comparison = Comparison(classes(), None)
    assert comparison.form(value, loaded) is None
    assert [words in loss for loss in comparison.losses] == [True]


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


@pytest.mark.parametrize(
    ("name", "loaded"),
    [("tuple", "text"), ("bool", 7), ("Counter", []), ("list", {"a": 1}), ("set", [1]), ("int", Decimal(1))],
)
def test_a_form_that_does_not_fit_leaves_the_value(name: str, loaded: Any) -> None:
    restoration = Restoration(classes(), None)
    assert (restoration.apply([name, []], loaded), restoration.failed) == (loaded, {repr(name)})


def test_the_parts_of_a_named_tuple_keep_their_types_if_its_class_is_gone() -> None:
    restoration = Restoration(classes(), None)
    assert restoration.apply(["shop.Gone", [[0, 1, ["tuple", []]]]], [[1], [2]]) == [(1,), [2]]


def test_the_form_of_a_list_leaves_a_value_that_is_no_longer_one() -> None:
    assert Restoration(classes(), None).apply(["", [[0, 1, ["tuple", []]]]], None) is None
