"""Which fields are certain to be loaded as they are."""

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import IntEnum, StrEnum
from functools import reduce
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, TypedDict

import pytest

from clusterkit.core.values.annotations import codec_of
from clusterkit.core.values.payload_checks import MAX_DEPTH, MAX_WIDTH
from clusterkit.services.keyed.fields.survey import Survey


class Line(TypedDict):
    count: int


class Point(NamedTuple):
    x: int


class Level(IntEnum):
    HIGH = 1


class Colour(StrEnum):
    RED = "red"


class Money(Decimal):
    pass


@dataclass(slots=True)
class Checked:
    count: Any

    def __post_init__(self) -> None:
        assert self.count


@dataclass
class Derived(Checked):
    """It has a ``__dict__``, but its field is in a slot."""


class Tags(set):
    pass


def survey_of(value: Any, hint: Any) -> Survey:
    """Look at a value for the first time, and again with the shortcuts of a later save, which must find the same."""
    rules, codec = {}, codec_of(hint)
    first, later = Survey(rules), Survey(rules)
    for survey in (first, later):
        survey.add("thing", value, codec)
    assert (first.irregular, first.is_ready, first.shared) == (later.irregular, later.is_ready, later.shared)
    return later


@pytest.mark.parametrize(
    ("value", "hint", "is_regular"),
    [
        ((1, 2, 3), tuple[int, ...], True),
        ((1, (2,)), tuple[int, ...], False),
        ({"count": 1}, Line, True),
        (bytearray(b"a"), bytearray, True),
        (Path("a"), Path, True),
        (PurePosixPath("a"), Path, False),
        (datetime(2030, 1, 2, tzinfo=UTC), datetime, True),
        (Path("a"), PurePosixPath, False),
        (date(2030, 1, 2), Path | date, True),
        ((Level.HIGH, Level.HIGH), tuple[Level], False),
        ((Level.HIGH, Level.HIGH), tuple[Level, int], False),
        (Checked(1), Checked, False),
        (Point(1), Point, True),
        ((1,), Point, False),
        (Level.HIGH, Level | None, True),
        (Level.HIGH, int | Level, False),
        (Level.HIGH, Colour, False),
        (Decimal(1), Money | Decimal, False),
        (Money(1), Decimal, False),
        (Tags(), AbstractSet[int], False),
        ({1}, Any | set[int], False),
        ({"red": 1}, dict[Colour, int], False),
        ({"a": (1,)}, dict[str, Any], False),
    ],
)
def test_a_value_is_regular_if_its_codec_builds_its_types(value: Any, hint: Any, is_regular: bool) -> None:
    assert (not survey_of(value, hint).irregular) == is_regular


def test_a_typed_dict_with_another_key_is_irregular() -> None:
    class Pair(TypedDict):
        ends: tuple[int, int]

    assert not survey_of({"ends": (1, 2)}, Pair).irregular
    assert survey_of({"ends": (1, 2), "more": 3}, Pair).irregular == {"thing"}
    assert survey_of({StrEnum("Key", ["ENDS"]).ENDS: (1, 2)}, Pair).irregular == {"thing"}


def test_what_is_too_deep_or_too_wide_is_left_to_the_checks_of_payloads() -> None:
    deep = reduce(lambda inner, _: [inner], range(MAX_DEPTH), [])
    wide = [0] * (MAX_WIDTH + 1)
    assert [survey_of(value, list).is_ready for value in ([[0]], deep, wide, [wide, []])] == [True, False, False, False]


@pytest.mark.parametrize(
    ("value", "hint"),
    [([bytearray()] * 2, list[bytearray]), (dict.fromkeys("ab", [1]), dict[str, list[int]] | dict[str, tuple[int]])],  # noqa: RUF024
)
def test_a_mutable_part_in_two_places_is_found(value: Any, hint: Any) -> None:
    assert list(survey_of(value, hint).shared) == ["thing"]


def test_a_mutable_part_in_the_slots_of_two_objects_is_found() -> None:
    counts = [1]
    assert list(survey_of([Derived(counts), Derived(counts)], list[Derived]).shared) == ["thing"]
